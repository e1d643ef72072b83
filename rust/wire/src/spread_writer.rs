//! Encodes the sections used by forwarding: spread rows, whole digests and whole requests.

use crate::body::{Origin, Scope};
use crate::error::WriteError;
use crate::limits::{MAX_EPOCH, MAX_FRAME_BYTES};
use crate::section::SectionKind;
use crate::spread::{SpreadRow, WholeDigest};
use crate::varint::Sink;
use crate::writer::FrameWriter;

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
        if self.origins.iter().any(|o| o.node == 0) {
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

    /// Writes a repair request that covers all origins. See [`FrameWriter::ack`] for errors.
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
    use gabion_rule::Key;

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
        let (mut one, mut two) = ([0u8; MAX_FRAME_BYTES], [0u8; MAX_FRAME_BYTES]);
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
