//! Carries counts over a reload of nginx when there is no state file, or it cannot be saved.
//!
//! The counts of departed members exist only in nodes, and in nginx a reload replaces the node. A
//! reload of all members at once would therefore lose them. So on Linux, the old node is written in
//! the state file's format to an anonymous file in memory, which the master process holds. The next
//! node merges and empties that file. A leader that is killed leaves nothing, and its successor
//! catches up from its peers.
// defines: state-10

use std::fs::File;
use std::io::{self, ErrorKind::Interrupted, Seek as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use rustix::fs::{FlockOperation, fcntl_lock};

use super::access::Access;
use super::format::{Header, Rejection};
use super::transfer::{self, pause_after};

/// Empty except during a reload. Child processes share it with their parent.
#[derive(Clone)]
pub(super) struct Handoff(Arc<Mutex<File>>);

impl Handoff {
    #[cfg(target_os = "linux")]
    pub(super) fn new() -> io::Result<Self> {
        let file = rustix::fs::memfd_create("gabion-handoff", rustix::fs::MemfdFlags::CLOEXEC)?;
        Ok(Self(Arc::new(Mutex::new(file.into()))))
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn new() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Merges what earlier leaders have left into `node`, until the gossip loop ends. Then writes
    /// the node's counts for the next leader.
    ///
    /// This runs on the state thread, and `Access::call` runs a closure on the node in the gossip
    /// loop. While the node is marked as restoring, it compacts no counts of departed members.
    pub(super) fn serve(&self, header: &Header, node: &mut Access) {
        self.take_over(header, node);
        let _ = node.call(|node, _| node.set_restoring(false));
        let started = Instant::now();
        while !node.ends_within(pause_after(started.elapsed())) {
            self.take_over(header, node);
        }
        self.leave(header, node);
    }

    /// Merges what earlier leaders have left into `node`.
    pub(super) fn take_over(&self, header: &Header, node: &mut Access) {
        let _ = self.locked(|file| take(file, header, node));
    }

    /// Writes the node's counts for the next leader.
    pub(super) fn leave(&self, header: &Header, node: &mut Access) {
        let left = self.locked(|mut file| {
            // Merge first, or the write would replace what another leader has left.
            take(file, header, node)?;
            file.rewind()?;
            transfer::write(file, header, 0, node)
        });
        // `Interrupted` means that the loop has panicked, so there is no node to write.
        if let Some(error) = left.err().filter(|error| error.kind() != Interrupted) {
            tracing::warn!(
                event = "reload_handoff_failed",
                "gossip: counts cannot be carried over the reload: {error}"
            );
        }
    }

    /// Runs `body` under a lock on the file. Forked workers share one open file, so `flock` would
    /// not exclude them from each other, but a POSIX lock does.
    fn locked(&self, body: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let file = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        fcntl_lock(&*file, FlockOperation::LockExclusive)?;
        let result = body(&file);
        fcntl_lock(&*file, FlockOperation::Unlock)?;
        result
    }
}

/// Merges the file into the node, and empties it. Content that a killed writer left incomplete, or
/// that was written under another counter secret, is discarded.
fn take(mut file: &File, header: &Header, node: &mut Access) -> io::Result<()> {
    if file.metadata()?.len() > 0 {
        file.rewind()?;
        node.call(|node, _| node.set_restoring(true))?;
        // `false` says that this is a reload and not a start.
        let read = transfer::read(file, header, false, node);
        node.call(|node, _| node.set_restoring(false))?;
        // The content may be good, so it is kept for another attempt.
        if let Err(Rejection::Unreadable(error)) = read {
            return Err(error);
        }
        file.set_len(0)?;
    }
    Ok(())
}
