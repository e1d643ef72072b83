//! Keeps the hits that do not make a whole unit yet, for windows whose limit exceeds 32 bits. With
//! a unit of 100, a charge of 250 hits adds 2 to the count and leaves a *remainder* of 50. Verdicts
//! include the remainder, so one member is exact to the hit. It is not replicated, saved or kept
//! beyond its bucket, so each member can lose less than one unit per bucket.
// defines: bud-2

mod tallies;

use gabion_rule::{ClusterTime, Key, RuleIdx};

use crate::Table;
use crate::charge::{Act, RowOp};
use crate::layout::Sub;
use crate::mem::Mem;
use crate::types::{FailOpen, Found};
use crate::word::{Spot, tagged, tagged_count};

impl<M: Mem> Table<M> {
    /// A key's remainder in the current epoch.
    pub fn remainder(&self, rule: RuleIdx, key: Key, now: ClusterTime) -> u32 {
        let Some(sub) = self.sub(rule).filter(|sub| unit_of(sub) > 1) else {
            return 0;
        };
        let Some(spot) = self.live(sub, key, now) else {
            return 0;
        };
        let word = Remainder::in_word(sub, spot, sub.words - 1, sub.plan.epoch_of(now));
        word.count_in(self.mem.load(word.at))
    }

    /// Adds less than a unit to a key's remainder, and charges the unit that this may complete.
    /// Returns why the hits were not counted, if they were not.
    pub fn add_remainder(
        &self,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        now: ClusterTime,
    ) -> Option<FailOpen> {
        let sub = self.sub(rule).filter(|sub| unit_of(sub) > 1 && hits > 0)?;
        let spot = match self.live_or_claimed(sub, key, now) {
            Ok(spot) => spot,
            Err(why) => return Some(why),
        };
        let word = Remainder::in_word(sub, spot, sub.words - 1, sub.plan.epoch_of(now));
        let Some(units) = self.add_with_carry(sub, spot, word, hits, unit_of(sub)) else {
            // The row was evicted or freed since it was found.
            return Some(FailOpen::TableFull);
        };
        // The hits are already admitted, so the unit is charged even past the limit.
        let op = RowOp::of(units, None, Act::Saturate);
        if op.hits == 0 {
            return None;
        }
        let (_, fail_open) = self.charge(sub, key, op, Found::Unknown, now);
        fail_open
    }

    /// Adds `amount` to the count in a row's remainder, and keeps the sum modulo `unit`. Returns
    /// the whole units that were carried out, or `None` if the row was reused. With a unit of 100,
    /// adding 30 to 80 keeps 10 and returns 1.
    #[inline(always)]
    fn add_with_carry(
        &self,
        sub: &Sub,
        spot: Spot,
        word: Remainder,
        amount: u32,
        unit: u32,
    ) -> Option<u32> {
        loop {
            let old = self.mem.load(word.at);
            let sum = word.count_in(old) + amount;
            // The head is checked between the load and the CAS, so that the word of the row's next
            // key is never overwritten. spec: adm-24
            if !self.still_alive(sub, sub.format, spot) {
                return None;
            }
            let new = word.empty | u64::from(sum % unit);
            if self.mem.cas(word.at, old, new).is_ok() {
                return Some(sum / unit);
            }
        }
    }
}

/// The hits in one unit of a rule's counts.
pub(crate) fn unit_of(sub: &Sub) -> u32 {
    sub.plan.as_window().map_or(1, |window| window.unit())
}

/// The word of a row that holds a remainder, for one generation and epoch.
#[derive(Clone, Copy)]
struct Remainder {
    /// Its position in memory.
    at: usize,
    /// Its value for a remainder of 0.
    empty: u64,
}

impl Remainder {
    fn in_word(sub: &Sub, spot: Spot, word: usize, epoch: u64) -> Remainder {
        Remainder {
            at: sub.row(spot.line_index) + sub.offset(word),
            empty: tagged(sub.format.generation(spot.head), epoch, 0),
        }
    }

    /// The remainder in `value`. It is 0 if the high half names another generation or epoch.
    fn count_in(self, value: u64) -> u32 {
        if value >> 32 == self.empty >> 32 {
            tagged_count(value)
        } else {
            0
        }
    }
}
