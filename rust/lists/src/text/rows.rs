//! Splits a text into lines, and lines into fields.
//!
//! A list may be typed or exported from a spreadsheet, so the splitting tolerates comments,
//! invisible spaces and any kind of line end. Everything works on bytes, since a list need not be
//! UTF-8, and reuses its buffers, since a list can be very long.

use std::ops::Range;

use csv_core::{ReadRecordResult, ReaderBuilder};

/// What spreadsheets and web pages leave around a field: a no-break space and a zero-width space.
const INVISIBLE: [&str; 2] = ["\u{a0}", "\u{200b}"];

/// What separates the fields of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Separator {
    /// Spaces or tabs, of which several count as one.
    Blanks,
    /// The delimiter of a table, whose fields can be empty.
    Csv(u8),
}

impl Separator {
    /// Guesses the separator from one line. A line without tabs is split at its first comma or
    /// semicolon outside quotes, and any other line at blanks. `None` if it has only one field.
    pub(super) fn of(line: &[u8]) -> Option<Separator> {
        let line = without_comment(line);
        let mut is_quoted = false;
        for byte in line {
            is_quoted ^= *byte == b'"';
            if !is_quoted && b",;".contains(byte) && !line.contains(&b'\t') {
                return Some(Separator::Csv(*byte));
            }
        }
        let mut row = Row::default();
        row.split_at_blanks(line);
        (row.len() > 1).then_some(Separator::Blanks)
    }

    pub(super) fn describe(self) -> &'static str {
        match self {
            Separator::Blanks => "fields separated by blanks",
            Separator::Csv(b',') => "fields separated by commas",
            Separator::Csv(b';') => "fields separated by semicolons",
            Separator::Csv(b'\t') => "fields separated by tabs",
            Separator::Csv(_) => "fields separated by another character",
        }
    }
}

/// Removes ASCII white space and [`INVISIBLE`] characters from both ends of a field.
pub(super) fn trim(field: &[u8]) -> &[u8] {
    let mut field = field.trim_ascii();
    let is_ascii_around = |field: &[u8]| match field {
        [] => true,
        [first, .., last] => first.is_ascii() && last.is_ascii(),
        [only] => only.is_ascii(),
    };
    while !is_ascii_around(field) {
        let before = field.len();
        for space in INVISIBLE.map(str::as_bytes) {
            field = field.strip_prefix(space).unwrap_or(field);
            field = field.strip_suffix(space).unwrap_or(field).trim_ascii();
        }
        if field.len() == before {
            break;
        }
    }
    field
}

/// A line without a comment at its end, or the semicolon of an nginx `map`.
pub(super) fn without_comment(line: &[u8]) -> &[u8] {
    let comment = memchr::memchr2_iter(b'#', b';', line)
        .find(|at| *at > 0 && line[at - 1].is_ascii_whitespace());
    let line = line[..comment.unwrap_or(line.len())].trim_ascii();
    line.strip_suffix(b";").unwrap_or(line)
}

/// One line, without its end.
#[derive(Clone, Copy)]
pub(super) struct Line<'t> {
    pub(super) number: u32,
    pub(super) text: &'t [u8],
    /// Where it starts in the whole text.
    start: usize,
}

/// The lines of a text that are not blank. Each may end in LF, CRLF or CR.
#[derive(Clone)]
pub(super) struct Lines<'t> {
    text: &'t [u8],
    /// The offset and the number of the next line.
    at: usize,
    number: u32,
}

impl<'t> Lines<'t> {
    pub(super) fn new(text: &'t [u8]) -> Self {
        Lines {
            text,
            at: 0,
            number: 1,
        }
    }

    /// The next line, even if it is blank.
    fn next_of_any(&mut self) -> Option<Line<'t>> {
        let rest = &self.text[self.at..];
        if rest.is_empty() {
            return None;
        }
        let length = memchr::memchr2(b'\n', b'\r', rest).unwrap_or(rest.len());
        let line = Line {
            number: self.number,
            text: &rest[..length],
            start: self.at,
        };
        self.at += match rest[length..] {
            [b'\r', b'\n', ..] => length + 2,
            [] => length,
            _ => length + 1,
        };
        self.number = self.number.saturating_add(1);
        Some(line)
    }
}

impl<'t> Iterator for Lines<'t> {
    type Item = Line<'t>;

    fn next(&mut self) -> Option<Line<'t>> {
        loop {
            let line = self.next_of_any()?;
            if !trim(line.text).is_empty() {
                return Some(line);
            }
        }
    }
}

/// The fields of one row, without the space around them. Its memory serves row after row.
#[derive(Default)]
pub(super) struct Row {
    /// The text of all fields, without their quotes.
    bytes: Vec<u8>,
    /// Where each field is in `bytes`. `get` trims it.
    fields: Vec<Range<usize>>,
}

impl Row {
    pub(super) fn len(&self) -> usize {
        self.fields.len()
    }

