//! The calls that make glibc's allocator return freed memory. Elsewhere they do nothing.

/// Keeps large blocks out of the heap, so that each returns to the system when it is freed. By
/// default, glibc raises both thresholds to the size of the largest block so far, and [`trim`] does
/// not shorten the heap of a thread.
pub fn fix_thresholds() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    for threshold in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the call takes two numbers, and affects only later allocations.
        unsafe { libc::mallopt(threshold, 512 << 10) };
    }
}

/// Returns the heap's free pages to the system.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    // SAFETY: the call takes a number, and touches only memory that is free.
    let _ = unsafe { libc::malloc_trim(0) };
}
