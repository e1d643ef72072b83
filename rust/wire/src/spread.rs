//! The sections used by forwarding: rows of many origins (spread), and digests over all origins
//! (whole digests). spec: wire-80, wire-81, wire-82, wire-83
//!
//! With forwarding, members pass on each other's counts instead of each sending to every peer. A
//! spread section lists its origins once and refers to them by index. With two-byte counts, a burst
//! from one member costs 16 bytes per row, and a key that is hot everywhere 19 bytes per member.
//!
//! In the body of a spread section, a number is a size in bytes and `v` is a varint:
//!
//! ```text
//! limiter 8, epoch v, number of origins v, then for each: node 8, incarnation 8
//! for each key: key 12, number of counts v, then for each: origin index v, count v
//! ```

use gabion_rule::Key;

use crate::body::{Digest, Origin, Scope};
use crate::error::{WireError, WriteError};
use crate::limits::{KEY_BYTES, MAX_EPOCH, MAX_FRAME_BYTES};
use crate::section::SectionKind;
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

/// Bytes of one origin.
const ORIGIN_BYTES: usize = 16;
const SHORT: WireError = WireError::BadSection;

/// Counts of one limiter and epoch from many origins. A receiver forwards those that are new to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spread<'a> {
    /// `CounterIdentity::short()` of the limiter.
    pub limiter: u64,
    /// Full epoch number.
    pub epoch: u64,
    origins: &'a [u8],
    keys: &'a [u8],
}

/// One count in a [`Spread`]. Consecutive rows with the same key are encoded as one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpreadRow {
    /// The counter's key.
    pub key: Key,
    /// 0: the sender of the frame; i: the i-th origin of the section, from 1.
    pub origin: u16,
    /// Absolute count, at least 1.
    pub count: u32,
}

/// The digest of all origins for one limiter and epoch. Its scope has no origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WholeDigest {
    /// Whether this is a reply to a whole digest. Replies are not answered.
    pub answer: bool,
    /// The digest. Its row count is the number of (key, origin) pairs.
    pub digest: Digest,
}

impl<'a> Spread<'a> {
    /// The origins, in index order. The first has index 1.
    pub fn origins(&self) -> impl ExactSizeIterator<Item = Origin> + 'a + use<'a> {
        let (origins, _) = self.origins.as_chunks::<ORIGIN_BYTES>();
        origins.iter().map(|bytes| {
            let mut c = Cursor::new(bytes);
            // Neither read can fail, because the chunk has both words.
            Origin {
                node: c.u64(SHORT).unwrap_or(1),
                incarnation: c.u64(SHORT).unwrap_or(1),
            }
        })
    }

    /// The keys with their counts.
    pub fn keys(&self) -> SpreadKeys<'a> {
        SpreadKeys { rest: self.keys }
    }

    /// All counts.
    pub fn rows(&self) -> impl Iterator<Item = SpreadRow> + 'a + use<'a> {
        self.keys().flat_map(|(key, counts)| {
            counts.map(move |(origin, count)| SpreadRow { key, origin, count })
        })
    }

    pub(crate) fn read(c: &mut Cursor<'a>) -> Result<Self, WireError> {
        let limiter = c.u64(SHORT)?;
        let epoch = c.varint()?;
        if epoch > MAX_EPOCH {
            return Err(WireError::BadEpoch);
        }
        let n = c.varint_u32(WireError::BadSection)? as usize;
        let bytes = n.checked_mul(ORIGIN_BYTES).ok_or(WireError::BadSection)?;
        let origins = c.bytes(bytes, SHORT)?;
        let keys = c.rest();
        let spread = Spread {
            limiter,
            epoch,
            origins,
            keys,
        };
        if spread.origins().any(|origin| origin.node == 0) {
            return Err(WireError::BadOrigin);
        }
        if keys.is_empty() {
            return Err(WireError::EmptySection);
        }
        let mut last = None;
        while !c.is_empty() {
            let key = c.array::<KEY_BYTES>(SHORT)?;
            // Adjacent entries must differ in key, to keep the encoding canonical. spec: wire-2
            if last == Some(key) {
                return Err(WireError::BadSection);
            }
            last = Some(key);
            let counts = c.varint()?;
            if counts == 0 {
                return Err(WireError::EmptySection);
            }
            for _ in 0..counts {
                // Index 0 is the frame's sender, so the listed origins have 1 to `n`.
                if c.varint()? > n as u64 {
                    return Err(WireError::BadOrigin);
                }
                if c.varint_u32(WireError::BadCount)? == 0 {
                    return Err(WireError::BadCount);
                }
            }
        }
        Ok(spread)
    }
}

