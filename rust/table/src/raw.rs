//! Implements [`Mem`] over a private allocation, or memory that several processes map.
//!
//! This module and its children hold all of the crate's unsafe code. Only the nginx and Envoy
//! modules may have any other, so the few unsafe calls that other crates need (`heap`, `mapped`)
//! are here too.

mod allocation;
pub mod heap;
pub(crate) mod mapped;
#[cfg(all(target_arch = "x86_64", not(miri)))]
mod tags;

use self::allocation::Allocation;
use crate::TableError;
use crate::mem::Mem;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};

/// Atomic words in private or shared memory. A clone refers to the same memory, and private memory
/// is freed with the last clone.
#[derive(Clone, Debug)]
pub struct RawMem {
    words: NonNull<AtomicU64>,
    len: usize,
    /// The allocation to free; `None` when the memory is borrowed.
    // Only the search of tags on x86-64 reads it.
    #[cfg_attr(any(not(target_arch = "x86_64"), miri), allow(dead_code))]
    owned: Option<Arc<Allocation>>,
}

// SAFETY: `words` points to `len` atomics that outlive the value (they are owned, or the caller of
// `from_raw` vouches for them) and are only reached as shared atomics, which any thread may use.
unsafe impl Send for RawMem {}
// SAFETY: as above; no method takes `&mut`.
unsafe impl Sync for RawMem {}

impl RawMem {
    /// Allocates `bytes` of zeroed private memory, rounded down to whole words and 64-byte aligned.
    /// Untouched pages cost nothing. From `HUGE_FROM_BYTES` on it requests 2 MiB pages, without
    /// which TLB misses dominate a cold decision.
    ///
    /// # Errors
    /// [`TableError::NoMemory`]; nothing was changed.
    pub fn private(bytes: usize) -> Result<RawMem, TableError> {
        let len = bytes / 8;
        let allocation = Allocation::zeroed(len * 8).ok_or(TableError::NoMemory { bytes })?;
        Ok(RawMem {
            words: allocation.words(),
            len,
            owned: Some(Arc::new(allocation)),
        })
    }

    /// Borrows existing memory, such as a zone shared by processes.
    ///
    /// # Safety
    /// `start` is 8-byte aligned (64 for speed) and valid for reads and writes of `words` 64-bit
    /// words for as long as the value or anything made from it lives; while it lives the memory is
    /// accessed, by whatever thread or process, only as 64-bit atomics.
    pub unsafe fn from_raw(start: NonNull<u64>, words: usize) -> RawMem {
        RawMem {
            words: start.cast(),
            len: words,
            owned: None,
        }
    }

    #[inline(always)]
    pub(crate) fn words(&self) -> &[AtomicU64] {
        // SAFETY: `words` points to `len` initialised, aligned atomics that live at least as long
        // as `self` (see `Send`); all-zero and all other bit patterns are valid.
        unsafe { std::slice::from_raw_parts(self.words.as_ptr(), self.len) }
    }
}

