//! Counts how the waits for owners ended. The counts have a zone of their own, which reloads keep.

#![cfg_attr(not(feature = "ngx-module"), allow(dead_code))] // only requests are counted

use gabion::exact::Waited;
use gabion::table::Mem;

use super::Zone;

impl<M: Mem> Zone<M> {
    /// Attaches zeroed or previously used memory for the counts.
    pub(crate) fn set_waits(&self, waits: M) {
        self.waits.get_or_init(|| waits);
    }

    pub(crate) fn note_wait(&self, waited: Waited) {
        if let Some(waits) = self.waits.get() {
            waits.fetch_add(waited.index(), 1);
        }
    }

    /// The counts, by [`Waited::index`].
    pub(crate) fn waits(&self) -> [u64; Waited::ALL.len()] {
        std::array::from_fn(|at| self.waits.get().map_or(0, |waits| waits.load(at)))
    }
}