/// An iterator over the keys of a [`Spread`], which were validated when the frame was decoded.
#[derive(Clone, Copy, Debug)]
pub struct SpreadKeys<'a> {
    rest: &'a [u8],
}

/// An iterator over the counts of one key, as (origin index, count).
#[derive(Clone, Copy, Debug)]
pub struct SpreadCounts<'a> {
    rest: &'a [u8],
    /// The counts still to come. `rest` continues past them, into the next key.
    left: u64,
}

impl<'a> Iterator for SpreadKeys<'a> {
    type Item = (Key, SpreadCounts<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let mut c = Cursor::new(self.rest);
        let key = c.key().ok()?;
        let left = c.varint().ok()?;
        let counts = SpreadCounts {
            rest: c.rest(),
            left,
        };
        // Skip this key's counts, to reach the next key.
        for _ in 0..left {
            c.varint().ok()?;
            c.varint().ok()?;
        }
        self.rest = c.rest();
        Some((key, counts))
    }
}

impl Iterator for SpreadCounts<'_> {
    type Item = (u16, u32);

    fn next(&mut self) -> Option<(u16, u32)> {
        self.left = self.left.checked_sub(1)?;
        let mut c = Cursor::new(self.rest);
        let origin = u16::try_from(c.varint().ok()?).ok()?;
        let count = c.varint_u32(WireError::BadCount).ok()?;
        self.rest = c.rest();
        Some((origin, count))
    }
}

impl WholeDigest {
    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<Self, WireError> {
        let answer = c.bool()?;
        let digest = Digest::read(c)?;
        if digest.scope.origin.is_some() {
            return Err(WireError::BadSection);
        }
        Ok(WholeDigest { answer, digest })
    }
}

/// The content of a spread section that is about to be written.
struct SpreadBody<'a> {
    limiter: u64,
    epoch: u64,
    origins: &'a [Origin],
    rows: &'a [SpreadRow],
}

impl SpreadBody<'_> {
    fn check(&self) -> Result<(), WriteError> {
        if self.rows.is_empty() {
            return Err(WriteError::Empty);
        }
        if self.epoch > MAX_EPOCH {
            return Err(WriteError::OutOfBounds("epoch"));
        }
        if self.origins.iter().any(|origin| origin.node == 0) {
            return Err(WriteError::OutOfBounds("origin"));
        }
        if self
            .rows
            .iter()
            .any(|row| usize::from(row.origin) > self.origins.len() || row.count == 0)
        {
            return Err(WriteError::OutOfBounds("row"));
        }
        Ok(())
    }

    fn write(&self, out: &mut Sink<'_>) {
        out.u64(self.limiter);
        out.varint(self.epoch);
        out.varint(self.origins.len() as u64);
        for o in self.origins {
            out.u64(o.node);
            out.u64(o.incarnation);
        }
        for run in self.rows.chunk_by(|a, b| a.key == b.key) {
            out.key(run[0].key);
            out.varint(run.len() as u64);
            for row in run {
                out.varint(u64::from(row.origin));
                out.varint(u64::from(row.count));
            }
        }
    }
}

/// Appends one spread section to `out`, so that it can be encoded once and copied into several
/// frames with [`FrameWriter::encoded`].
///
/// # Errors
/// [`WriteError`]; `out` is unchanged.
pub fn encode_spread(
    out: &mut Vec<u8>,
    limiter: u64,
    epoch: u64,
    origins: &[Origin],
    rows: &[SpreadRow],
) -> Result<(), WriteError> {
    let body = SpreadBody {
        limiter,
        epoch,
        origins,
        rows,
    };
    body.check()?;
    let mut buf = [0u8; MAX_FRAME_BYTES];
    let mut sink = Sink::new(&mut buf);
    body.write(&mut sink);
    let len = sink.finish().ok_or(WriteError::Full)?;
    // The kind and the length go before the body, but the length is known only now.
    let mut head = [0u8; 4];
    let mut sink = Sink::new(&mut head);
    sink.u8(SectionKind::Spread as u8);
    sink.varint(len as u64);
    let head_len = sink.finish().ok_or(WriteError::Full)?;
    out.extend_from_slice(&head[..head_len]);
    out.extend_from_slice(&buf[..len]);
    Ok(())
}

