//! Spares the replay for a row whose own latest hits explain its debt. That is the usual row of a
//! client within its rate, and a replay would look its key up in every slot. spec: bkt-18

use gabion_rule::Key;
use gabion_table::DirtyRow;

use super::{Buckets, Member};
use crate::counters::Counters;

const FILTER_WORDS: usize = 128;

/// A filter of the keys whose rows were given a replayed debt. That may hide a local hit
/// that was not announced yet, and only another replay adds the two.
#[derive(Debug)]
pub(super) struct Raised([u64; FILTER_WORDS]);

impl Raised {
    pub(super) const NONE: Raised = Raised([0; FILTER_WORDS]);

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
    /// Notes that every hit from before the replays so far has been collected.
    pub(crate) fn forget_raised(&mut self) {
        self.raised = Raised::NONE;
    }

    /// The hits that a row owes, if a replay could neither raise it nor call for a checkpoint. The
    /// row must have been replayed before.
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
        let now_ns = m.now.cluster_ns;
        let (first_ns, hits) = row.slots().max()?;
        let refilled = plan.ticks(now_ns.checked_sub(first_ns)?);
        let own = (u64::from(hits) << plan.tick_shift()).saturating_sub(refilled);
        let debt = m.table.merge_level(rule, key, 0, now_ns)?.debt_ticks;
        let used = debt.div_ceil(1 << plan.tick_shift());
        let is_explained = debt.abs_diff(own) <= bucket.tolerance_ticks(m.node.has_legacy_peer());
        // So small a debt is paid long before its slot expires.
        let is_small =
            debt <= plan.ticks(bucket.series.after_ns(4)) && used < u64::from(plan.burst() / 2);
        (is_explained && is_small).then_some(used)
    }

    /// Announces the hits of a row that has this [`Buckets::lone_debt`].
    pub(crate) fn absorb_lone<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        row: &DirtyRow,
        used: u64,
    ) {
        self.absorb(m, row, false);
        if used > 0 {
            let slot = self.rules[&row.rule].series.at(m.now.cluster_ns);
            m.node.reconsider(row.rule, row.key, slot, used);
        }
    }
}
