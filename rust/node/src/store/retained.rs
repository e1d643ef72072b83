//! Space in the store for limiters that are retained but not configured. spec: ret-2

use super::Cells;
use crate::api::LimiterSpec;
use crate::limits::GRACE_EPOCHS;
use crate::memory::SUMS_PER_SHELF;
use crate::slot::Slot;

impl Cells {
    /// Adds the limiter with the next index.
    pub(crate) fn push_limiter(&mut self, spec: LimiterSpec) {
        self.limiters.push(spec);
        self.cell_usage.push_rule();
        self.chunk_usage.push_rule();
        self.add_shelves_for(&spec);
    }

    /// The tunables allow for configured limiters only. This one may be a token bucket.
    pub(super) fn add_shelves_for(&mut self, spec: &LimiterSpec) {
        let epochs = u64::from(spec.live_epochs.max(3 * Slot::LIVE)) + GRACE_EPOCHS;
        let more = u32::try_from(epochs)
            .unwrap_or(u32::MAX)
            .min(self.spare_shelves);
        self.spare_shelves -= more;
        self.max_shelves += more;
        self.sums_left += SUMS_PER_SHELF * u64::from(more);
    }

    pub(crate) fn drop_limiter(&mut self, limiter: u16) {
        for (_, at) in Vec::from_iter(self.shelves_of(limiter)) {
            self.drop_shelf(at);
        }
    }

    /// The limiters with counts that still count at `cluster_ns`, each once.
    pub(crate) fn limiters_counting_at(&self, cluster_ns: u64) -> Vec<u16> {
        let counting = self.by_epoch.iter().filter(|(&(limiter, epoch), &at)| {
            self.deadlines_ns(limiter, epoch).0 > cluster_ns
                && self.shelf(at).is_some_and(|shelf| shelf.cell_count > 0)
        });
        let mut limiters: Vec<u16> = counting.map(|((limiter, _), _)| *limiter).collect();
        limiters.dedup();
        limiters
    }
}
