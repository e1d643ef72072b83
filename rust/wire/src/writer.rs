//! Encodes a frame into a caller's buffer, section by section, and signs it. Out-of-range values,
//! which a reader would reject, are refused.
//!
//! A section's length is a varint that is known only once the body is written. The writer therefore
//! leaves two bytes, writes the body, and moves it up by one byte in the rarer case that the length
//! needs two. Nothing counts as written until then, which makes a failure harmless.

use gabion_rule::Key;

use crate::auth::Auth;
use crate::body::{Ack, Digest, Heard, Hello, LimitEntry, NotKept, Origin, Scope, parts_fit};
use crate::error::WriteError;
use crate::header::{FLAG_INTRODUCTION, FLAG_SIGNED, FLAGS_OF_CALLER, Header};
use crate::limits::{MAX_FRAME_BYTES, MAX_ORDINAL, MAX_SECTIONS_PER_FRAME, TRAILER_BYTES};
use crate::register::{FlagEntry, GenerationEntry};
use crate::section::{Section, SectionKind};
use crate::spread::SpreadRow;
use crate::varint::{Sink, varint_len};

/// Bytes before a body in the common case: kind, and a length below 128.
const SECTION_HEAD_BYTES: usize = 2;

/// Writes one frame. A section that does not fit leaves the frame as it was, so the caller can
/// finish it and start the next.
///
/// ```
/// use gabion_wire::{decode, Ack, FrameWriter, Header, Section};
/// let mut buf = [0u8; gabion_wire::MAX_FRAME_BYTES];
/// let mut w = FrameWriter::new(&mut buf, &Header::new(7, 1, 2, 1), None).unwrap();
/// w.ack(&Ack { largest: 9, before: u64::MAX, delay_us: 100 }).unwrap();
/// let n = w.finish();
/// let frame = decode(&buf[..n]).unwrap();
/// assert!(matches!(frame.sections().next(), Some(Section::Ack(_))));
/// ```
#[derive(Debug)]
pub struct FrameWriter<'b> {
    buf: &'b mut [u8],
    /// Bytes written.
    at: usize,
    /// The offset at which sections must end, leaving space for the trailer.
    end: usize,
    sections: usize,
    auth: Option<Auth<'b>>,
}

impl<'b> FrameWriter<'b> {
    /// Starts a frame, using at most [`MAX_FRAME_BYTES`] of the buffer. With `auth`, the frame will
    /// be signed. One signed for [`crate::Receiver::UNKNOWN`] is an *introduction*, the first frame
    /// of a handshake, which may hold only a hello; the writer does not enforce that.
    ///
    /// # Errors
    /// [`WriteError::OutOfBounds`] for an invalid header, and [`WriteError::Full`] if the buffer is
    /// too small for a header.
    pub fn new(
        buf: &'b mut [u8],
        header: &Header,
        auth: Option<Auth<'b>>,
    ) -> Result<Self, WriteError> {
        let cap = buf.len().min(MAX_FRAME_BYTES);
        let trailer = if auth.is_some() { TRAILER_BYTES } else { 0 };
        let end = cap.checked_sub(trailer).ok_or(WriteError::Full)?;
        let mut flags = header.flags & FLAGS_OF_CALLER;
        if let Some(auth) = &auth {
            flags |= FLAG_SIGNED;
            // The flag tells the reader which receiver the signature covers, so it overrides the
            // caller's choice.
            if auth.receiver.is_unknown() {
                flags |= FLAG_INTRODUCTION;
            } else {
                flags &= !FLAG_INTRODUCTION;
            }
        }
        let mut sink = Sink::new(&mut buf[..end]);
        Header { flags, ..*header }.write(&mut sink)?;
        let at = sink.finish().ok_or(WriteError::Full)?;
        Ok(FrameWriter {
            buf,
            at,
            end,
            sections: 0,
            auth,
        })
    }

    /// Bytes left for sections. Each needs two or three bytes besides its body.
    pub fn remaining(&self) -> usize {
        self.end - self.at
    }

    /// Whether no section has been written.
    pub fn is_empty(&self) -> bool {
        self.sections == 0
    }

    /// Writes an ack.
    ///
    /// # Errors
    /// [`WriteError`]; the frame is unchanged. The same holds for every section below.
    pub fn ack(&mut self, ack: &Ack) -> Result<(), WriteError> {
        self.section(SectionKind::Ack as u8, |out| ack.write(out))
    }

