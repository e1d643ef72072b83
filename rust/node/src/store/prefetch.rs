//! Brings the cells of a batch of keys into the CPU's caches, which affects only speed.
//!
//! Finding a key's counts is a chain of cache misses: its index word, its cell, then each chunk.
//! The chains of different keys are independent, so taking one step for all keys before the next
//! lets the processor overlap them. This crate has no unsafe code, so the loads are ordinary ones
//! and not prefetch instructions. `black_box` keeps the compiler from removing them.

use std::hint::black_box;

use gabion_rule::Key;

use super::{CHAIN_END, CHAIN_MASK, Cells};
use crate::limits::{PREFETCH_FROM_CELLS, PREFETCH_KEYS};

impl Cells {
    /// Loads what an epoch group holds for the first [`PREFETCH_KEYS`] of `keys`.
    pub(crate) fn prefetch(&self, group: u32, keys: &[Key]) {
        if !self.exceeds_caches() {
            return;
        }
        let Some(group) = self.group(group) else {
            return;
        };
        let keys = &keys[..keys.len().min(PREFETCH_KEYS)];
        black_box(
            keys.iter()
                .fold(0, |all, key| all ^ group.index.first_word(*key)),
        );
        let mut ids = [0; PREFETCH_KEYS];
        let mut found = 0;
        for key in keys {
            // An index word has a few bits of its key's hash, its tag. The closure makes the search
            // accept the first matching tag, so it reads no cell.
            if let Some(id) = group.index.find(*key, &|_| *key) {
                ids[found] = id;
                found += 1;
            }
        }
        self.prefetch_batch(&mut ids[..found]);
    }

    /// Loads the first [`PREFETCH_KEYS`] of these cells, with their chunks.
    pub(crate) fn prefetch_counts(&self, ids: impl Iterator<Item = u32>) {
        if self.exceeds_caches() {
            let mut batch = [0; PREFETCH_KEYS];
            let mut len = 0;
            for (to, id) in batch.iter_mut().zip(ids) {
                *to = id;
                len += 1;
            }
            self.prefetch_batch(&mut batch[..len]);
        }
    }

    /// Loads cells without their chunks.
    pub(crate) fn prefetch_cells(&self, ids: &[u32]) {
        for id in ids {
            black_box(self.first_chunk(*id));
        }
    }

    #[inline]
    fn first_chunk(&self, id: u32) -> u32 {
        let cell = self.cells.get(id);
        black_box((cell.key[0], cell.group)); // a cell may span two cache lines
        cell.chain & CHAIN_MASK
    }

    /// Whether the store is too large to stay in the CPU's caches. Otherwise the extra loads would
    /// only cost time.
    fn exceeds_caches(&self) -> bool {
        self.count >= PREFETCH_FROM_CELLS
    }

    /// Overwrites `ids` with those of the chunks to load next, until every chain has ended.
    fn prefetch_batch(&self, mut ids: &mut [u32]) {
        for id in ids.iter_mut() {
            *id = self.first_chunk(*id);
        }
        while !ids.is_empty() {
            // Moves the chains that have not ended to the front, without a branch.
            let mut left = 0;
            for index in 0..ids.len() {
                ids[left] = ids[index];
                left += usize::from(ids[index] != CHAIN_END);
            }
            ids = &mut ids[..left];
            for id in ids.iter_mut() {
                *id = self.chunks.get(*id).next;
            }
        }
    }
}
