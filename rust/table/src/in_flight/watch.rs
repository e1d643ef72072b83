//! Lets the driver sleep until a key's slots change. spec: que-6

use super::{HEAD, NEAR, REMOTE, SlotTable, WATCHED, WEIGHT};
use crate::mem::Mem;

impl<M: Mem> SlotTable<M> {
    /// Makes changes of this member's slots for an id urgent. [`SlotTable::urgent_ids`] has the id
    /// after the next one, even if peers are not sent it.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn watch(&self, id: u64) {
        self.each_row(id, |found| {
            let mut next = Some(found);
            while let Some((at, head)) = next {
                let is_held = head & REMOTE == 0 && head & WEIGHT > 0;
                if !is_held || self.mem.cas(at + HEAD, head, head | NEAR | WATCHED).is_ok() {
                    return;
                }
                next = self.row_of(id, at);
            }
        });
        if let Some(overflow) = &self.overflow {
            overflow.watch(id);
        }
    }
}

impl<M: Mem> SlotTable<M> {
    /// Ends the watch of a row, and returns whether it had one.
    pub(super) fn unwatch(&self, at: usize, mut head: u64) -> bool {
        while head & WATCHED != 0 {
            match self.mem.cas(at + HEAD, head, head & !WATCHED) {
                Ok(_) => return true,
                Err(newer) => head = newer,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawMem;
    use crate::in_flight::{Slots as _, Want};

    #[test]
    fn a_watched_slot_reports_its_release_once_even_if_peers_never_knew_it() {
        for is_shared in [false, true] {
            let table = SlotTable::open(RawMem::private(64 << 10).unwrap()).unwrap();
            let want = Want {
                id: 7,
                name: 1,
                weight: 1,
                room: 100,
                is_enforced: true,
                is_shared,
            };
            table.release(table.take(&want).unwrap().0);
            assert!(table.urgent_ids().is_empty());
            let (slot, _) = table.take(&want).unwrap();
            table.watch(7);
            assert!(table.urgent_ids().is_empty());
            table.release(slot);
            assert_eq!(table.urgent_ids(), [7]);
            assert!(table.urgent_ids().is_empty());
            assert!(table.totals().is_empty(), "its row is free again");
        }
    }
}
