//! A bounded slab of fixed-size records with 32-bit ids. Id 300 is offset 44 of page 2.
//!
//! Records live in pages, so ids stay valid while the slab grows and there is no reallocation
//! spike. The lowest free id is used first, which packs records into the early pages, and an empty
//! page returns to the allocator.

use std::collections::BTreeSet;

/// Records per page: one for each bit of the occupancy mask.
const PAGE_RECORDS: u32 = u128::BITS;

/// What a pool holds. A free id holds the default.
pub(super) trait Record: Copy + Default {
    /// Whether the record looks like a free one. It must be true for the default, and may be true
    /// for a record in use.
    fn is_blank(&self) -> bool;
}

#[derive(Debug)]
struct Page<T> {
    /// A bit for each offset that is in use.
    occupied: u128,
    records: [T; PAGE_RECORDS as usize],
}

#[derive(Debug, Default)]
pub(super) struct Pool<T> {
    /// `None` for a page without records, whose memory has been returned.
    pages: Vec<Option<Box<Page<T>>>>,
    /// Pages with a free offset, allocated or not.
    open: BTreeSet<u32>,
    len: u32,
    capacity: u32,
}

impl<T: Record> Pool<T> {
    pub(super) fn set_capacity(&mut self, capacity: u32) {
        self.capacity = capacity;
    }

    /// Every id in use is below this.
    pub(super) fn id_limit(&self) -> u32 {
        u32::try_from(self.pages.len() * PAGE_RECORDS as usize).unwrap_or(u32::MAX)
    }

    pub(super) fn is_full(&self) -> bool {
        self.len >= self.capacity
    }

    /// Whether more than an eighth of the capacity is free. The store waits for that before it
    /// fetches counts that it has had to drop.
    pub(super) fn has_headroom(&self) -> bool {
        self.capacity.saturating_sub(self.len) > self.capacity / 8
    }

    /// Stores a record under the lowest free id; `None` when the pool is full.
    pub(super) fn insert(&mut self, record: T) -> Option<u32> {
        if self.is_full() {
            return None;
        }
        if self.open.is_empty() {
            self.open.insert(u32::try_from(self.pages.len()).ok()?);
            self.pages.push(None);
        }
        let number = *self.open.first()?;
        let page = self.pages[number as usize].get_or_insert_with(|| {
            Box::new(Page {
                occupied: 0,
                records: [T::default(); PAGE_RECORDS as usize],
            })
        });
        let offset = page.occupied.trailing_ones();
        // With the mask `0b1011`, offset 2 is the lowest free one, and the mask becomes `0b1111`.
        page.occupied |= 1 << offset;
        page.records[offset as usize] = record;
        if page.occupied == u128::MAX {
            self.open.remove(&number);
        }
        self.len += 1;
        Some(number * PAGE_RECORDS + offset)
    }

    /// `None` when the id is free.
    pub(super) fn remove(&mut self, id: u32) -> Option<T> {
        let number = id / PAGE_RECORDS;
        let offset = id % PAGE_RECORDS;
        let page = self.pages.get_mut(number as usize)?.as_mut()?;
        if (page.occupied >> offset) & 1 == 0 {
            return None;
        }
        let record = std::mem::take(&mut page.records[offset as usize]);
        if page.occupied == u128::MAX {
            self.open.insert(number);
        }
        page.occupied &= !(1 << offset);
        if page.occupied == 0 {
            self.pages[number as usize] = None;
        }
        self.len -= 1;
        Some(record)
    }

    /// The record under an id; the default record when the id is free.
    pub(super) fn get(&self, id: u32) -> T {
        match self.pages.get((id / PAGE_RECORDS) as usize) {
            Some(Some(page)) => page.records[(id % PAGE_RECORDS) as usize],
            _ => T::default(),
        }
    }

    /// `None` when the id is free.
    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        let page = self.pages.get_mut((id / PAGE_RECORDS) as usize)?.as_mut()?;
        let offset = id % PAGE_RECORDS;
        let record = &mut page.records[offset as usize];
        // The mask is in another cache line, and is only needed for a record that looks free.
        (!record.is_blank() || (page.occupied >> offset) & 1 == 1).then_some(record)
    }

    /// Bytes held.
    pub(super) fn bytes(&self) -> usize {
        self.pages.iter().flatten().count() * size_of::<Page<T>>()
            + self.pages.capacity() * size_of::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Record for u32 {
        fn is_blank(&self) -> bool {
            *self == 0
        }
    }

    #[test]
    fn ids_are_reused_lowest_first_and_empty_pages_are_freed() {
        let mut pool = Pool::<u32>::default();
        pool.set_capacity(300);
        (0..300).for_each(|id| assert_eq!(pool.insert(id + 1), Some(id)));
        assert_eq!(pool.insert(0), None);
        assert_eq!((pool.remove(200), pool.remove(7)), (Some(201), Some(8)));
        assert_eq!((pool.remove(7), pool.get(7)), (None, 0));
        assert_eq!(pool.get_mut(7), None);
        assert_eq!((pool.insert(0), pool.insert(1)), (Some(7), Some(200)));
        assert_eq!(pool.get_mut(7), Some(&mut 0));
        (0..300).for_each(|id| assert!(pool.remove(id).is_some()));
        assert!(pool.bytes() < size_of::<Page<u32>>());
    }
}
