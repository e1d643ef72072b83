//! Remembers a value for each of the latest leases or members.

use std::collections::{BTreeMap, VecDeque};

const ENTRIES_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct Memory<T> {
    values: BTreeMap<u64, T>,
    /// Oldest first.
    order: VecDeque<u64>,
}

impl<T> Default for Memory<T> {
    fn default() -> Self {
        Memory {
            values: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }
}

impl<T: Copy> Memory<T> {
    pub(super) fn get(&self, id: u64) -> Option<T> {
        self.values.get(&id).copied()
    }

    pub(super) fn insert(&mut self, id: u64, value: T) {
        if self.values.insert(id, value).is_none() {
            self.order.push_back(id);
        }
        if self.order.len() > ENTRIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.values.remove(&oldest);
        }
    }
}
