//! Drops epoch groups whose epoch is over, and frees their records in bounded batches, so that the
//! end of a large epoch does not stall gossip. spec: time-5
//!
//! An epoch has two deadlines: when it stops counting, and when it is dropped. The time between
//! them is its *grace period*:
//!
//! - A sliding window's epoch stays for one more epoch, or at most a day.
//! - A fixed window's epoch, called a *period*, stays until the next period ends. It is replicated
//!   meanwhile, because usage exports read it.
//! - A token bucket's interval has no grace period.

use gabion_admit::period::{DAY_NS, Periods};
use gabion_rule::ClusterTime;

use super::Cells;
use crate::interval::Interval;
use crate::limits::{GRACE_EPOCHS, GRACE_MAX_NS};

impl Cells {
    /// When an epoch stops counting, and when its grace period ends. An epoch counts for
    /// `live_epochs` epoch lengths from its start, and an interval for `Interval::LIVE` interval
    /// widths.
    pub(crate) fn deadlines(&self, limiter: u16, epoch: u64) -> (ClusterTime, ClusterTime) {
        if let Some(interval) = Interval::of(epoch) {
            return (
                interval.after(Interval::LIVE),
                interval.after(Interval::LIVE),
            );
        }
        let spec = &self.limiters[usize::from(limiter)];
        let end_epoch = epoch.saturating_add(u64::from(spec.live_epochs));
        let end = ClusterTime::from_nanos(end_epoch.saturating_mul(spec.epoch_ns));
        if let Some(periods) = self.periods_of(limiter) {
            return (end, periods.kept_until(epoch).max(end));
        }
        let drop_epoch = end_epoch.saturating_add(GRACE_EPOCHS);
        let drop_at = ClusterTime::from_nanos(drop_epoch.saturating_mul(spec.epoch_ns));
        (end, drop_at.min(end.saturating_add(GRACE_MAX_NS)))
    }

    /// The periods of a fixed window; `None` for any other kind of limiter.
    pub(crate) fn periods_of(&self, limiter: u16) -> Option<Periods> {
        let spec = self.limiters.get(usize::from(limiter))?;
        Periods::of_epochs(spec.epoch_ns, spec.live_epochs)
    }

    /// Until when a decision or an export can need an epoch. Only a period is needed during its
    /// grace period, and not if it was given up for lack of space. spec: use-1
    pub(crate) fn needed_until(&self, limiter: u16, epoch: u64) -> ClusterTime {
        let (end, drop_at) = self.deadlines(limiter, epoch);
        let is_given_up = self.given_up.get(&limiter) == Some(&epoch);
        if self.periods_of(limiter).is_some() && !is_given_up {
            drop_at
        } else {
            end
        }
    }

    /// Drops the epoch groups whose grace period is over at `now`. Epoch groups are queued
    /// by deadline, so the cost depends on how many expire, not on the number of rules.
    pub(crate) fn expire(&mut self, now: ClusterTime) {
        self.expired_at = now;
        while let Some(&(end, group_id)) = self.live.first()
            && end <= now
        {
            self.live.pop_first();
            if let Some(group) = self.group(group_id) {
                let (_, drop_at) = self.deadlines(group.limiter, group.epoch);
                self.ended.insert((drop_at, group_id));
            }
        }
        while let Some(&(drop_at, group_id)) = self.ended.first()
            && drop_at <= now
        {
            self.drop_group(group_id);
        }
    }

    /// After a clock step: drops the epoch groups whose epoch is too far ahead, and returns how
    /// many cells they held. The others count as live until the next [`Cells::expire`].
    pub(crate) fn drop_future(&mut self, is_future: impl Fn(u16, u64) -> bool) -> u64 {
        let before = self.count;
        self.ended.clear();
        for ((limiter, epoch), group_id) in self.by_epoch.clone() {
            let (end, _) = self.deadlines(limiter, epoch);
            self.live.insert((end, group_id));
            if is_future(limiter, epoch) {
                self.drop_group(group_id);
            }
        }
        u64::from(before - self.count)
    }

