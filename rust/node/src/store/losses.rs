//! Remembers which limiters have lost counts for lack of capacity, so that the reported bound can
//! allow for them, and an export can say so.
//! spec: bnd-13, use-6

use gabion_wire::Origin;

use super::origins::OriginIdx;
use super::Cells;

impl Cells {
    pub(crate) fn note_loss(&mut self, limiter: u16, epoch: u64) {
        let (end_ns, _) = self.deadlines_ns(limiter, epoch);
        let until_ns = self.losses.entry(limiter).or_default();
        *until_ns = end_ns.max(*until_ns);
        if self.lost_epochs.len() < self.max_shelves as usize {
            self.lost_epochs.insert((limiter, epoch));
        }
    }

    pub(crate) fn take_lost_epoch(&mut self) -> Option<(u16, u64)> {
        self.lost_epochs.pop_first()
    }

    pub(super) fn note_loss_on(&mut self, shelf: u32) {
        if let Some(shelf) = self.shelf(shelf) {
            self.note_loss(shelf.limiter, shelf.epoch);
        }
    }

    /// Whether a count that was lost would still count at `cluster_ns`.
    pub(crate) fn lacks_counts(&self, limiter: u16, cluster_ns: u64) -> bool {
        self.losses
            .get(&limiter)
            .is_some_and(|until_ns| cluster_ns < *until_ns)
    }

    /// The index of an origin that has counts for `shelf`; `None`, and a loss, if none is free.
    pub(crate) fn intern_on(&mut self, shelf: u32, origin: Origin) -> Option<OriginIdx> {
        let index = self.intern(origin);
        if index.is_none() {
            self.note_loss_on(shelf);
        }
        index
    }
}
