//! Applies a configuration reload to the store. No cell moves, since cells refer to their limiter
//! only through their epoch group.

use super::usage::Usage;
use super::{CHAIN_END, Cells};
use crate::api::LimiterSpec;
use crate::limits::Tunables;
use crate::renumbering::Renumbering;

impl Cells {
    /// Switches to the new `limiters`. Epoch groups for whose old limiter index and epoch `stay`
    /// returns false are dropped, and the others get their limiter's new index.
    pub(crate) fn renumber(
        &mut self,
        limiters: &[LimiterSpec],
        renumbering: &Renumbering,
        stay: impl Fn(u16, u64) -> bool,
    ) {
        for ((limiter, epoch), group_id) in self.by_epoch.clone() {
            if !stay(limiter, epoch) {
                self.drop_group(group_id);
            }
        }
        // `loss_marks`, `losses`, `given_up` and `lost_epochs` record where a full store has lost
        // counts. Like every collection that is keyed by limiter, they move to the new indexes, and
        // the entries of limiters that are gone are dropped.
        self.loss_marks
            .retain(|&(limiter, epoch)| stay(limiter, epoch));
        renumbering.set(&mut self.loss_marks, |(limiter, _)| limiter);
        self.limiters = limiters.to_vec();
        self.cell_usage = self.cell_usage.renumbered(limiters.len(), renumbering);
        self.chunk_usage = self.chunk_usage.renumbered(limiters.len(), renumbering);
        renumbering.map(&mut self.losses, |limiter| limiter);
        renumbering.map(&mut self.given_up, |limiter| limiter);
        renumbering.set(&mut self.lost_epochs, |(limiter, _)| limiter);
        renumbering.map(&mut self.by_epoch, |(limiter, _)| limiter);
        for group in self.groups.iter_mut().flatten() {
            renumbering.apply(&mut group.limiter);
        }
        // `live` and `ended` order the epoch groups by when they stop counting and when they are
        // dropped. Those deadlines follow from the limiters' settings, so all are computed again.
        // The next call of `expire` moves the epochs that have ended back to `ended`.
        self.ended.clear();
        self.live = self
            .by_epoch
            .iter()
            .map(|(&(limiter, epoch), &group_id)| {
                let (end, _) = self.deadlines(limiter, epoch);
                (end, group_id)
            })
            .collect();
    }

    /// Sets every capacity. A store that holds more evicts when it next needs space.
    pub(crate) fn set_capacity(&mut self, t: &Tunables) {
        // A remote member with this many counts in one epoch group is taken to be flooding the
        // store.
        let share_ppm = u64::from(t.origin_share_ppm.min(1_000_000));
        let share = u64::from(t.max_cells) * share_ppm / 1_000_000;
        self.share = u32::try_from(share).unwrap_or(u32::MAX).max(1);
        self.cells.set_capacity(t.max_cells);
        // A chunk's id must be below the mark that ends a chain.
        self.chunks.set_capacity(t.max_chunks.min(CHAIN_END));
        self.origins.set_capacity(t.max_origins);
        self.max_epoch_groups = t.max_epoch_groups;
        // What the cell budget allows beyond the configured limiters is left for retained ones.
        self.spare_groups = Tunables::most_groups(t.max_cells).saturating_sub(t.max_epoch_groups);
        self.sums_left = t.max_origin_sums();
        // The tunables cover only configured limiters. Retained limiters add their own epoch
        // groups.
        for spec in self.limiters.clone() {
            // `UNLISTED` marks a retained limiter, and also a local one.
            if spec.digest == LimiterSpec::UNLISTED {
                self.add_groups_for(&spec);
            }
        }
        // Each epoch group has a digest for each member that has counts on it. `sums_left` is the
        // room for further digests, so the digests in use are subtracted.
        let sums = self.groups.iter().flatten().map(|s| s.origins.len() as u64);
        self.sums_left = self.sums_left.saturating_sub(sums.sum());
    }
}

impl Usage {
    /// The number of records that each rule holds, under the new indexes. The rules' priorities
    /// start at the default, and must be set again after a reload.
    fn renumbered(&self, rules: usize, renumbering: &Renumbering) -> Usage {
        let mut usage = Usage::new(rules);
        for (old, new) in renumbering.pairs() {
            usage.set(new, self.of(old));
        }
        usage
    }
}