impl FrameWriter<'_> {
    /// Writes counts of many origins. Rows with the same key must be adjacent. See
    /// [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn spread(
        &mut self,
        limiter: u64,
        epoch: u64,
        origins: &[Origin],
        rows: &[SpreadRow],
    ) -> Result<(), WriteError> {
        let body = SpreadBody {
            limiter,
            epoch,
            origins,
            rows,
        };
        body.check()?;
        self.section(SectionKind::Spread as u8, |out| {
            body.write(out);
            Ok(())
        })
    }

    /// Copies `bytes`, which must be `sections` whole sections from [`encode_spread`]; they are not
    /// validated again. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn encoded(&mut self, sections: usize, bytes: &[u8]) -> Result<(), WriteError> {
        self.copy_sections(sections, bytes)
    }

    /// Writes a digest of all origins. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn whole_digest(&mut self, whole: &WholeDigest) -> Result<(), WriteError> {
        if whole.digest.scope.origin.is_some() {
            return Err(WriteError::OutOfBounds("origin"));
        }
        self.section(SectionKind::WholeDigest as u8, |out| {
            out.u8(u8::from(whole.answer));
            whole.digest.write(out)
        })
    }

    /// Writes a repair request that covers all origins. The keys are split into 2^`parts_log2`
    /// partitions, and `sums` has the sender's digest of each from `first` on. The receiver replies
    /// with its rows in those that differ. See [`FrameWriter::ack`] for errors.
    #[allow(clippy::missing_errors_doc)]
    pub fn whole_request(
        &mut self,
        scope: &Scope,
        parts_log2: u8,
        first: u32,
        sums: &[u32],
    ) -> Result<(), WriteError> {
        scope.check()?;
        if scope.origin.is_some() {
            return Err(WriteError::OutOfBounds("origin"));
        }
        self.write_request(SectionKind::WholeRequest, scope, parts_log2, first, sums)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, Section, decode};

    #[test]
    fn an_encoded_section_is_what_the_writer_writes_and_only_whole_ones_fit() {
        let origins = [Origin {
            node: 4,
            incarnation: 5,
        }];
        let row = |key: u8, origin| SpreadRow {
            key: Key::from_bytes([key; 12]),
            origin,
            count: 700,
        };
        let rows: Vec<SpreadRow> = (0..30).flat_map(|k| [row(k, 0), row(k, 1)]).collect();
        let mut bytes = Vec::new();
        encode_spread(&mut bytes, 7, 8, &origins, &rows).unwrap();
        let mut one = [0u8; MAX_FRAME_BYTES];
        let mut two = [0u8; MAX_FRAME_BYTES];
        let header = Header::new(1, 2, 3, 4);
        let mut w = FrameWriter::new(&mut one, &header, None).unwrap();
        w.spread(7, 8, &origins, &rows).unwrap();
        let n = w.finish();
        let mut w = FrameWriter::new(&mut two, &header, None).unwrap();
        w.encoded(1, &bytes).unwrap();
        assert_eq!(w.encoded(1, &bytes), Err(WriteError::Full));
        assert_eq!(w.finish(), n);
        assert_eq!(one, two);
        let frame = decode(&one[..n]).unwrap();
        let Some(Section::Spread(s)) = frame.sections().next() else {
            panic!("no spread")
        };
        assert_eq!(s.rows().collect::<Vec<_>>(), rows);
        assert_eq!(s.origins().collect::<Vec<_>>(), origins);
        let none = encode_spread(&mut bytes, 7, 8, &[], &rows);
        assert_eq!(none, Err(WriteError::OutOfBounds("row")));
    }
}