    /// Drops one epoch group in its grace period, to make space for an epoch of `limiter`. False
    /// when there is none. `is_donor` tells whether the space has to come from that rule itself.
    pub(super) fn drop_ended_group(&mut self, limiter: u16, epoch: u64, is_donor: bool) -> bool {
        let mut ended = self.ended.iter();
        let found = ended.find_map(|&(_, group_id)| {
            let group = self.group(group_id)?;
            // The epoch group that needs the space must stay.
            let is_claimant = (group.limiter, group.epoch) == (limiter, epoch);
            let is_own_cost = is_donor && group.limiter == limiter;
            let may_go = !is_claimant && !self.keeps_previous(group.limiter, is_own_cost);
            may_go.then_some((group_id, group))
        });
        let Some((group_id, group)) = found else {
            return false;
        };
        // Exports would have read this period, so dropping it is a loss.
        if group.cell_count > 0 && self.periods_of(group.limiter).is_some() {
            self.give_up(group.limiter, group.epoch);
        }
        self.drop_group(group_id);
        true
    }

    /// Whether an epoch is a fixed window's ended period that may displace nothing else, because
    /// its rule has the lowest priority.
    pub(super) fn is_expendable(&self, limiter: u16, epoch: u64) -> bool {
        let (end, _) = self.deadlines(limiter, epoch);
        end <= self.expired_at
            && self.periods_of(limiter).is_some()
            && !self.cell_usage.priority(limiter).is_quota()
    }

    /// Records that an ended period has lost counts, and stops its repair from peers, which would
    /// only fill the store again.
    pub(super) fn give_up(&mut self, limiter: u16, epoch: u64) {
        self.note_loss(limiter, epoch);
        self.given_up.insert(limiter, epoch);
    }

    /// Whether the ended period of the rule `owner` must be kept for usage exports, because the
    /// rule holds quotas. A period shorter than a day is dropped all the same if the rule must make
    /// space at its own cost. spec: use-4
    fn keeps_previous(&self, owner: u16, is_own_cost: bool) -> bool {
        let is_long = self.limiters[usize::from(owner)].epoch_ns >= DAY_NS;
        self.periods_of(owner).is_some()
            && self.cell_usage.priority(owner).is_quota()
            && (is_long || !is_own_cost)
    }

    /// Removes an epoch group at once, and leaves its cells for [`Cells::reclaim`] to free.
    pub(super) fn drop_group(&mut self, group_id: u32) {
        let Some(group) = self.groups[group_id as usize].take() else {
            return;
        };
        let (end, drop_at) = self.deadlines(group.limiter, group.epoch);
        self.live.remove(&(end, group_id));
        self.ended.remove(&(drop_at, group_id));
        self.by_epoch.remove(&(group.limiter, group.epoch));
        for sum in &group.origins {
            self.origins.release(sum.origin);
            self.counts -= u64::from(sum.rows);
        }
        self.counts -= u64::from(group.own_rows);
        self.sums_left += group.origins.len() as u64;
        self.count -= group.cell_count;
        self.cell_usage.subtract(group.limiter, group.cell_count);
        self.chunk_usage.subtract(group.limiter, group.chunk_count);
        self.dropped
            .push_back((group_id, group.index.into_dropped_pages()));
    }

    /// Frees about `cells` cells of dropped epoch groups; true when more are left.
    pub(crate) fn reclaim(&mut self, mut cells: usize) -> bool {
        while cells > 0 {
            let Some((group_id, pages)) = self.dropped.front_mut() else {
                break;
            };
            // Each step costs at least 1, so that empty pages bound the work too.
            cells -= 1;
            let Some(ids) = pages.pop_page() else {
                // No cell refers to the epoch group's id any more, so the id can be reused.
                self.free_groups.push(*group_id);
                self.dropped.pop_front();
                continue;
            };
            for id in ids {
                super::free_cell(&mut self.cells, &mut self.chunks, id);
                cells = cells.saturating_sub(1);
            }
        }
        !self.dropped.is_empty()
    }
}