    /// Writes a hello, a step of the handshake. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn hello(&mut self, hello: &Hello) -> Result<(), WriteError> {
        self.section(SectionKind::Hello as u8, |out| {
            hello.write(out);
            Ok(())
        })
    }

    /// Writes a digest. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn digest(&mut self, digest: &Digest) -> Result<(), WriteError> {
        self.section(SectionKind::Digest as u8, |out| digest.write(out))
    }

    /// Writes a repair request. The keys are split into 2^`parts_log2` partitions, and `sums` has
    /// the sender's digest of each from `first` on. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn digest_request(
        &mut self,
        scope: &Scope,
        parts_log2: u8,
        first: u32,
        sums: &[u32],
    ) -> Result<(), WriteError> {
        self.write_request(SectionKind::DigestRequest, scope, parts_log2, first, sums)
    }

    /// Writes a repair request of either `kind`.
    pub(crate) fn write_request(
        &mut self,
        kind: SectionKind,
        scope: &Scope,
        parts_log2: u8,
        first: u32,
        sums: &[u32],
    ) -> Result<(), WriteError> {
        scope.check()?;
        if sums.is_empty() {
            return Err(WriteError::Empty);
        }
        if !parts_fit(parts_log2, first, sums.len()) {
            return Err(WriteError::OutOfBounds("partition"));
        }
        self.section(kind as u8, |out| {
            scope.write(out);
            out.u8(parts_log2);
            out.varint(u64::from(first));
            for &sum in sums {
                out.u32(sum);
            }
            Ok(())
        })
    }

    /// Writes the reply to a repair request for rows that the sender does not keep. See
    /// [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn not_kept(&mut self, not_kept: &NotKept) -> Result<(), WriteError> {
        self.section(SectionKind::NotKept as u8, |out| not_kept.write(out))
    }

    /// Writes the node ids that the sender reaches or, if `silent`, does not reach. See
    /// [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn heard(&mut self, silent: bool, ids: &[u64]) -> Result<(), WriteError> {
        if ids.contains(&0) {
            return Err(WriteError::OutOfBounds("node"));
        }
        self.section(SectionKind::Heard as u8, |out| {
            out.u8(u8::from(silent));
            for &id in ids {
                out.u64(id);
            }
            Ok(())
        })
    }

    /// Writes a hash of each rule's settings, so that peers can report differences. See
    /// [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn limits(&mut self, limits: &[LimitEntry]) -> Result<(), WriteError> {
        if limits.is_empty() {
            return Err(WriteError::Empty);
        }
        self.section(SectionKind::Limits as u8, |out| {
            for l in limits {
                out.u64(l.limiter);
                out.u64(l.digest);
            }
            Ok(())
        })
    }

    /// Writes reset generations. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn generations(&mut self, generations: &[GenerationEntry]) -> Result<(), WriteError> {
        if generations.is_empty() {
            return Err(WriteError::Empty);
        }
        generations.iter().try_for_each(GenerationEntry::check)?;
        self.section(SectionKind::Generations as u8, |out| {
            for generation in generations {
                generation.write(out);
            }
            Ok(())
        })
    }

    /// Writes the settings of flags. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn flags(&mut self, flags: &[FlagEntry]) -> Result<(), WriteError> {
        if flags.is_empty() {
            return Err(WriteError::Empty);
        }
        flags.iter().try_for_each(FlagEntry::check)?;
        self.section(SectionKind::Flags as u8, |out| {
            for flag in flags {
                flag.write(out);
            }
            Ok(())
        })
    }

    /// Writes the sender's [ordinal](Section::Ordinal). See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn ordinal(&mut self, ordinal: u32) -> Result<(), WriteError> {
        if ordinal > MAX_ORDINAL {
            return Err(WriteError::OutOfBounds("place"));
        }
        self.section(SectionKind::Ordinal as u8, |out| {
            out.varint(u64::from(ordinal));
            Ok(())
        })
    }

    /// Announces that the sender is leaving. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn leave(&mut self) -> Result<(), WriteError> {
        self.section(SectionKind::Leave as u8, |_| Ok(()))
    }

    /// Starts a rows section, to be filled through the returned writer.
    ///
    /// # Errors
    /// [`WriteError::Full`] when not even one row would fit, and otherwise as [`FrameWriter::ack`].
    pub fn rows(&mut self, scope: &Scope) -> Result<RowsWriter<'_, 'b>, WriteError> {
        scope.check()?;
        if self.sections == MAX_SECTIONS_PER_FRAME {
            return Err(WriteError::TooManySections);
        }
        let body = self.at + SECTION_HEAD_BYTES;
        let free = self.buf.get_mut(body..self.end).ok_or(WriteError::Full)?;
        let mut sink = Sink::new(free);
        scope.write(&mut sink);
        let len = sink.finish().ok_or(WriteError::Full)?;
        let rows = RowsWriter {
            frame: self,
            body_bytes: len,
            rows: 0,
        };
        // The shortest row is a key and a count of one byte.
        if rows.remaining() < crate::limits::KEY_BYTES + 1 {
            return Err(WriteError::Full);
        }
        Ok(rows)
    }

    /// Re-encodes a decoded section, for tests and the simulator. Lists are gathered in arrays that
    /// are large enough for any frame, whose initial values are only placeholders.
    ///
    /// # Errors
    /// [`WriteError`]; a [control section](Section::is_control) cannot be copied
    /// ([`WriteError::OutOfBounds`]); rows that do not all fit are not written at all.
    pub fn copy(&mut self, section: &Section<'_>) -> Result<(), WriteError> {
        match section {
            Section::Ack(s) => self.ack(s),
            Section::Rows(s) => {
                let mut rows = self.rows(&s.scope)?;
                for row in s.rows {
                    rows.push(row.key, row.count)?;
                }
                rows.finish().map(|_| ())
            }
            Section::Hello(s) => self.hello(s),
            Section::Digest(s) => self.digest(s),
            Section::DigestRequest(s) => {
                let mut sums = [0u32; MAX_FRAME_BYTES / 4];
                let n = fill(&mut sums, s.sums);
                self.digest_request(&s.scope, s.parts_log2, s.first, &sums[..n])
            }
            Section::NotKept(s) => self.not_kept(s),
            Section::Heard(Heard { silent, ids }) => {
                let mut out = [0u64; MAX_FRAME_BYTES / 8];
                let n = fill(&mut out, *ids);
                self.heard(*silent, &out[..n])
            }
            Section::Limits(s) => {
                let mut out = [LimitEntry {
                    limiter: 0,
                    digest: 0,
                }; MAX_FRAME_BYTES / 16];
                let n = fill(&mut out, *s);
                self.limits(&out[..n])
            }
            Section::Leave => self.leave(),
            Section::Ordinal(s) => self.ordinal(*s),
            Section::Generations(s) => {
                let none = GenerationEntry {
                    limiter: 0,
                    generation: 1,
                };
                let mut out = [none; MAX_FRAME_BYTES / GenerationEntry::BYTES];
                let n = fill(&mut out, *s);
                self.generations(&out[..n])
            }
            Section::Flags(s) => {
                let none = FlagEntry {
                    flag: 0,
                    version: 1,
                    node: 1,
                    percent: None,
                };
                let mut out = [none; MAX_FRAME_BYTES / FlagEntry::BYTES];
                let n = fill(&mut out, *s);
                self.flags(&out[..n])
            }
            Section::Spread(s) => {
                let origins: Vec<Origin> = s.origins().collect();
                let rows: Vec<SpreadRow> = s.rows().collect();
                self.spread(s.limiter, s.epoch, &origins, &rows)
            }
            Section::WholeDigest(s) => self.whole_digest(s),
            Section::WholeRequest(s) => {
                let mut sums = [0u32; MAX_FRAME_BYTES / 4];
                let n = fill(&mut sums, s.sums);
                self.whole_request(&s.scope, s.parts_log2, s.first, &sums[..n])
            }
            _ => Err(WriteError::OutOfBounds("kind")),
        }
    }

    /// Ends the frame, signs it if it has keys, and returns its length in bytes.
    pub fn finish(self) -> usize {
        let FrameWriter { buf, at, auth, .. } = self;
        let Some(auth) = auth else { return at };
        // The trailer is the key id and then the MAC, which covers that id too. `new` has left room
        // for both.
        let (signed, trailer) = buf.split_at_mut(at + 1);
        signed[at] = auth.ring.signing_id();
        let mac = auth.ring.mac(&auth.receiver, signed);
        trailer[..mac.len()].copy_from_slice(&mac);
        at + TRAILER_BYTES
    }

    /// Writes a section whose body is already encoded.
    pub(crate) fn section_of_bytes(&mut self, kind: u8, body: &[u8]) -> Result<(), WriteError> {
        self.section(kind, |out| {
            out.bytes(body);
            Ok(())
        })
    }

    /// Writes a section of this kind, whose body `body` encodes.
    pub(crate) fn section(
        &mut self,
        kind: u8,
        body: impl FnOnce(&mut Sink<'_>) -> Result<(), WriteError>,
    ) -> Result<(), WriteError> {
        if self.sections == MAX_SECTIONS_PER_FRAME {
            return Err(WriteError::TooManySections);
        }
        let start = self.at + SECTION_HEAD_BYTES;
        let free = self.buf.get_mut(start..self.end).ok_or(WriteError::Full)?;
        let mut sink = Sink::new(free);
        body(&mut sink)?;
        let len = sink.finish().ok_or(WriteError::Full)?;
        self.close(kind, len)
    }

    /// Appends `n` whole sections that are already encoded, with their kinds and lengths.
    pub(crate) fn copy_sections(&mut self, n: usize, bytes: &[u8]) -> Result<(), WriteError> {
        if self.sections + n > MAX_SECTIONS_PER_FRAME {
            return Err(WriteError::TooManySections);
        }
        let end = self.at + bytes.len();
        if end > self.end {
            return Err(WriteError::Full);
        }
        self.buf[self.at..end].copy_from_slice(bytes);
        self.at = end;
        self.sections += n;
        Ok(())
    }

    /// Writes the kind and length before a body of `len` bytes that starts at `at + 2`. The body
    /// moves up if its length needs a second byte.
    fn close(&mut self, kind: u8, len: usize) -> Result<(), WriteError> {
        let len_bytes = varint_len(len as u64);
        let body = self.at + SECTION_HEAD_BYTES;
        let moved = self.at + 1 + len_bytes;
        if moved + len > self.end {
            return Err(WriteError::Full);
        }
        self.buf.copy_within(body..body + len, moved);
        let mut head = Sink::new(&mut self.buf[self.at..moved]);
        head.u8(kind);
        head.varint(len as u64);
        debug_assert_eq!(head.finish(), Some(1 + len_bytes));
        self.at = moved + len;
        self.sections += 1;
        Ok(())
    }
}

