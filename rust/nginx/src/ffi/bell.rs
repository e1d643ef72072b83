//! Gives the master the memory through which workers wake a resting gossip thread. spec: pmp-18

use std::{io, ptr};

use gabion::driver::internal::Bell;
use gabion::pipeline::idle::Idle;

use crate::gossip::BELL;

/// Makes the bell, once. All workers inherit it, whichever zones they have.
pub(super) fn open() -> io::Result<()> {
    if BELL.get().is_some() {
        return Ok(());
    }
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let sharing = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
    // SAFETY: a new anonymous mapping aliases nothing.
    let page = unsafe { libc::mmap(ptr::null_mut(), size_of::<Idle>(), access, sharing, -1, 0) };
    if page == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the page is never unmapped, and is zeroed, which is a valid `Idle` of atomics.
    let bell = Bell::new(unsafe { &*page.cast::<Idle>() })?;
    BELL.get_or_init(|| bell);
    Ok(())
}
