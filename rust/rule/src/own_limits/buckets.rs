//! The rows of a key under a token bucket with tiers, whose plan can change. spec: bkt-15
//!
//! A row counts parts, and a part means something only under one *scale*. So each plan that a key
//! has had lately keeps a row of its own, and a *marker* row whose key tells that plan's scale.
//!
//! A marker's key is that of its *family* XOR 32 bits, which are applied so that they cancel in the
//! table's hash. All markers of a key thus lie side by side, and one lookup finds them.
//!
//! ```text
//! bits      check3 | first1 | (scale - 1)28
//! in a      its low 24 bits in 24..48, its high 8 in 0..8
//! in b      its low 24 bits in 0..24,  its high 8 in 40..48
//! ```

use crate::key::Key;

const LOW_24: u64 = (1 << 24) - 1;
const SCALE_MASK: u32 = (1 << 28) - 1;
const FIRST_BIT: u32 = 1 << 28;
/// The upper 24 bits of the second half in the key of a later plan's row, and of its seed.
const ROW_TAG: u64 = 0x70_6c61 << 24;
const SEED_TAG: u64 = 0x73_6564 << 24;

/// The local hits that show a row to be a seed.
pub const SEED_HITS: u32 = u32::MAX;

/// One plan of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPlan {
    /// The parts that a hit takes: 1 to 2^28.
    pub scale: u32,
    /// Whether the key had no other plan when this one began. Its row is then under the key itself.
    pub is_first: bool,
}

impl KeyPlan {
    /// The key of its row.
    pub fn row(self, key: Key) -> Key {
        if self.is_first {
            return key;
        }
        let mixed = u64::from(self.scale).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        Key::new(key.a, ROW_TAG | (key.b ^ mixed) & LOW_24)
    }

    /// The key of its marker.
    pub fn marker(self, key: Key) -> Key {
        let first = if self.is_first { FIRST_BIT } else { 0 };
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
        (plan.marker(key) == marker).then_some(plan)
    }
}

/// A key that the table hashes like every marker of `key`.
pub fn family(key: Key) -> Key {
    Key::new(key.a ^ 0x1f83_d9ab_fb41, key.b ^ 0x6a09_e667_f3bd)
}

/// The key of the row that tells the driver with what debt the row of a later plan began.
pub fn seed_of(row: Key) -> Key {
    Key::new(row.a, SEED_TAG | row.b & LOW_24)
}

/// The inverse of [`seed_of`]; `None` if the key is no seed's.
#[inline]
pub fn seeded_by(seed: Key) -> Option<Key> {
    (seed.b & !LOW_24 == SEED_TAG).then(|| Key::new(seed.a, ROW_TAG | seed.b & LOW_24))
}