impl Mem for RawMem {
    #[inline(always)]
    fn load(&self, i: usize) -> u64 {
        // Acquire: pairs with the release half of every `cas` that wrote the word.
        self.words()[i].load(Ordering::Acquire)
    }
    #[inline(always)]
    fn each_word(&self, i: usize, count: usize, mut visit: impl FnMut(u64)) {
        for word in &self.words()[i..][..count] {
            // Acquire: as `load`, with one bounds check.
            visit(word.load(Ordering::Acquire));
        }
    }
    #[inline(always)]
    fn match8(&self, i: usize, value: u64) -> u32 {
        // Acquire: as `load`, with one bounds check.
        let words = self.words()[i..][..8].iter().rev();
        words.fold(0, |bits, word| {
            bits * 2 + u32::from(word.load(Ordering::Acquire) == value)
        })
    }
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    #[inline(always)]
    fn first_tag(&self, i: usize, words: usize, fp_twice: u64) -> Option<usize> {
        // A private table packs its first keys into a few *front* sets, where comparing all 16 tags
        // (fingerprints) at once pays. A shared table has no front, so most of its keys are in the
        // first word of their set. Memory that this value owns is that of a private table.
        if self.owned.is_none() {
            return crate::mem::first_tag_by_word(self, i, words, fp_twice);
        }
        crate::mem::Ways(self.tag_matches(i, words, fp_twice)).next()
    }
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    #[inline(always)]
    fn tag_matches(&self, i: usize, _words: usize, fp_twice: u64) -> u32 {
        match self.words()[i..].first_chunk() {
            Some(line) => tags::matches(line, fp_twice),
            None => 0,
        }
    }
    #[inline(always)]
    fn load_seq(&self, i: usize) -> u64 {
        // SeqCst: in one order with `cas` and `swap`, for writing one word and then reading
        // another.
        self.words()[i].load(Ordering::SeqCst)
    }
    #[inline(always)]
    fn cas(&self, i: usize, old: u64, new: u64) -> Result<u64, u64> {
        // SeqCst: its release half pairs with `load`; the order is shared with `load_seq`, `swap`.
        self.words()[i].compare_exchange(old, new, Ordering::SeqCst, Ordering::Acquire)
    }
    #[inline(always)]
    fn fetch_or(&self, i: usize, bits: u64) -> u64 {
        // SeqCst: one order with `swap` and `load_seq` of the dirty words, the bitmap in which
        // workers flag changed rows for the gossip thread.
        self.words()[i].fetch_or(bits, Ordering::SeqCst)
    }
    #[inline(always)]
    fn swap(&self, i: usize, v: u64) -> u64 {
        // SeqCst: one order with `cas` of a row's head (its count) and `load_seq` of a dirty word.
        self.words()[i].swap(v, Ordering::SeqCst)
    }
    #[inline(always)]
    fn fetch_add(&self, i: usize, v: u64) -> u64 {
        // Relaxed: no other read depends on these counts.
        self.words()[i].fetch_add(v, Ordering::Relaxed)
    }
    #[inline(always)]
    fn fence(&self) {
        // SeqCst: pairs with the fences of other workers that take a row for the same key. Each
        // writes its row, fences and looks for a rival, so at least one sees the other.
        fence(Ordering::SeqCst);
    }
    #[inline(always)]
    fn prefetch(&self, i: usize) {
        #[cfg(target_arch = "x86_64")]
        {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            let at = self.words.as_ptr().wrapping_add(i);
            // SAFETY: a prefetch never faults, whatever the address.
            unsafe { _mm_prefetch::<_MM_HINT_T0>(at.cast()) }
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = i;
    }
    #[inline(always)]
    fn len(&self) -> usize {
        self.len
    }
    #[inline(always)]
    fn load3(&self, i: usize) -> [u64; 3] {
        // One bounds check; the order of the loads is the trait's.
        let words = &self.words()[i..i + 3];
        let last = words[2].load(Ordering::Acquire);
        [
            words[0].load(Ordering::Acquire),
            words[1].load(Ordering::Acquire),
            last,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::allocation::{HUGE_PAGE_BYTES, LINE_BYTES};
    use super::*;
    use crate::limits::HUGE_FROM_BYTES;

    #[test]
    fn private_memory_is_zero_aligned_and_shared() {
        let large = RawMem::private(HUGE_FROM_BYTES).unwrap();
        assert_eq!(large.words.as_ptr() as usize % HUGE_PAGE_BYTES, 0);
        assert_eq!(large.swap(large.len() - 1, 3), 0);
        let mem = RawMem::private(4096 + 7).unwrap();
        assert_eq!(mem.len(), 512);
        assert_eq!(mem.words.as_ptr() as usize % LINE_BYTES, 0);
        assert_eq!((0..512).map(|i| mem.load(i)).sum::<u64>(), 0);
        assert_eq!(mem.cas(511, 0, 7), Ok(0));
        assert_eq!(mem.cas(511, 0, 8), Err(7));
        assert_eq!(
            (
                mem.fetch_or(511, 8),
                mem.swap(511, 1),
                mem.fetch_add(511, 2)
            ),
            (7, 15, 1)
        );
        assert_eq!((mem.load_seq(511), mem.load3(509)[2]), (3, 3));
        mem.prefetch(usize::MAX);
    }

    #[test]
    fn a_clone_is_the_same_memory_and_keeps_it() {
        let mem = RawMem::private(4096).unwrap();
        let clone = mem.clone();
        assert_eq!(mem.swap(9, 5), 0);
        drop(mem);
        assert_eq!(clone.load(9), 5);
    }

    #[test]
    fn untouched_pages_cost_nothing() {
        let resident_kib = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let line = status.lines().find(|l| l.starts_with("VmRSS:")).unwrap();
            line.split_whitespace()
                .nth(1)
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        let before = resident_kib();
        let mem = RawMem::private(1 << 30).unwrap();
        assert_eq!(mem.load(mem.len() / 2), 0);
        let grown = resident_kib().saturating_sub(before);
        assert!(grown < 200 << 10, "{grown} KiB for one word of a GiB");
    }

    #[test]
    fn foreign_memory_is_not_freed() {
        let mut words = vec![5u64; 8];
        let start = NonNull::new(words.as_mut_ptr()).unwrap();
        // SAFETY: the vector outlives the value and is not touched meanwhile.
        let mem = unsafe { RawMem::from_raw(start, 8) };
        assert_eq!(mem.swap(3, 9), 5);
        drop(mem);
        assert_eq!(words[3], 9);
    }

    #[test]
    fn no_memory_is_an_error() {
        assert!(RawMem::private(7).is_err());
        assert!(RawMem::private(usize::MAX).is_err());
    }
}
