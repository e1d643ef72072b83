//! Splits one origin's counts on a shelf (one limiter and epoch) into key partitions, so that
//! repair can find and send only the partitions that differ. An origin of `None` is this member.

use gabion_wire::{partition_of, row_digest};

use super::origins::OriginIdx;
use super::{Backoff, Cells, OriginSum};

impl Cells {
    pub(crate) fn held_sum(&mut self, shelf: u32, origin: OriginIdx) -> Option<&mut OriginSum> {
        self.shelf_mut(shelf)?.origin_mut(origin)
    }

    pub(crate) fn own_backoff(&mut self, shelf: u32) -> Option<&mut Backoff> {
        Some(&mut self.shelf_mut(shelf)?.own_backoff)
    }

    /// Sums of the partitions `first..first + n` of a split into 2^`bits`. spec: rep-7
    pub(crate) fn partition_sums(
        &self,
        shelf: u32,
        origin: Option<OriginIdx>,
        bits: u8,
        first: u32,
        n: usize,
    ) -> Vec<u64> {
        let mut sums = vec![0u64; n];
        let Some(s) = self.shelf(shelf) else {
            return sums;
        };
        s.index.visit(bits, first as usize, n, &mut |id| {
            let key = self.cells.get(id).key();
            let at = partition_of(key, bits)
                .checked_sub(first)
                .map(|i| i as usize);
            let count = self.announced(id, origin);
            if count == 0 {
                return;
            }
            if let Some(sum) = at.and_then(|i| sums.get_mut(i)) {
                *sum = sum.wrapping_add(row_digest(key, count));
            }
        });
        sums
    }

    /// Ids in one partition that hold a count of `origin`.
    pub(crate) fn partition_ids(
        &self,
        shelf: u32,
        origin: Option<OriginIdx>,
        bits: u8,
        partition: u32,
    ) -> Vec<u32> {
        let mut ids = Vec::new();
        let Some(s) = self.shelf(shelf) else {
            return ids;
        };
        s.index.visit(bits, partition as usize, 1, &mut |id| {
            let key = self.cells.get(id).key();
            if partition_of(key, bits) == partition && self.announced(id, origin) > 0 {
                ids.push(id);
            }
        });
        ids
    }
}
