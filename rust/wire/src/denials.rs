//! The denials section, in which a member lists the keys that it has denied. Peers show them in the
//! admin API, and add up their *strikes*, the denials that count towards a ban. spec: wire-95
//!
//! An entry has a scope (8 bytes, which name the rule's counters), a key (12), the numbers in
//! [`varints`], and the key's sealed (encrypted) text.

use gabion_rule::denied::{Dated, Denials, Scope};

use crate::error::{WireError, WriteError};
use crate::limits::KEY_BYTES;
use crate::section::SectionKind;
use crate::varint::{Cursor, varint_len};
use crate::writer::FrameWriter;

/// A [`Dated`] packs a time in milliseconds into 42 bits, above a 22-bit number. This bound rejects
/// a time of the last denial that would not fit there.
const TIME_END_MS: u64 = 1 << 42;
const BAD: WireError = WireError::BadSection;

/// The numbers of an entry, in wire order: the time of the last denial, the number of denials, the
/// limit that applied, the length of the rule's ban, the strikes and the text's length. `strikes`
/// packs the time of the first strike with their number. The text has at most 127 bytes, so its
/// length is a varint of one byte.
fn varints(of: &Denials) -> [u64; 6] {
    [
        of.last_ms,
        of.count,
        of.limit.into(),
        of.ban_seconds.into(),
        of.strikes.0,
        of.sealed.len() as u64,
    ]
}

/// The length of one key's entry, by which a sender tells how many entries fit in a frame.
pub fn denials_bytes(of: &Denials) -> usize {
    8 + KEY_BYTES + varints(of).map(varint_len).iter().sum::<usize>() + of.sealed.len()
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<Denials>, WireError> {
    let mut input = Cursor::new(bytes);
    let mut all = Vec::new();
    while !input.is_empty() {
        let scope = Scope(input.u64(BAD)?);
        let key = input.key()?;
        let last_ms = input.varint()?;
        if last_ms >= TIME_END_MS {
            return Err(BAD);
        }
        all.push(Denials {
            scope,
            key,
            last_ms,
            count: input.varint()?,
            limit: input.varint_u32(BAD)?,
            ban_seconds: input.varint_u32(BAD)?,
            strikes: Dated(input.varint()?),
            sealed: input.sealed()?,
        });
    }
    Ok(all)
}

impl FrameWriter<'_> {
    /// Writes the keys that the sender has denied.
    ///
    /// # Errors
    /// As [`FrameWriter::ack`].
    pub fn denials(&mut self, all: &[Denials]) -> Result<(), WriteError> {
        self.section(SectionKind::Denials as u8, |out| {
            for denials in all {
                out.u64(denials.scope.0);
                out.key(denials.key);
                out.varints(&varints(denials));
                out.bytes(&denials.sealed);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::Key;
    use gabion_rule::denied::SEALED_BYTES_MAX;

    use super::*;
    use crate::{Header, MAX_FRAME_BYTES, Section};

    #[test]
    fn denials_round_trip_and_truncated_ones_are_refused() {
        let all = [Denials {
            scope: Scope(u64::MAX),
            key: Key::new(1, 2),
            last_ms: (1 << 42) - 1,
            count: u64::MAX,
            limit: u32::MAX,
            ban_seconds: 600,
            strikes: Dated::new(3, 4),
            sealed: vec![7; SEALED_BYTES_MAX],
        }];
        let mut buf = [0; MAX_FRAME_BYTES];
        let mut writer = FrameWriter::new(&mut buf, &Header::new(1, 2, 3, 4), None).unwrap();
        writer.denials(&all).unwrap();
        let end = writer.finish();
        let frame = crate::decode(&buf[..end]).unwrap();
        assert_eq!(
            frame.sections().last(),
            Some(Section::Denials(all.to_vec()))
        );
        let len = denials_bytes(&all[0]);
        assert!((1..len).all(|part| decode(&buf[end - len..][..part]).is_err()));
    }
}
