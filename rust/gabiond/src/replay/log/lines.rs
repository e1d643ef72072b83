//! Reads the lines of one log, where a line's meaning can depend on the lines before it: the pieces
//! of a long line that a container runtime has split, and the columns that a W3C header names.

use super::format::{Columns, Parser};
use super::wrapper;
use crate::replay::limits::{LINE_BYTES, WRAPPERS};

/// What a line of a log is.
pub(super) enum Line {
    /// With its time and its format's name.
    Request(u64, &'static str),
    /// Blank, a header, or a piece that a later line completes.
    Nothing,
    /// Longer than `LINE_BYTES`.
    Oversize,
    Unrecognised,
}

/// What the earlier lines of a log mean for the next.
pub(super) struct Lines {
    /// Whether the last request had a wrapper. The next is first read in the same way, so a plain
    /// log never pays for wrappers.
    is_wrapped: bool,
    /// The columns of the last W3C `#Fields` header.
    columns: Option<Columns>,
    /// The start of an unfinished line of each stream.
    stdout_pieces: Vec<u8>,
    stderr_pieces: Vec<u8>,
}

impl Lines {
    pub(super) fn new(parser: &Parser) -> Self {
        Self {
            // A given format would take a wrapper for a part of its first field.
            is_wrapped: parser.has_given_format(),
            columns: None,
            stdout_pieces: Vec::new(),
            stderr_pieces: Vec::new(),
        }
    }

    /// The start of a line whose last piece has not come.
    pub(super) fn unfinished(&self) -> Option<&[u8]> {
        let pieces = [&self.stdout_pieces[..], &self.stderr_pieces[..]];
        pieces.into_iter().find(|piece| !piece.is_empty())
    }

    /// Appends the attributes of a request to `record`.
    pub(super) fn read(&mut self, parser: &mut Parser, line: &[u8], record: &mut Vec<u8>) -> Line {
        for is_wrapped in [self.is_wrapped, !self.is_wrapped] {
            let found = if is_wrapped {
                self.wrapped(parser, line, record, WRAPPERS)
            } else {
                self.plain(parser, line, record)
            };
            match found {
                Line::Unrecognised => continue,
                Line::Request(..) => self.is_wrapped = is_wrapped,
                Line::Nothing | Line::Oversize => {}
            }
            return found;
        }
        Line::Unrecognised
    }

    /// Reads a line that has no wrapper.
    fn plain(&mut self, parser: &mut Parser, line: &[u8], record: &mut Vec<u8>) -> Line {
        let line = line.trim_ascii();
        if let Some((time_ns, format)) = parser.parse(line, self.columns.as_ref(), record) {
            return Line::Request(time_ns, format);
        }
        // Several lines that are separated by bare carriage returns must not pass for one header.
        if line.contains(&b'\r') {
            return Line::Unrecognised;
        }
        if let Some(names) = line.strip_prefix(b"#Fields:") {
            self.columns = Some(parser.columns(names));
        }
        match line {
            // journalctl marks boots with a line between dashes.
            [] | [b'#', b'A'..=b'Z', ..] | [b'-', b'-', b' ', .., b'-', b'-'] => Line::Nothing,
            _ => Line::Unrecognised,
        }
    }

    /// Reads what is inside at least one and at most `depth` wrappers.
    fn wrapped(
        &mut self,
        parser: &mut Parser,
        line: &[u8],
        record: &mut Vec<u8>,
        depth: usize,
    ) -> Line {
        if depth == 0 {
            return Line::Unrecognised;
        }
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let Some(mut inner) = wrapper::inner(line.trim_ascii_start()) else {
            return Line::Unrecognised;
        };
        let pieces = if inner.is_stderr {
            &mut self.stderr_pieces
        } else {
            &mut self.stdout_pieces
        };
        if inner.is_partial || !pieces.is_empty() {
            pieces.extend_from_slice(&inner.text);
            // One byte beyond the limit is enough to mark the line as oversize below.
            pieces.truncate(LINE_BYTES + 1);
            if inner.is_partial {
                return Line::Nothing;
            }
            inner.text = std::mem::take(pieces).into();
        }
        if inner.text.len() > LINE_BYTES {
            return Line::Oversize;
        }
        // The text may have another wrapper, such as a timestamp inside a pod's name.
        match self.wrapped(parser, &inner.text, record, depth - 1) {
            Line::Unrecognised => self.plain(parser, &inner.text, record),
            found => found,
        }
    }
}
