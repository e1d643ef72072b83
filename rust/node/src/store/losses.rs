//! Remembers where the store has lost counts for lack of capacity. spec: bnd-13, use-6
//!
//! The reported over-admission bound allows for a loss until the lost counts would have expired. A
//! usage export must say that its figures are incomplete, so the pump sets the loss mark of each
//! lost epoch. The marks are also kept here, outside the pools, so that they reach the state file
//! even when no cell is free.

use gabion_rule::ClusterTime;
use gabion_wire::Origin;

use super::Cells;
use super::origins::OriginIdx;

impl Cells {
    /// Records that an epoch of a limiter has lost a count.
    pub(crate) fn note_loss(&mut self, limiter: u16, epoch: u64) {
        let (end, _) = self.deadlines(limiter, epoch);
        let until = self.losses.entry(limiter).or_default();
        *until = end.max(*until);
        // This bounds the queue, in case the pump does not empty it.
        if self.lost_epochs.len() < self.max_epoch_groups as usize {
            self.lost_epochs.insert((limiter, epoch));
        }
    }

    /// The next (limiter, epoch) whose loss mark the pump has yet to set.
    pub(crate) fn take_lost_epoch(&mut self) -> Option<(u16, u64)> {
        self.lost_epochs.pop_first()
    }

    /// Keeps the loss mark of an epoch outside the pools, and forgets those that have expired.
    pub(crate) fn keep_loss_mark(&mut self, limiter: u16, epoch: u64) {
        let marks = self.loss_marks.range((limiter, 0)..=(limiter, u64::MAX));
        let expired = Vec::from_iter(
            marks
                .copied()
                .filter(|&(_, marked)| !self.is_kept(limiter, marked)),
        );
        for mark in expired {
            self.loss_marks.remove(&mark);
        }
        self.loss_marks.insert((limiter, epoch));
    }

    /// Keeps a loss mark from the state file, and queues its epoch for the pump.
    pub(crate) fn restore_loss_mark(&mut self, limiter: u16, epoch: u64) {
        self.keep_loss_mark(limiter, epoch);
        self.lost_epochs.insert((limiter, epoch));
    }

    /// The limiter and epoch of each mark that the state file must have.
    pub(crate) fn loss_marks(&self) -> impl Iterator<Item = (u16, u64)> + '_ {
        let marks = self.loss_marks.iter().copied();
        marks.filter(|&(limiter, epoch)| self.is_kept(limiter, epoch))
    }

    /// Whether the epoch of a loss mark has yet to be dropped.
    fn is_kept(&self, limiter: u16, epoch: u64) -> bool {
        let (_, drop_at) = self.deadlines(limiter, epoch);
        // `expired_at` is the time up to which the store has dropped old epochs.
        self.expired_at < drop_at
    }

    /// Like `note_loss`, for the limiter and epoch of an epoch group.
    pub(super) fn note_loss_on(&mut self, group: u32) {
        if let Some(group) = self.group(group) {
            self.note_loss(group.limiter, group.epoch);
        }
    }

    /// Whether a count that was lost would still count at `now`.
    pub(crate) fn lacks_counts(&self, limiter: u16, now: ClusterTime) -> bool {
        self.losses.get(&limiter).is_some_and(|until| now < *until)
    }

    /// The store's 16-bit index for an origin that has counts for `group`; `None`, and a loss, if
    /// none is free.
    pub(crate) fn intern_on(&mut self, group: u32, origin: Origin) -> Option<OriginIdx> {
        let index = self.intern(origin);
        if index.is_none() {
            self.note_loss_on(group);
        }
        index
    }
}
