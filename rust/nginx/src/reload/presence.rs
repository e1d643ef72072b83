//! Which other workers of this instance exist, and whether any still takes new requests.
//!
//! nginx does not tell a worker about its siblings. So the master opens an anonymous file for each
//! [`Role`], on which the workers hold shared locks. Asking whether an exclusive lock would be
//! granted shows whether another process has the role. The kernel drops a worker's locks when it
//! ends, so a crash leaves nothing behind.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

use rustix::fs::{FlockOperation, MemfdFlags, fcntl_lock, memfd_create};
use rustix::process::{FlockType, fcntl_getlk};

static FILES: OnceLock<[OwnedFd; 4]> = OnceLock::new();

/// What a process can be doing.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// It has not exited.
    Running,
    /// It still takes new requests.
    Serving,
    /// It may charge a zone at any moment.
    Counting,
    /// It is the master, and wants the workers to stop counting for a moment.
    Pausing,
}

/// Makes the files, once. For the master.
pub(crate) fn open() -> io::Result<()> {
    if FILES.get().is_none() {
        let files = [
            memfd_create("gabion-running", MemfdFlags::CLOEXEC)?,
            memfd_create("gabion-serving", MemfdFlags::CLOEXEC)?,
            memfd_create("gabion-counting", MemfdFlags::CLOEXEC)?,
            memfd_create("gabion-pausing", MemfdFlags::CLOEXEC)?,
        ];
        FILES.get_or_init(|| files);
    }
    Ok(())
}

impl Role {
    fn lock(self, operation: FlockOperation) {
        if let Some(files) = FILES.get() {
            // Without its lock, a process only fails to make the others wait for it.
            let _ = fcntl_lock(&files[self as usize], operation);
        }
    }

    pub(crate) fn take(self) {
        self.lock(FlockOperation::NonBlockingLockShared);
    }

    pub(crate) fn give_up(self) {
        self.lock(FlockOperation::NonBlockingUnlock);
    }

    /// Whether another process has this role. `None` if that cannot be told.
    pub(crate) fn has_other(self) -> Option<bool> {
        let holder = fcntl_getlk(&FILES.get()?[self as usize], &FlockType::WriteLock.into());
        Some(holder.ok()?.is_some())
    }
}
