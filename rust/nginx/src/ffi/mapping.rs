//! Anonymous shared memory that the master maps once, and that all its workers inherit.
//!
//! Unlike nginx's zones, this memory belongs to no configuration, so it survives every reload. It
//! also has no slab allocator, which would touch pages that may never be needed.

use std::io;
use std::ptr::{self, NonNull};

use gabion_driver::Bell;
use gabion_pipeline::idle::Traffic;
use gabion_table::RawMem;

use crate::leader::gossip::BELL;

/// Maps zeroed memory that starts at a page and is never unmapped.
fn map(bytes: usize) -> io::Result<NonNull<u64>> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
    // SAFETY: a new anonymous mapping, at an address that the system chooses, aliases nothing.
    let start = unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) };
    match NonNull::new(start.cast()) {
        Some(words) if start != libc::MAP_FAILED => Ok(words),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Maps `bytes` of zeroed atomic words.
pub(super) fn words(bytes: usize) -> io::Result<RawMem> {
    let start = map(bytes)?;
    // SAFETY: the mapping is aligned, has this length, is never unmapped, and has no other user.
    Ok(unsafe { RawMem::from_raw(start, bytes / 8) })
}

/// Creates the [`BELL`], through which a request in any worker wakes the leader's sleeping gossip
/// thread. Later calls do nothing. spec: pmp-18
pub(super) fn open_bell() -> io::Result<()> {
    if BELL.get().is_some() {
        return Ok(());
    }
    let page = map(size_of::<Traffic>())?;
    // SAFETY: the page is never unmapped, and is zeroed, which is a valid `Traffic` of atomics.
    let bell = Bell::new(unsafe { page.cast::<Traffic>().as_ref() })?;
    BELL.get_or_init(|| bell);
    Ok(())
}
