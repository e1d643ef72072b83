//! Store capacity for retained limiters, which get spare epoch groups and give them up when a
//! configured limiter needs one. spec: ret-2

use gabion_rule::ClusterTime;

use super::Cells;
use crate::api::LimiterSpec;
use crate::interval::Interval;
use crate::limits::GRACE_EPOCHS;
use crate::memory::SUMS_PER_GROUP;

impl Cells {
    /// Adds a retained limiter, under the next index.
    pub(crate) fn push_limiter(&mut self, spec: LimiterSpec) {
        self.limiters.push(spec);
        self.cell_usage.push_rule();
        self.chunk_usage.push_rule();
        self.add_groups_for(&spec);
    }

    /// Raises the epoch group limit for a retained limiter, since the tunables cover configured
    /// ones only.
    ///
    /// The limiter may be a token bucket, which keeps `Interval::LIVE` intervals. Each has an epoch
    /// group for hits and one for checkpoints of the debt, and some buckets add a series of long
    /// intervals. So the limiter asks for at least three times that many epoch groups. All retained
    /// limiters draw from `spare_groups`, which bounds their memory.
    pub(super) fn add_groups_for(&mut self, spec: &LimiterSpec) {
        let epochs = u64::from(spec.live_epochs.max(3 * Interval::LIVE)) + GRACE_EPOCHS;
        let more = u32::try_from(epochs)
            .unwrap_or(u32::MAX)
            .min(self.spare_groups);
        self.spare_groups -= more;
        self.max_epoch_groups += more;
        // Each epoch group also needs a hash of the counts of each member that it has counts of.
        self.sums_left += SUMS_PER_GROUP * u64::from(more);
    }

    fn is_retained(&self, limiter: u16) -> bool {
        let spec = self.limiters.get(usize::from(limiter));
        spec.is_some_and(|spec| spec.digest == LimiterSpec::UNLISTED)
    }

    /// Frees an epoch group for a configured limiter by dropping one of a retained limiter, if
    /// there is any.
    pub(super) fn drop_retained_group_for(&mut self, limiter: u16) -> bool {
        // Retained limiters have the highest indices.
        match self.by_epoch.last_key_value() {
            Some((&(last, epoch), &group_id))
                if self.is_retained(last) && !self.is_retained(limiter) =>
            {
                // If the rule returns, it must report that it lacks counts.
                self.note_loss(last, epoch);
                self.drop_group(group_id);
                true
            }
            _ => false,
        }
    }

    /// Drops all counts of a limiter whose retention has ended.
    pub(crate) fn drop_limiter(&mut self, limiter: u16) {
        for (_, group_id) in Vec::from_iter(self.groups_of(limiter)) {
            self.drop_group(group_id);
        }
    }

    /// The time after which no count is needed; `ZERO` if there are none.
    pub(crate) fn last_needed(&self) -> ClusterTime {
        let mut last = ClusterTime::ZERO;
        for (&(limiter, epoch), &group_id) in &self.by_epoch {
            if self
                .group(group_id)
                .is_some_and(|group| group.cell_count > 0)
            {
                last = last.max(self.needed_until(limiter, epoch));
            }
        }
        last
    }

    /// The limiters with counts that are still needed at `now`, each once.
    pub(crate) fn limiters_counting_at(&self, now: ClusterTime) -> Vec<u16> {
        let counting = self
            .by_epoch
            .iter()
            .filter(|&(&(limiter, epoch), &group_id)| {
                let is_needed = self.needed_until(limiter, epoch) > now;
                is_needed
                    && self
                        .group(group_id)
                        .is_some_and(|group| group.cell_count > 0)
            });
        let mut limiters: Vec<u16> = counting.map(|((limiter, _), _)| *limiter).collect();
        limiters.dedup();
        limiters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Tunables;
    use crate::store::Refused;

    // spec: ret-2
    #[test]
    fn retained_limiters_never_take_the_groups_of_a_configured_one() {
        let spec = |short, digest| LimiterSpec {
            short,
            digest,
            epoch_ns: 1_000_000_000,
            live_epochs: 1,
            limit: 10,
            error_budget_ppm: 0,
        };
        let mut tunables = Tunables::default();
        tunables.set_cell_budget(1_000, [1]);
        let mut cells = Cells::new(&tunables, &[spec(0, 7)]);
        let most = u16::try_from(Tunables::most_groups(1_000)).unwrap();
        for limiter in 1..=most + 1 {
            cells.push_limiter(spec(limiter.into(), LimiterSpec::UNLISTED));
            assert_eq!(cells.group_or_new(limiter, 1).is_ok(), limiter <= most);
        }
        assert!(cells.group_or_new(0, 1).is_ok());
        assert!(
            !cells.lacks_counts(0, ClusterTime::ZERO)
                && cells.lacks_counts(most, ClusterTime::ZERO)
        );
        assert_eq!(cells.group_or_new(most, 1), Err(Refused::EpochGroups));
    }
}
