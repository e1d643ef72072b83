//! The tombstones section: key resets and retired origins. spec: wire-91
//!
//! Replicated counts merge by maximum, so a count that one member deleted would come back from any
//! peer. A tombstone is replicated instead, and tells every member what no longer counts.

use gabion_rule::Key;

use crate::body::Origin;
use crate::error::{WireError, WriteError};
use crate::section::SectionKind;
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

const RESET: u8 = 1;
const RETIREMENT: u8 = 2;

/// An operator's reset of one key in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyReset {
    /// The counter key.
    pub key: Key,
    /// The limiter's name on the wire.
    pub limiter: u64,
    /// The full epoch number.
    pub epoch: u64,
    /// How much of the key's total no longer counts. Replicated counts only grow, so a reset is
    /// recorded as an amount to subtract.
    pub forgiven: u64,
    /// Cluster time of the reset, milliseconds.
    pub at_ms: u64,
    /// Cluster time after which it no longer matters, milliseconds.
    pub until_ms: u64,
}

/// Records that a departed origin's counts have been merged into the *archive*, which has one count
/// per key for all departed members, so that each no longer needs memory of its own.
///
/// Two reserved node ids reuse this record for other purposes, which this module does not
/// interpret. One retires a whole range of origins, from the incarnation in `origin` up to `at_ms`.
/// The other asks members to keep the counts of a removed limiter until `until_ms`. spec: wire-92
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Retirement {
    /// The origin.
    pub origin: Origin,
    /// It applies to epochs that had begun at this cluster time, in milliseconds, ...
    pub at_ms: u64,
    /// ... and that end by this one.
    pub until_ms: u64,
}

/// A record that keeps counts from coming back when members compare and exchange their counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tombstone {
    /// A key was reset.
    Reset(KeyReset),
    /// An origin was compacted.
    Retirement(Retirement),
}

impl Tombstone {
    /// The longest encoding, that of a reset: the tag, the key, the limiter and four varints.
    pub const MAX_BYTES: usize = 1 + 12 + 8 + 4 * 10;

    /// Appends the encoding to `bytes`.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let mut buf = [0; Self::MAX_BYTES];
        let mut out = Sink::new(&mut buf);
        match self {
            Tombstone::Reset(reset) => {
                out.u8(RESET);
                out.key(reset.key);
                out.u64(reset.limiter);
                out.varints(&[reset.epoch, reset.forgiven, reset.at_ms, reset.until_ms]);
            }
            Tombstone::Retirement(retirement) => {
                out.u8(RETIREMENT);
                out.u64(retirement.origin.node);
                out.u64(retirement.origin.incarnation);
                out.varints(&[retirement.at_ms, retirement.until_ms]);
            }
        }
        let len = out.finish().unwrap_or(0);
        bytes.extend_from_slice(&buf[..len]);
    }

    /// Decodes consecutive tombstones.
    ///
    /// # Errors
    /// One is truncated or has an unknown tag.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<Tombstone>, WireError> {
        let mut input = Cursor::new(bytes);
        let mut all = Vec::new();
        let bad = WireError::BadSection;
        while !input.is_empty() {
            all.push(match input.u8(bad)? {
                RESET => Tombstone::Reset(KeyReset {
                    key: input.key()?,
                    limiter: input.u64(bad)?,
                    epoch: input.varint()?,
                    forgiven: input.varint()?,
                    at_ms: input.varint()?,
                    until_ms: input.varint()?,
                }),
                RETIREMENT => Tombstone::Retirement(Retirement {
                    origin: Origin {
                        node: input.u64(bad)?,
                        incarnation: input.u64(bad)?,
                    },
                    at_ms: input.varint()?,
                    until_ms: input.varint()?,
                }),
                _ => return Err(bad),
            });
        }
        Ok(all)
    }
}

impl FrameWriter<'_> {
    /// Writes tombstones that [`Tombstone::encode`] produced.
    ///
    /// # Errors
    /// As [`FrameWriter::ack`].
    pub fn tombstones(&mut self, encoded: &[u8]) -> Result<(), WriteError> {
        self.section_of_bytes(SectionKind::Tombstones as u8, encoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstones_round_trip_and_truncated_ones_are_refused() {
        let [limiter, epoch, forgiven, at_ms, until_ms] = [0, 1, 2, 3, 4].map(|n| u64::MAX - n);
        let key = Key::new(1, 2);
        let origin = Origin {
            node: 3,
            incarnation: 4,
        };
        for tombstone in [
            Tombstone::Reset(KeyReset {
                key,
                limiter,
                epoch,
                forgiven,
                at_ms,
                until_ms,
            }),
            Tombstone::Retirement(Retirement {
                origin,
                at_ms,
                until_ms,
            }),
        ] {
            let mut bytes = Vec::new();
            tombstone.encode(&mut bytes);
            assert_eq!(Tombstone::decode_all(&bytes), Ok(vec![tombstone]));
            assert!((1..bytes.len()).all(|len| Tombstone::decode_all(&bytes[..len]).is_err()));
        }
    }
}
