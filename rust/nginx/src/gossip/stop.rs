//! Asks a worker's gossip thread to end.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::lock;

/// A shutdown signal for a worker's gossip thread.
#[derive(Debug, Default)]
pub struct Stop {
    requested: Mutex<bool>,
    changed: Condvar,
}

impl Stop {
    /// Requests shutdown.
    pub fn ask(&self) {
        *lock(&self.requested) = true;
        self.changed.notify_all();
    }

    /// Waits up to `timeout`, and returns whether shutdown was requested.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let requested = lock(&self.requested);
        let waited = self
            .changed
            .wait_timeout_while(requested, timeout, |requested| !*requested);
        let (requested, _) = waited.unwrap_or_else(PoisonError::into_inner);
        *requested
    }
}
