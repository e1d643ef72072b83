//! The table rows that together make up a key's usage under a window.
//!
//! A row has 32 bits, in the rule's unit of hits, which suits the limits that are written in the
//! rule. The option `limit_from` can give a key a far larger or smaller limit. Such a key is
//! counted in a further row, under a derived key and in another unit: a *coarse* row for a large
//! limit, or a *fine* row for a small one. Its usage is the sum of all its rows, so it survives any
//! change of limit. Counts only grow, so each row's refunds are counted in a row of their own and
//! subtracted.
// spec: bud-3, bud-4

use crate::key::Key;

/// The units of a rule in one unit of a [`Tally::Coarse`] row.
const COARSE_FACTOR: u32 = 100_000;
/// The most hits in such a unit. It is a multiple of every rule's unit.
const COARSE_UNIT_MAX: u32 = 1_000_000_000;
/// Under a large limit, a key's charges go to its ordinary row until the count reaches this. Later
/// charges go to the coarse row. The ordinary row thus keeps room for remainders.
pub const WHOLE_MAX: u64 = 1 << 31;
/// The count up to which the ordinary row still takes remainders. Later remainders are kept under
/// [`loose_key`].
///
/// A *remainder* is the part of a charge that is less than one coarse unit. With coarse units of
/// 100,000 hits, a charge of 250,000 adds 2 to the coarse row and leaves 50,000.
pub const REMAINDERS_MAX: u64 = 3 << 30;

/// One of the three rows in which a key's hits are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// In hits, under a limit for which the rule's unit is too large.
    Fine,
    /// In large units, for what the ordinary row cannot hold.
    Coarse,
    /// In the rule's unit, under the key itself.
    Ordinary,
}

impl Tally {
    /// In the order in which refunds are taken from them.
    pub const ALL: [Tally; 3] = [Tally::Fine, Tally::Coarse, Tally::Ordinary];

    /// The key of its row. The constants are arbitrary, but all members must use the same ones.
    #[inline]
    pub fn key(self, key: Key) -> Key {
        match self {
            Tally::Fine => Key::new(key.a, key.b ^ 0x5bd1_e995_3c6f),
            Tally::Coarse => Key::new(key.a, key.b ^ 0xa54f_f53a_1d37),
            Tally::Ordinary => key,
        }
    }

    /// The hits in one of its units, under a rule with this unit.
    #[inline]
    pub fn unit(self, unit: u32) -> u32 {
        match self {
            Tally::Fine => 1,
            Tally::Coarse => unit.saturating_mul(COARSE_FACTOR).min(COARSE_UNIT_MAX),
            Tally::Ordinary => unit,
        }
    }

    /// The hits in this row of `key`, after refunds.
    ///
    /// The ordinary row also includes its overflow under `loose_key`, and the hits that make no
    /// whole unit. With a unit of 100, a count of 7 with 2 refunded and 30 odd hits is 530 hits.
    pub fn hits(self, rows: &impl Rows, key: Key, unit: u32) -> u64 {
        let row = self.key(key);
        let count = rows.count(row);
        // An empty row needs no lookup of its refunds.
        let mut units = match count {
            0 => 0,
            _ => count.saturating_sub(rows.refunded(row)),
        };
        if self != Tally::Ordinary {
            return units.saturating_mul(self.unit(unit).into());
        }
        if count >= REMAINDERS_MAX {
            units += rows.count(loose_key(key));
        }
        let hits = units * u64::from(unit) + rows.remainder(row);
        // Refunds have odd hits of their own, beside the row that counts them.
        hits.saturating_sub(rows.remainder(row.refunds()))
    }
}

/// The key of the row in which a member keeps remainders below one coarse unit, once the ordinary
/// row has reached `REMAINDERS_MAX`.
pub fn loose_key(key: Key) -> Key {
    Key::new(key.a, key.b ^ 0x510e_527f_2b3e)
}

/// Whether two of a request's keys belong to one counter. The keys of a counter's further rows
/// differ only in their second half, so the first halves are compared.
#[inline]
pub fn is_kin(key: Key, other: Key) -> bool {
    key.a == other.a
}

/// A way to read the rows of one rule. A function from a key to its count is enough for a fixed
/// window.
pub trait Rows {
    /// A row's count.
    fn count(&self, row: Key) -> u64;

    /// How much of it has been refunded.
    fn refunded(&self, row: Key) -> u64 {
        self.count(row.refunds())
    }

    /// The odd hits that are kept beside a row because they do not add up to one unit of the rule.
    /// These are not the remainders of `REMAINDERS_MAX`, which are whole units of the rule that
    /// make no coarse unit.
    fn remainder(&self, _row: Key) -> u64 {
        0
    }
}

impl<F: Fn(Key) -> u64> Rows for F {
    fn count(&self, row: Key) -> u64 {
        self(row)
    }
}

/// The hits that a key has used under a rule with this unit, after refunds.
pub fn used(rows: &impl Rows, key: Key, unit: u32) -> u64 {
    let all = Tally::ALL.map(|tally| tally.hits(rows, key, unit));
    all.into_iter().fold(0, u64::saturating_add)
}
