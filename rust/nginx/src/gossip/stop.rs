//! Asks a worker's gossip thread to end.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// A shutdown signal for a worker's gossip thread.
#[derive(Debug, Default)]
pub struct Stop {
    requested: Mutex<bool>,
    changed: Condvar,
}

impl Stop {
    /// Requests shutdown.
    pub fn ask(&self) {
        *self
            .requested
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = true;
        self.changed.notify_all();
    }

    /// Waits up to `timeout`, and returns whether shutdown was requested.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let requested = self
            .requested
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let waited = self
            .changed
            .wait_timeout_while(requested, timeout, |requested| !*requested);
        let (requested, _) = waited.unwrap_or_else(PoisonError::into_inner);
        *requested
    }
}
