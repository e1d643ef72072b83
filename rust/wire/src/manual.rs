//! The sections of manual bans and exemptions, which an operator gives through the admin API.
//! spec: wire-97, wire-102
//!
//! An entry carries its whole state, and the later term wins, so entries may be repeated or
//! reordered. It is encoded as a tag byte for topic and kind, the key (12 bytes), the scope (8),
//! varints for the term and for how long the entry is kept, and a text with its length. That text
//! is the encrypted key or reason, or a network in the clear.

use gabion_rule::adjustment::REGISTER_KIND;
use gabion_rule::denied::{Dated, SEALED_BYTES_MAX, Scope};
use gabion_rule::manual::{Kind, Manual, Topic};

use crate::error::{WireError, WriteError};
use crate::section::SectionKind;
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

/// The tag of an entry is its position here, from 1.
const TAGS: [(Topic, Kind); 8] = [
    (Topic::Key, Kind::Ban),
    (Topic::Key, Kind::Exemption),
    (Topic::Client, Kind::Ban),
    (Topic::Client, Kind::Exemption),
    (Topic::Reason, Kind::Ban),
    (Topic::Reason, Kind::Exemption),
    (Topic::Adjustment, REGISTER_KIND),
    (Topic::AdjustmentReason, REGISTER_KIND),
];

/// Encoded entries, sorted into the two sections.
#[derive(Debug, Default)]
pub struct ManualBytes {
    /// The entries about keys.
    pub keys: Vec<u8>,
    /// The entries about networks, adjustments and reasons.
    pub later: Vec<u8>,
}

impl ManualBytes {
    /// Appends an entry.
    pub fn push(&mut self, entry: &ManualEntry) {
        match entry.manual.topic {
            Topic::Key => entry.encode(&mut self.keys),
            _ => entry.encode(&mut self.later),
        }
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.later.is_empty()
    }

    /// Writes the sections that have entries.
    ///
    /// # Errors
    /// As [`FrameWriter::ack`].
    pub fn write(&self, writer: &mut FrameWriter<'_>) -> Result<(), WriteError> {
        for (kind, encoded) in [
            (SectionKind::Manual as u8, &self.keys),
            (SectionKind::ClientsAndReasons as u8, &self.later),
        ] {
            if !encoded.is_empty() {
                writer.section_of_bytes(kind, encoded)?;
            }
        }
        Ok(())
    }
}

/// The replicated state of one topic, kind and key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManualEntry {
    /// The latest ban, exemption or reason that was given.
    pub manual: Manual,
    /// Until when members keep the entry. That is at least as long as any entry that it has
    /// replaced, so that a peer's copy of the older entry cannot come back into force.
    pub until_ms: u64,
}

impl ManualEntry {
    /// The longest encoding: the tag, the key, the scope, two varints, and the text with its
    /// length.
    pub const MAX_BYTES: usize = 1 + 12 + 8 + 2 * 10 + 1 + SEALED_BYTES_MAX;

    /// Appends the encoding to `bytes`.
    fn encode(&self, bytes: &mut Vec<u8>) {
        let manual = &self.manual;
        let mut buf = [0; Self::MAX_BYTES];
        // The text is cut to the most that a reader accepts.
        let sealed = manual.sealed.get(..SEALED_BYTES_MAX);
        let sealed = sealed.unwrap_or(&manual.sealed);
        let mut out = Sink::new(&mut buf);
        let wanted = (manual.topic, manual.kind);
        let tag = (1..).zip(TAGS).find(|(_, tagged)| *tagged == wanted);
        out.u8(tag.map_or(0, |(tag, _)| tag));
        out.key(manual.key);
        out.u64(manual.scope.0);
        out.varint(manual.term.0);
        out.varint(self.until_ms);
        out.varint(sealed.len() as u64);
        out.bytes(sealed);
        let len = out.finish().unwrap_or(0);
        bytes.extend_from_slice(&buf[..len]);
    }

    /// Decodes consecutive entries. Skips those of a later release, and malformed networks.
    ///
    /// # Errors
    /// One is truncated.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<ManualEntry>, WireError> {
        let mut input = Cursor::new(bytes);
        let mut all = Vec::new();
        let bad = WireError::BadSection;
        while !input.is_empty() {
            let tag = usize::from(input.u8(bad)?);
            let key = input.key()?;
            let scope = Scope(input.u64(bad)?);
            let term = Dated(input.varint()?);
            let until_ms = input.varint()?;
            let sealed = input.sealed()?;
            // All entries have the same fields, so one with an unknown tag has been read in full.
            let Some(&(topic, kind)) = TAGS.get(tag.wrapping_sub(1)) else {
                continue;
            };
            let manual = Manual {
                topic,
                kind,
                key,
                scope,
                term,
                sealed,
            };
            // A network's text must parse, and its key must be the hash of that network.
            if topic != Topic::Client || manual.network().is_some() {
                all.push(ManualEntry { manual, until_ms });
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::Key;

    use super::*;

    #[test]
    fn keys_have_a_section_of_their_own() {
        let network = "2001:db8::/48".parse().unwrap();
        let client = Manual::of_client(Kind::Ban, network, Dated(9));
        let all = Topic::ALL.map(|topic| ManualEntry {
            manual: Manual {
                topic,
                ..client.clone()
            },
            until_ms: 1,
        });
        let mut bytes = ManualBytes::default();
        for entry in &all {
            bytes.push(entry);
        }
        let mut forged = all[1].clone();
        forged.manual.key = Key::new(1, 2);
        bytes.push(&forged);
        assert_eq!(bytes.keys[0], 1);
        assert_eq!(ManualEntry::decode_all(&bytes.keys).unwrap(), all[..1]);
        assert_eq!(ManualEntry::decode_all(&bytes.later).unwrap(), all[1..]);
        bytes.later[0] = 200;
        assert_eq!(ManualEntry::decode_all(&bytes.later).unwrap(), all[2..]);
    }

    #[test]
    fn entries_round_trip_and_truncated_ones_are_refused() {
        for kind in Kind::ALL {
            let manual = Manual {
                topic: Topic::Key,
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
