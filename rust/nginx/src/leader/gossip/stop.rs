//! Asks a worker's gossip thread to end, and wakes it. The request is a flag that stays set, so it
//! is not lost if the thread is busy at that moment.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::lock;

/// A shutdown signal for a worker's gossip thread.
#[derive(Debug, Default)]
pub(crate) struct Stop {
    requested: Mutex<bool>,
    changed: Condvar,
}

impl Stop {
    /// Requests shutdown.
    pub(crate) fn ask(&self) {
        *lock(&self.requested) = true;
        self.changed.notify_all();
    }

    /// Waits up to `timeout`, and returns whether shutdown was requested.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let requested = lock(&self.requested);
        let waited = self
            .changed
            .wait_timeout_while(requested, timeout, |requested| !*requested);
        // A panic in another thread cannot leave a `bool` half written, so poisoning is ignored.
        let (requested, _) = waited.unwrap_or_else(PoisonError::into_inner);
        *requested
    }
}
