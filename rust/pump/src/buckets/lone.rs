//! Skips the replay of a *lone* token bucket, whose own latest hits explain its debt. Most rows are
//! lone, and a replay is costly, since it looks the key up in every interval of the history.
//!
//! Local hits cause no replay if the latest interval's hits explain the row's debt, within the
//! tolerance for checkpoints, and that debt is below half the burst and four intervals' refill.
//! They do cause one if the row is new, if its rule has refunds, or if a replay has given the row a
//! debt since the last turn that collected all hits.
// defines: bkt-18

use gabion_rule::Key;
use gabion_table::DirtyRow;

use super::{Buckets, Member, length_ns};
use crate::counters::Counters;

/// The size of [`Raised`], which has 8,192 bits.
const FILTER_WORDS: usize = 128;

/// A Bloom filter, with one hash, of the keys whose rows a replay has given a debt. A row takes the
/// greater of its own debt and the replayed one, which may hide a local hit that was not announced
/// yet. Only another replay adds the two. A false positive just costs a replay.
#[derive(Debug)]
pub(super) struct Raised([u64; FILTER_WORDS]);

impl Raised {
    pub(super) const NONE: Raised = Raised([0; FILTER_WORDS]);

    /// A key's word, and its bit as a mask. Keys are hashes, so any two bytes will do.
    fn position(key: Key) -> (usize, u64) {
        let [word, bit, ..] = key.a.to_le_bytes();
        (usize::from(word) % FILTER_WORDS, 1 << (bit % 64))
    }

    pub(super) fn insert(&mut self, key: Key) {
        let (word, bit) = Raised::position(key);
        self.0[word] |= bit;
    }

    fn may_contain(&self, key: Key) -> bool {
        let (word, bit) = Raised::position(key);
        self.0[word] & bit != 0
    }
}

impl Buckets {
    /// Empties the filter. Call it once all changed rows have been collected from the table, since
    /// no earlier replay can hide a hit after that.
    pub(crate) fn forget_raised(&mut self) {
        self.raised = Raised::NONE;
    }

    /// The hits that a row owes, if a replay could neither raise it nor call for a checkpoint.
    /// `None` means that the row needs a replay, as all rows do while the table lacks some of the
    /// node's history (`is_behind`). The row must have been replayed before.
    pub(crate) fn lone_debt<T: Counters + ?Sized>(
        &self,
        m: &Member<'_, T>,
        row: &DirtyRow,
    ) -> Option<u64> {
        let DirtyRow { rule, key, .. } = *row;
        if self.raised.may_contain(key) || m.table.has_refunds(rule) || self.is_behind() {
            return None;
        }
        let bucket = self.rules.get(&rule)?;
        let plan = &bucket.plan;
        let now = m.now.cluster;
        // The row's latest interval: the time of its first local hit, and the number of hits.
        let (first_at, hits) = row.intervals().max()?;
        if first_at > now {
            return None;
        }
        let refilled = plan.ticks_in(now - first_at);
        // What the hits of the latest interval would owe on their own.
        let own = (u64::from(hits) << plan.tick_shift()).saturating_sub(refilled);
        // Merging a debt of 0 changes nothing, and returns the row's debt.
        let debt = m.table.merge_level(rule, key, 0, now)?.debt_ticks;
        let used = debt.div_ceil(1 << plan.tick_shift());
        let is_explained = debt.abs_diff(own) <= bucket.tolerance_ticks();
        // So small a debt is paid long before its interval expires, and needs no checkpoint to
        // last.
        let is_small = debt <= plan.ticks_in(length_ns(bucket.series, 4))
            && used < u64::from(plan.burst() / 2);
        (is_explained && is_small).then_some(used)
    }

    /// Announces the hits of a row whose [`Buckets::lone_debt`] is `used`, and has the node judge
    /// by that debt whether they are urgent.
    pub(crate) fn absorb_lone<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        row: &DirtyRow,
        used: u64,
    ) {
        // The row was visited before under this key, so it has not started from zero again.
        self.absorb(m, row, false);
        if used > 0 {
            let interval = self.rules[&row.rule].series.at(m.now.cluster);
            m.node.reconsider(row.rule, row.key, interval, used);
        }
    }
}
