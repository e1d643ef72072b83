//! Lets a slot table grow by *parts* in other memory, which are used when the earlier parts are
//! full. An nginx reload cannot replace the table, because the old workers still hold slots in it.
//!
//! A slot must be released in the part that it was taken in. Slots of one key are only a sum in
//! each part, and an old worker knows only the earlier parts. If a new worker took its weight from
//! those, the old worker would find none left to release.

use super::{InUse, Refusal, Slot, SlotTable, Slots as _, Want};
use crate::mem::Mem;

impl<M: Mem> SlotTable<M> {
    /// Adds a last part.
    pub fn append(&mut self, part: Self) {
        match &mut self.overflow {
            Some(next) => next.append(part),
            None => self.overflow = Some(Box::new(part)),
        }
    }

    /// As [`super::Slots::take`], in the part at this position, where 0 is this table. The limit is
    /// checked against the weight in all parts.
    ///
    /// # Errors
    /// Nothing was taken.
    #[inline]
    pub fn take_in(&self, part: usize, want: &Want) -> Result<(Slot, InUse), Refusal> {
        self.take_from(self.parts().nth(part).ok_or(Refusal::Full)?, want)
    }

    /// Releases a slot that was taken in the part at this position.
    #[inline]
    pub fn release_in(&self, part: usize, slot: Slot) {
        if let Some(part) = self.parts().nth(part) {
            part.release(slot);
        }
    }

    /// This table, and those that were appended.
    #[inline]
    pub(super) fn parts(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |part| part.overflow.as_deref())
    }

    /// The weight of an id in all parts.
    #[cold]
    #[inline(never)]
    pub(super) fn read_parts(&self, id: u64) -> InUse {
        let mut sum = InUse::default();
        for part in self.parts() {
            // The second argument selects only the row that is returned, which is not needed here.
            let (in_use, _) = part.find(id, 0);
            sum.own += in_use.own;
            sum.remote += in_use.remote;
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawMem;

    fn two_parts() -> SlotTable {
        let part = || SlotTable::open(RawMem::private(64 << 10).unwrap()).unwrap();
        let mut table = part();
        table.append(part());
        table.set_members(2);
        table
    }

    fn want(id: u64) -> Want {
        Want {
            id,
            name: 1,
            weight: 1,
            room: 2,
            is_enforced: true,
            is_shared: true,
        }
    }

    #[test]
    fn the_limit_and_the_gauge_cover_all_parts() {
        let table = two_parts();
        let [first, second] = [0, 1].map(|part| table.take_in(part, &want(7)).unwrap().0);
        let full = Err(Refusal::NoRoom(InUse { own: 2, remote: 0 }));
        assert_eq!([0, 1].map(|part| table.take_in(part, &want(7))), [full; 2]);
        assert_eq!(table.totals()[&1], 2);
        assert_eq!(table.publish(7), Some(2));

        table.release_in(0, first);
        assert_eq!(table.publish(7), Some(1));
        assert_eq!(table.published_ids(), [7]);
        table.urgent_ids();
        table.release_in(1, second);
        assert_eq!(table.urgent_ids(), [7]);
        assert_eq!(table.publish(7), Some(0));
        assert!(!table.is_published(7));
    }

    #[test]
    fn a_weight_of_peers_counts_once_when_it_moves_between_parts() {
        let table = two_parts();
        let mut slots = Vec::new();
        while let Ok((slot, _)) = table.take_in(0, &want(slots.len() as u64 * 128)) {
            slots.push(slot);
        }
        let id = slots.len() as u64 * 128;
        assert!(table.set_remote(id, 5));
        assert_eq!((table.read(id).remote, table.remote_ids()), (5, vec![id]));
        for slot in slots {
            table.release_in(0, slot);
        }
        assert!(table.set_remote(id, 3));
        assert_eq!(table.read(id).remote, 3);
    }
}
