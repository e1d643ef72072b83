//! Keeps the hits that do not make a whole unit yet, for windows whose limit exceeds 32 bits. This
//! *remainder* is in the row's last word, and is not replicated. spec: bud-2

mod tallies;

use gabion_rule::{Key, RuleIdx};

use crate::Table;
use crate::charge::{Act, RowOp};
use crate::evict::Claimant;
use crate::layout::Sub;
use crate::mem::Mem;
use crate::probe::Lookup;
use crate::types::FailOpen;
use crate::word::{Spot, tagged, tagged_count};

#[doc(hidden)]
impl<M: Mem> Table<M> {
    /// A key's remainder in the current epoch.
    pub fn remainder(&self, rule: RuleIdx, key: Key, now_ns: u64) -> u32 {
        let Some(sub) = self.sub(rule).filter(|sub| unit_of(sub) > 1) else {
            return 0;
        };
        let Some(spot) = self.live(sub, key, now_ns) else {
            return 0;
        };
        let (at, empty) = remainder_at(sub, spot, now_ns);
        remainder_in(self.mem.load(at), empty)
    }

    /// Adds less than a unit to a key's remainder, and charges the unit that this may complete.
    /// Returns why the hits were not counted, if they were not.
    pub fn add_remainder(
        &self,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        now_ns: u64,
    ) -> Option<FailOpen> {
        let sub = self.sub(rule).filter(|sub| unit_of(sub) > 1 && hits > 0)?;
        let spot = match self.live_or_claimed(sub, key, now_ns) {
            Ok(spot) => spot,
            Err(why) => return Some(why),
        };
        let (at, empty) = remainder_at(sub, spot, now_ns);
        let sum = loop {
            let old = self.mem.load(at);
            let sum = remainder_in(old, empty) + hits;
            // The head is checked between the load and the CAS. spec: adm-24
            if !self.still_alive(sub, sub.format, spot) {
                return Some(FailOpen::TableFull);
            }
            let new = empty | u64::from(sum % unit_of(sub));
            if self.mem.cas(at, old, new).is_ok() {
                break sum;
            }
        };
        let op = RowOp::of(sum / unit_of(sub), None, Act::Saturate);
        if op.hits == 0 {
            return None;
        }
        let (_, fail_open) = self.charge(sub, key, op, None, now_ns);
        fail_open
    }

    /// The live row of a key.
    pub(crate) fn live(&self, sub: &Sub, key: Key, now_ns: u64) -> Option<Spot> {
        let found = self.find_or_inherit(sub, sub.format, &Lookup::of(sub, key), key, now_ns);
        found.filter(|spot| sub.format.is_live(spot.head))
    }

    /// The live row of a key, which is claimed if there is none.
    pub(crate) fn live_or_claimed(
        &self,
        sub: &Sub,
        key: Key,
        now_ns: u64,
    ) -> Result<Spot, FailOpen> {
        if let Some(spot) = self.live(sub, key, now_ns) {
            return Ok(spot);
        }
        let lookup = Lookup::of(sub, key);
        self.claim(sub, sub.format, &lookup, key, now_ns, Claimant::Remote)
    }
}

/// The hits in one unit of a rule's counts.
pub(crate) fn unit_of(sub: &Sub) -> u32 {
    sub.plan.as_window().map_or(1, |window| window.unit())
}

/// The position of a row's remainder, and the word for a remainder of 0.
fn remainder_at(sub: &Sub, spot: Spot, now_ns: u64) -> (usize, u64) {
    let at = sub.row(spot.slot) + sub.offset(sub.words - 1);
    let generation = sub.format.generation(spot.head);
    let epoch = sub.plan.epoch_of(now_ns);
    (at, tagged(generation, epoch, 0))
}

/// The remainder in `word`; 0 unless its high half, the generation and epoch, is that of `empty`.
fn remainder_in(word: u64, empty: u64) -> u32 {
    if word >> 32 == empty >> 32 {
        tagged_count(word)
    } else {
        0
    }
}
