//! Checkpoints for keys that have refunds. spec: bkt-6
//!
//! Hits add to a checkpoint only once its slot has ended, so until then each needs a new one. Other
//! keys take that from their row. The row of a refunded key may have yet to be lowered by a peer's
//! refund, so its checkpoint is the debt that the history gave before, plus the new hits.

use gabion_rule::{Key, RuleIdx};

use super::{Buckets, Member};
use crate::counters::Counters;

impl Buckets {
    /// The ticks that a key owes by its history, if that is complete and has refunds.
    pub(super) fn refunded_debt<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) -> Option<u64> {
        if !self.has_refunds(rule) || self.catch_up.holds_rows(m.node) || m.node.is_restoring() {
            return None;
        }
        if Self::recorded_hits(m.node, rule, key.refunds()) == 0 {
            return None;
        }
        let bucket = *self.rules.get(&rule)?;
        Some(self.debt(m, &bucket, rule, key).ticks)
    }

    /// Writes a checkpoint if `hits`, which were just recorded, have not added to the debt that the
    /// history gave `before`. It never exceeds the row's debt.
    pub(super) fn add_to_refunded_debt<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        before: u64,
        hits: u64,
    ) {
        let now_ns = m.now.cluster_ns;
        let Some(&bucket) = self.rules.get(&rule) else {
            return;
        };
        let Some(level) = m.table.merge_level(rule, key, 0, now_ns) else {
            return;
        };
        let charged = before.saturating_add(hits << bucket.plan.tick_shift());
        let owed = charged.min(level.debt_ticks);
        let shown = self.debt(m, &bucket, rule, key);
        // Whatever this leaves out is lost, since the next hit starts from the history again.
        let least_ticks = (1 << bucket.plan.tick_shift()) / 8;
        if owed > shown.ticks + least_ticks {
            let slot = bucket.series.at(level.through_ns);
            let replay = bucket.replay(&shown.refill, now_ns);
            let checkpoint = replay.gross_checkpoint(slot, owed.cast_signed(), &self.refunds);
            m.node.record(rule, key, slot, checkpoint, m.now);
        }
    }
}
