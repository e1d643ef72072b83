//! Derives the keys of the table rows that a key uses under a token bucket with tiers.
//!
//! A key's plan sets its scale, as the parent module describes. A count of parts means something
//! only under one scale, and a key's plan can change. So each plan that a key has had lately keeps
//! up to three rows:
//!
//! - Its own row, which counts its parts.
//! - A *marker*, whose key encodes the plan's scale. The plan lasts while its marker has debt.
//! - A *seed*, which records the debt that a later plan took over from an earlier one.
//!
//! These are ordinary rows, so they are replicated and saved like any other.
//!
//! A marker's key is a fixed key, the *family*, XOR 32 bits that describe the plan. The bits are
//! applied to both halves of the key so that they cancel in the table's hash. All markers of a key
//! thus lie side by side, and one lookup finds them.
//!
//! ```text
//! bits      3 zero bits, as a check | is_first (1 bit) | scale - 1 (28 bits)
//! in a      its low 24 bits in 24..48, its high 8 in 0..8
//! in b      its low 24 bits in 0..24,  its high 8 in 40..48
//! ```
//!
//! For example, a first plan with a scale of 5 has the bits `0x1000_0004`. They change `a` by
//! `0x0000_0400_0010`, and `b` by `0x1000_0000_0004`.
// spec: bkt-15

use crate::key::Key;

const LOW_24: u64 = (1 << 24) - 1;
const SCALE_MASK: u32 = (1 << 28) - 1;
const FIRST_BIT: u32 = 1 << 28;
/// The upper 24 bits of the second half in the key of a later plan's row, and of its seed. They are
/// `pla` and `sed` in ASCII. The two keys differ only in these tags, so the replication code can
/// recognize a seed and find its row from the key alone.
const ROW_TAG: u64 = 0x70_6c61 << 24;
const SEED_TAG: u64 = 0x73_6564 << 24;

/// The number of hits that is recorded in a seed's row, by which the replication code recognizes
/// that the seed has been written.
pub const SEED_HITS: u32 = u32::MAX;

/// One plan of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPlan {
    /// The parts that a hit takes: 1 to 2^28.
    pub scale: u32,
    /// Whether the key had no other plan when this one began. Its row is then under the key itself,
    /// where release 0.3 counts all plans. Any other plan is a *later* plan.
    pub is_first: bool,
}

impl KeyPlan {
    /// The key of its row.
    pub fn row(self, key: Key) -> Key {
        if self.is_first {
            return key;
        }
        // Hash the scale to 24 bits, so that each later plan of the key gets a row of its own.
        let mixed = u64::from(self.scale).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        Key::new(key.a, ROW_TAG | (key.b ^ mixed) & LOW_24)
    }

    /// The key of its marker.
    pub fn marker(self, key: Key) -> Key {
        let first = if self.is_first { FIRST_BIT } else { 0 };
        // The scale is at least 1, so storing one less fits 2^28 into 28 bits.
        let bits = u64::from(first | self.scale.wrapping_sub(1) & SCALE_MASK);
        let low = bits & LOW_24;
        let high = bits >> 24;
        let family = family(key);
        Key::new(family.a ^ (low << 24 | high), family.b ^ (high << 40 | low))
    }

    /// The plan of `key` that `marker` stands for, if it is one of its markers.
    pub fn of_marker(key: Key, marker: Key) -> Option<KeyPlan> {
        let difference = marker.b ^ family(key).b;
        let bits = u32::try_from(difference >> 40 << 24 | difference & LOW_24).ok()?;
        let plan = KeyPlan {
            scale: (bits & SCALE_MASK) + 1,
            is_first: bits & FIRST_BIT != 0,
        };
        // The bits came from `b` alone. Building the marker again also checks `a` and the zero
        // bits.
        (plan.marker(key) == marker).then_some(plan)
    }
}

/// A key that the table hashes like every marker of `key`. The constants only set it apart from the
/// key's own row.
pub fn family(key: Key) -> Key {
    Key::new(key.a ^ 0x1f83_d9ab_fb41, key.b ^ 0x6a09_e667_f3bd)
}

/// The key of the seed of a later plan's `row`. The seed tells the replication code with what debt
/// that row began.
pub fn seed_of(row: Key) -> Key {
    Key::new(row.a, SEED_TAG | row.b & LOW_24)
}

/// The inverse of [`seed_of`]; `None` if the key is no seed's.
#[inline]
pub fn seeded_by(seed: Key) -> Option<Key> {
    (seed.b & !LOW_24 == SEED_TAG).then(|| Key::new(seed.a, ROW_TAG | seed.b & LOW_24))
}