    /// Empty if there is no such field.
    pub(super) fn get(&self, at: usize) -> &[u8] {
        let Some(range) = self.fields.get(at) else {
            return &[];
        };
        let field = &self.bytes[range.clone()];
        match trim(field) {
            // CSV has no quoting after a space, but people write `ann, "pro"`.
            [b'"', quoted @ .., b'"'] if field[0] == b' ' => quoted,
            trimmed => trimmed,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        (0..self.len()).map(|at| self.get(at))
    }

    /// The number of fields without the empty ones at its end.
    pub(super) fn filled(&self) -> usize {
        let last = (0..self.len()).rfind(|at| !self.get(*at).is_empty());
        last.map_or(0, |at| at + 1)
    }

    fn push(&mut self, field: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(field);
        self.fields.push(start..self.bytes.len());
    }

    /// Splits at tabs if the line has any, and otherwise at spaces. So a field can have spaces if
    /// the line has tabs, or if the field is in quotes.
    pub(super) fn split_at_blanks(&mut self, line: &[u8]) {
        self.bytes.clear();
        self.fields.clear();
        let mut rest = without_comment(line);
        let blank = if rest.contains(&b'\t') { b'\t' } else { b' ' };
        while let [first, after @ ..] = rest {
            let (field, next) = match (first, memchr::memchr(b'"', after)) {
                (b'"', Some(at)) => (&after[..at], &after[at + 1..]),
                _ => rest.split_at(memchr::memchr(blank, rest).unwrap_or(rest.len())),
            };
            self.push(field);
            rest = next.trim_ascii_start();
        }
    }

    /// Gives a row an empty last field.
    pub(super) fn pad(&mut self) {
        self.push(b"");
    }

    /// Cuts a comment off the last field, and returns whether there was one. `is_comment` gets the
    /// text after a `#` that follows a space.
    pub(super) fn cut_comment(&mut self, is_comment: impl Fn(&[u8]) -> bool) -> bool {
        let Some(range) = self.fields.last_mut() else {
            return false;
        };
        let field = &self.bytes[range.clone()];
        let start = memchr::memchr_iter(b'#', field)
            .find(|at| *at > 0 && field[at - 1] == b' ' && is_comment(&field[at + 1..]));
        if let Some(start) = start {
            range.end = range.start + start;
        }
        start.is_some()
    }
}

/// Reads the records of a table.
pub(super) struct Csv {
    delimiter: u8,
    reader: Box<csv_core::Reader>,
    /// Where each field of the last record ends in the row's bytes.
    ends: Vec<usize>,
}

impl Csv {
    pub(super) fn new(delimiter: u8) -> Csv {
        Csv {
            delimiter,
            reader: Box::new(ReaderBuilder::new().delimiter(delimiter).build()),
            ends: vec![0; 16],
        }
    }

    /// Reads the record at the start of `input`, and returns its length.
    pub(super) fn split(&mut self, input: &[u8], row: &mut Row) -> usize {
        let mut read = 0;
        let mut written = 0;
        let mut fields = 0;
        row.bytes.resize(row.bytes.len().max(256), 0);
        loop {
            let output = &mut row.bytes[written..];
            let (result, taken, bytes, ends) =
                self.reader
                    .read_record(&input[read..], output, &mut self.ends[fields..]);
            read += taken;
            written += bytes;
            fields += ends;
            match result {
                // The next call has no input, which tells csv_core that the text has ended.
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull => row.bytes.resize(2 * row.bytes.len(), 0),
                ReadRecordResult::OutputEndsFull => self.ends.resize(2 * self.ends.len(), 0),
                ReadRecordResult::Record | ReadRecordResult::End => break,
            }
        }
        self.reader.reset();
        row.fields.clear();
        let mut start = 0;
        for end in &self.ends[..fields] {
            row.fields.push(start..*end);
            start = *end;
        }
        read
    }

    /// Reads the record that starts in `line`, and moves `lines` past it.
    ///
    /// # Errors
    /// A stray quote would swallow the rows that follow. Those are then read by themselves.
    pub(super) fn read(
        &mut self,
        line: Line<'_>,
        lines: &mut Lines<'_>,
        row: &mut Row,
    ) -> Result<(), &'static str> {
        let whole = &lines.text[line.start..];
        let length = self.split(whole, row);
        let record = whole[..length].trim_ascii_end();
        // csv_core accepts any input, so a record that runs to the end of the text with an odd
        // number of quotes, or over several lines, is checked for a stray quote.
        let is_cut_short =
            length == whole.len() && memchr::memchr_iter(b'"', record).count() % 2 == 1;
        let has_more_lines = record.len() > line.text.len();
        if (is_cut_short || has_more_lines) && !self.is_closed(record) {
            return Err("a quote is not closed");
        }
        while has_more_lines && lines.at < line.start + record.len() {
            lines.next_of_any();
        }
        Ok(())
    }

    /// Whether each field that starts with a quote ends with one.
    fn is_closed(&self, mut record: &[u8]) -> bool {
        while !record.is_empty() {
            let mut end = 0;
            if record[0] == b'"' {
                // A doubled quote is read as one that closes and one that opens.
                while record.get(end) == Some(&b'"') {
                    match memchr::memchr(b'"', &record[end + 1..]) {
                        Some(at) => end += at + 2,
                        None => return false,
                    }
                }
            }
            let rest = &record[end..];
            let length = memchr::memchr(self.delimiter, rest).unwrap_or(rest.len());
            // Text follows the closing quote, so that quote probably opens a field of a later row.
            if end > 0 && !rest[..length].trim_ascii().is_empty() {
                return false;
            }
            record = rest.get(length + 1..).unwrap_or_default();
        }
        true
    }
}
