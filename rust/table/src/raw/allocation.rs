//! Allocates the zeroed memory of a private table. On Linux it comes straight from the kernel,
//! since an allocator may clear what it returns, as Envoy's does, and so make it all resident.

use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use crate::limits::HUGE_FROM_BYTES;

pub(super) const LINE_BYTES: usize = 64;
pub(super) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Freed on drop.
#[derive(Debug)]
pub(super) struct Allocation {
    start: NonNull<u8>,
    /// Includes `align`, so that the words can start at a multiple of that.
    size: usize,
    align: usize,
}

// SAFETY: the value never dereferences its address, and any thread may free the memory.
unsafe impl Send for Allocation {}
// SAFETY: as above.
unsafe impl Sync for Allocation {}

impl Allocation {
    /// Allocates `bytes`, aligned to a cache line, or to a huge page if there are very many. `None`
    /// if `bytes` is 0 or the system refuses.
    pub(super) fn zeroed(bytes: usize) -> Option<Allocation> {
        let is_huge = bytes >= HUGE_FROM_BYTES;
        let align = if is_huge { HUGE_PAGE_BYTES } else { LINE_BYTES };
        if bytes == 0 {
            return None;
        }
        let size = bytes.checked_add(align)?;
        let start = system::allocate(size, is_huge)?;
        Some(Allocation { start, size, align })
    }

    pub(super) fn words(&self) -> NonNull<AtomicU64> {
        // The distance to the next multiple of `align`: 48 for an address of 16 and an `align` of
        // 64.
        let shift = self.start.as_ptr().addr().wrapping_neg() % self.align;
        // SAFETY: `shift` is below the `align` that was added to the size.
        unsafe { self.start.add(shift) }.cast()
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: it was allocated with this size, and the last `RawMem` in it has gone.
        unsafe { system::free(self.start, self.size) }
    }
}

#[cfg(all(target_os = "linux", not(miri)))]
mod system {
    use std::ptr::{NonNull, null_mut};

    pub(super) fn allocate(size: usize, is_huge: bool) -> Option<NonNull<u8>> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let sharing = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new anonymous mapping aliases nothing.
        let start = unsafe { libc::mmap(null_mut(), size, access, sharing, -1, 0) };
        if start == libc::MAP_FAILED {
            return None;
        }
        // Some hosts use huge pages unasked, and each key would then make 2 MiB resident.
        let advice = if is_huge {
            libc::MADV_HUGEPAGE
        } else {
            libc::MADV_NOHUGEPAGE
        };
        // SAFETY: the advice changes no content. It is only a hint, so a failure is ignored.
        unsafe { libc::madvise(start, size, advice) };
        NonNull::new(start.cast())
    }

    pub(super) unsafe fn free(start: NonNull<u8>, size: usize) {
        // SAFETY: the caller passes a whole mapping that nothing uses.
        unsafe { libc::munmap(start.as_ptr().cast(), size) };
    }
}

#[cfg(not(all(target_os = "linux", not(miri))))]
mod system {
    use std::alloc::{Layout, alloc_zeroed, dealloc};
    use std::ptr::NonNull;

    pub(super) fn allocate(size: usize, _is_huge: bool) -> Option<NonNull<u8>> {
        let layout = Layout::array::<u8>(size).ok()?;
        // SAFETY: the size is not 0.
        NonNull::new(unsafe { alloc_zeroed(layout) })
    }

    pub(super) unsafe fn free(start: NonNull<u8>, size: usize) {
        // SAFETY: the caller passes an allocation of this size, whose layout was valid.
        unsafe { dealloc(start.as_ptr(), Layout::from_size_align_unchecked(size, 1)) }
    }
}
