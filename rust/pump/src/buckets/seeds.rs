//! Replicates the debt with which the row of a key's new plan began. spec: bkt-16
//!
//! It becomes a checkpoint of the slot before the change. Checkpoints merge by maximum and precede
//! the next slot's hits, so the debt counts once however many members bring it over, and all later
//! hits add to it.

use gabion_rule::own_limits::buckets::{SEED_HITS, seeded_by};
use gabion_table::DirtyRow;

use super::{Buckets, Member};
use crate::counters::Counters;
use crate::replay::{date_ns, sum_hits};

impl Buckets {
    /// Records and frees a row if it is a seed, and returns whether it was one.
    pub(super) fn absorb_seed<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        seed: &DirtyRow,
    ) -> bool {
        let Some(key) = seeded_by(seed.key) else {
            return false;
        };
        let rule = seed.rule;
        let seeded = seed.slots().filter(|(_, hits)| *hits == SEED_HITS).max();
        let (Some((seeded_ns, _)), Some(&bucket)) = (seeded, self.rules.get(&rule)) else {
            return false;
        };
        let now_ns = m.now.cluster_ns;
        let level = m.table.merge_level(rule, seed.key, 0, now_ns);
        m.table.clear_key(rule, seed.key);
        let ticks = level.map_or(0, |level| level.debt_ticks);
        if ticks == 0 {
            return true;
        }
        let slot = bucket.series.at(seeded_ns);
        let refill = self.debt(m, &bucket, rule, key).refill;
        // The key may have had this plan earlier in the slot. The seed includes those hits.
        let history = self.history.iter();
        let earlier = history.filter(|entry| (slot.start_ns..seeded_ns).contains(&date_ns(entry)));
        let tat = ticks.cast_signed() - (sum_hits(earlier) << bucket.plan.tick_shift());
        let before = slot.at(slot.start_ns.saturating_sub(1));
        let replay = bucket.replay(&refill, now_ns);
        let checkpoint = replay.gross_checkpoint(before, tat, &self.refunds);
        m.node.record(rule, key, before, checkpoint, m.now);
        self.replay(m, rule, key, false);
        true
    }
}
