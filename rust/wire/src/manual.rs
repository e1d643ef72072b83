//! The section of bans and exemptions that were given by hand. Older members skip it.
//! spec: wire-97

use gabion_rule::denied::{Dated, Scope, SEALED_BYTES_MAX};
use gabion_rule::internal::manual::{Kind, Manual};

use crate::decode::Frame;
use crate::error::{WireError, WriteError};
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

const MANUAL_KIND: u8 = 21;
const BAN: u8 = 1;
const EXEMPTION: u8 = 2;

/// The register of one kind and key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManualEntry {
    /// The latest that was given.
    pub manual: Manual,
    /// Until when it is kept, which is at least as long as those that it has replaced.
    pub until_ms: u64,
}

impl ManualEntry {
    /// The longest encoding.
    pub const MAX_BYTES: usize = 1 + 12 + 8 + 2 * 10 + 1 + SEALED_BYTES_MAX;

    /// Appends the encoding to `bytes`.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let manual = &self.manual;
        let mut buf = [0; Self::MAX_BYTES];
        let sealed = manual.sealed.get(..SEALED_BYTES_MAX);
        let sealed = sealed.unwrap_or(&manual.sealed);
        let mut out = Sink::new(&mut buf);
        out.u8(match manual.kind {
            Kind::Ban => BAN,
            Kind::Exemption => EXEMPTION,
        });
        out.key(manual.key);
        out.u64(manual.scope.0);
        out.varint(manual.term.0);
        out.varint(self.until_ms);
        out.varint(sealed.len() as u64);
        out.bytes(sealed);
        let len = out.finish().unwrap_or(0);
        bytes.extend_from_slice(&buf[..len]);
    }

    /// Decodes consecutive entries.
    ///
    /// # Errors
    /// One is truncated or of an unknown kind.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<ManualEntry>, WireError> {
        let mut input = Cursor::new(bytes);
        let mut all = Vec::new();
        let bad = WireError::BadSection;
        while !input.is_empty() {
            let kind = match input.u8(bad)? {
                BAN => Kind::Ban,
                EXEMPTION => Kind::Exemption,
                _ => return Err(bad),
            };
            let key = input.key()?;
            let scope = Scope(input.u64(bad)?);
            let term = Dated(input.varint()?);
            let until_ms = input.varint()?;
            let sealed = input.sealed()?;
            let manual = Manual {
                kind,
                key,
                scope,
                term,
                sealed,
            };
            all.push(ManualEntry { manual, until_ms });
        }
        Ok(all)
    }
}

/// The frame's entries, if it holds a readable section of them.
pub fn read_manual(frame: &Frame<'_>) -> Option<Vec<ManualEntry>> {
    ManualEntry::decode_all(frame.extension(MANUAL_KIND)?).ok()
}

/// Writes entries that [`ManualEntry::encode`] produced.
///
/// # Errors
/// As [`FrameWriter::ack`].
pub fn write_manual(writer: &mut FrameWriter<'_>, encoded: &[u8]) -> Result<(), WriteError> {
    writer.section(MANUAL_KIND, |out| {
        out.bytes(encoded);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use gabion_rule::Key;

    use super::*;

    #[test]
    fn entries_round_trip_and_truncated_ones_are_refused() {
        for kind in Kind::ALL {
            let manual = Manual {
                kind,
                key: Key::new(1, 2),
                scope: Scope(u64::MAX),
                term: Dated(u64::MAX),
                sealed: vec![7; SEALED_BYTES_MAX],
            };
            let until_ms = u64::MAX;
            let mut bytes = Vec::new();
            let entry = ManualEntry { manual, until_ms };
            entry.encode(&mut bytes);
            assert_eq!(bytes.len(), ManualEntry::MAX_BYTES);
            assert_eq!(ManualEntry::decode_all(&bytes), Ok(vec![entry]));
            assert!((1..bytes.len()).all(|len| ManualEntry::decode_all(&bytes[..len]).is_err()));
        }
    }
}
