//! Grants and corrections, with which an operator changes one key's limit or usage for one period.
//!
//! Each is a [`Manual`] register under the hash of the operator's id. Members that are given the
//! same id therefore write the same register, and the adjustment counts once.
// spec: adj-1

use crate::denied::{Dated, Scope};
use crate::identity::CounterIdentity;
use crate::key::{Key, KeyHasher};
use crate::manual::{self, Manual, Topic};

/// The most adjustments that a cluster keeps.
pub const KEPT_MAX: usize = 4_096;
/// The longest id.
pub const ID_BYTES_MAX: usize = 64;
/// The most hits in one adjustment.
pub const HITS_MAX: i64 = 1_000_000_000_000;
/// The registers of an adjustment are neither bans nor exemptions, and all have this kind.
pub const REGISTER_KIND: manual::Kind = manual::Kind::Ban;

/// What an adjustment changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It raises the limit.
    Grant = 1,
    /// It adds to the usage, or with negative hits subtracts from it.
    Correction = 2,
}

/// One grant or correction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adjustment {
    /// What it changes.
    pub kind: Kind,
    /// The counter.
    pub key: Key,
    /// The number of a fixed window. It is 0 under a calendar, whose keys name their period.
    pub period: u64,
    /// By how much.
    pub hits: i64,
}

/// The sums of the adjustments of one counter in one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The hits that are added to the limit.
    pub granted: u64,
    /// The hits that are added to the usage.
    pub corrected: i64,
}

impl Totals {
    /// Includes an adjustment.
    pub fn add(&mut self, adjustment: &Adjustment) {
        match adjustment.kind {
            Kind::Grant => self.granted = self.granted.saturating_add_signed(adjustment.hits),
            Kind::Correction => self.corrected = self.corrected.saturating_add(adjustment.hits),
        }
    }
}

/// The key of the registers of the adjustment with this id.
pub fn key_of_id(hasher: &KeyHasher, id: &str) -> Key {
    let identity = CounterIdentity(*b"adjustment id  1");
    hasher.key(&identity, &[(b"id", id.as_bytes())], 0)
}

impl Adjustment {
    /// Its register. `term` has the hours for which that is kept, and `sealed_id` the encrypted id.
    pub fn to_register(&self, id_key: Key, scope: Scope, term: Dated, sealed_id: &[u8]) -> Manual {
        let mut sealed = vec![self.kind as u8];
        sealed.extend(self.key.to_bytes());
        sealed.extend(self.period.to_le_bytes());
        sealed.extend(self.hits.to_le_bytes());
        sealed.extend(sealed_id);
        Manual {
            topic: Topic::Adjustment,
            kind: REGISTER_KIND,
            key: id_key,
            scope,
            term,
            sealed,
        }
    }

    /// The adjustment in a register, with its encrypted id.
    pub fn of_register(register: &Manual) -> Option<(Adjustment, &[u8])> {
        let (kind, rest) = register.sealed.split_first()?;
        let (key, rest) = rest.split_first_chunk()?;
        let (period, rest) = rest.split_first_chunk()?;
        let (hits, sealed_id) = rest.split_first_chunk()?;
        let adjustment = Adjustment {
            kind: [Kind::Grant, Kind::Correction]
                .into_iter()
                .find(|known| *known as u8 == *kind)?,
            key: Key::from_bytes(*key),
            period: u64::from_le_bytes(*period),
            hits: i64::from_le_bytes(*hits),
        };
        Some((adjustment, sealed_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// State files hold these bytes.
    #[test]
    fn the_register_never_changes() {
        let adjustment = Adjustment {
            kind: Kind::Correction,
            key: Key::new(1, 2),
            period: 3,
            hits: -4,
        };
        let mut register = adjustment.to_register(Key::new(5, 6), Scope(7), Dated(8), b"id");
        let expected = b"\x02\x01\0\0\0\0\0\x02\0\0\0\0\0\x03\0\0\0\0\0\0\0\
                         \xfc\xff\xff\xff\xff\xff\xff\xffid";
        assert_eq!(register.sealed, expected);
        assert_eq!(
            Adjustment::of_register(&register),
            Some((adjustment, &b"id"[..]))
        );
        register.sealed.truncate(28);
        assert_eq!(Adjustment::of_register(&register), None);
    }
}