/// Copies `items` to the start of `out`, and returns how many.
fn fill<T>(out: &mut [T], items: impl Iterator<Item = T>) -> usize {
    let mut n = 0;
    for (entry, item) in out.iter_mut().zip(items) {
        *entry = item;
        n += 1;
    }
    n
}

/// Writes the rows of one section. Dropping it without [`RowsWriter::finish`] discards the section.
#[derive(Debug)]
pub struct RowsWriter<'w, 'b> {
    frame: &'w mut FrameWriter<'b>,
    /// Bytes of the body so far.
    body_bytes: usize,
    rows: usize,
}

impl RowsWriter<'_, '_> {
    /// Bytes left for rows, allowing for the longer section head of a body of 128 bytes or more.
    fn remaining(&self) -> usize {
        (self.frame.end - self.frame.at).saturating_sub(SECTION_HEAD_BYTES + 1 + self.body_bytes)
    }

    /// Adds a row.
    ///
    /// # Errors
    /// [`WriteError::Full`]: finish this section and start another frame.
    /// [`WriteError::OutOfBounds`] for count 0. The section is unchanged.
    pub fn push(&mut self, key: Key, count: u32) -> Result<(), WriteError> {
        if count == 0 {
            return Err(WriteError::OutOfBounds("count"));
        }
        let size = crate::limits::KEY_BYTES + varint_len(u64::from(count));
        if size > self.remaining() {
            return Err(WriteError::Full);
        }
        let at = self.frame.at + SECTION_HEAD_BYTES + self.body_bytes;
        let mut sink = Sink::new(&mut self.frame.buf[at..at + size]);
        sink.key(key);
        sink.varint(u64::from(count));
        debug_assert_eq!(sink.finish(), Some(size));
        self.body_bytes += size;
        self.rows += 1;
        Ok(())
    }

    /// Rows written so far.
    pub fn len(&self) -> usize {
        self.rows
    }

    /// Whether no row has been written.
    pub fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Ends the section and returns its number of rows.
    ///
    /// # Errors
    /// [`WriteError::Empty`] when it has none; the frame is unchanged.
    pub fn finish(self) -> Result<usize, WriteError> {
        if self.rows == 0 {
            return Err(WriteError::Empty);
        }
        self.frame.close(SectionKind::Rows as u8, self.body_bytes)?;
        Ok(self.rows)
    }
}
