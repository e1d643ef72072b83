//! The section of keys that have left a lookup. spec: wire-101
//!
//! The counter table stores only hashes, so a usage export could not name a customer who has left
//! the list. Each departure is therefore replicated for as long as its usage can be exported.
//! Release 0.4 relies on departures. Later releases replicate names instead (see `names`), and also
//! read and write departures for the members of that release.

use gabion_rule::Key;

use crate::error::{WireError, WriteError};
use crate::section::SectionKind;
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

/// The departure of one key from one lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerKey {
    /// The hash of the lookup's name.
    pub lookup: u64,
    /// The hash of that name and the key.
    pub id: Key,
    /// When it left, in seconds since 1970.
    pub left_s: u64,
    /// Until when it is kept.
    pub until_s: u64,
    /// The key and its last value, encrypted. Empty if they are withheld.
    pub sealed: Vec<u8>,
}

impl FormerKey {
    /// The most bytes in `sealed`.
    pub const SEALED_BYTES_MAX: usize = u8::MAX as usize;
    /// The longest encoding: the lookup, the id, two varints, and the text with its length.
    pub const MAX_BYTES: usize = 8 + 12 + 2 * 10 + 1 + Self::SEALED_BYTES_MAX;

    /// Appends the encoding to `bytes`. A text that is too long is withheld.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let mut buf = [0; Self::MAX_BYTES];
        let length = u8::try_from(self.sealed.len()).unwrap_or(0);
        let mut out = Sink::new(&mut buf);
        out.u64(self.lookup);
        out.key(self.id);
        out.varints(&[self.left_s, self.until_s]);
        out.u8(length);
        out.bytes(&self.sealed[..length.into()]);
        let len = out.finish().unwrap_or(0);
        bytes.extend_from_slice(&buf[..len]);
    }

    /// Decodes consecutive entries.
    ///
    /// # Errors
    /// One is truncated.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<FormerKey>, WireError> {
        let mut input = Cursor::new(bytes);
        let mut all = Vec::new();
        let bad = WireError::BadSection;
        while !input.is_empty() {
            let lookup = input.u64(bad)?;
            let id = input.key()?;
            let left_s = input.varint()?;
            let until_s = input.varint()?;
            let length = input.u8(bad)?;
            all.push(FormerKey {
                lookup,
                id,
                left_s,
                until_s,
                sealed: input.bytes(length.into(), bad)?.to_vec(),
            });
        }
        Ok(all)
    }
}

/// Writes entries that [`FormerKey::encode`] produced.
///
/// # Errors
/// As [`FrameWriter::ack`].
pub fn write_former(writer: &mut FrameWriter<'_>, encoded: &[u8]) -> Result<(), WriteError> {
    writer.section_of_bytes(SectionKind::FormerKeys as u8, encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_truncated_ones_are_refused() {
        let entry = FormerKey {
            lookup: 1,
            id: Key::new(2, 3),
            left_s: u64::MAX,
            until_s: u64::MAX,
            sealed: vec![7; FormerKey::SEALED_BYTES_MAX],
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(bytes.len(), FormerKey::MAX_BYTES);
        assert_eq!(FormerKey::decode_all(&bytes), Ok(vec![entry]));
        assert!((1..bytes.len()).all(|len| FormerKey::decode_all(&bytes[..len]).is_err()));
    }
}
