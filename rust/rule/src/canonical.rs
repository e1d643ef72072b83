//! Sorts a descriptor's entries into canonical order: by key, stably and without allocating.
//!
//! Matching and key hashing both use this order, so that `a=1, b=2` and `b=2, a=1` match the same
//! `match: all` rules and share a counter. The entries stay where they are, and only an array of
//! their indexes is sorted.

use crate::limits::MAX_DESCRIPTOR_ENTRIES;

/// Entries in canonical order: sorted by key, equal keys in the order given.
// spec: rule-8
pub(crate) struct Sorted<'s, 'e> {
    entries: &'s [(&'e [u8], &'e [u8])],
    order: [u8; MAX_DESCRIPTOR_ENTRIES],
}

impl<'s, 'e> Sorted<'s, 'e> {
    /// Returns `None` for more than [`MAX_DESCRIPTOR_ENTRIES`] entries.
    pub(crate) fn new(entries: &'s [(&'e [u8], &'e [u8])]) -> Option<Self> {
        if entries.len() > MAX_DESCRIPTOR_ENTRIES {
            return None;
        }
        let mut order = [0u8; MAX_DESCRIPTOR_ENTRIES];
        for (position, index) in (0u8..).zip(0..entries.len()) {
            // Insertion sort: few entries, mostly sorted already, stable, in place.
            let mut target = index;
            while target > 0 && entries[usize::from(order[target - 1])].0 > entries[index].0 {
                order[target] = order[target - 1];
                target -= 1;
            }
            order[target] = position;
        }
        Some(Sorted { entries, order })
    }

    /// The keys in canonical order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &'e [u8]> + '_ {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn at(&self, position: usize) -> (&'e [u8], &'e [u8]) {
        self.entries[usize::from(self.order[position])]
    }

    pub(crate) fn value(&self, position: usize) -> &'e [u8] {
        let (_, value) = self.at(position);
        value
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'e [u8], &'e [u8])> + '_ {
        (0..self.len()).map(|position| self.at(position))
    }
}
