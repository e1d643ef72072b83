//! Holds a new filter's requests until its member has the filter's rules and its peers' counts.
//!
//! A member does not take a new filter's rules at once, because the filter's listener may still be
//! warming while the old listener serves. The first request shows that the new listener serves.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::reconciler;

/// After this time the requests are decided with what the member has.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A gate never closes again, and an open gate costs a request one atomic load.
#[derive(Default)]
pub(crate) struct Gate {
    is_open: AtomicBool,
    /// Whether a request has come, so that the filter's listener is no longer warming.
    is_active: AtomicBool,
    opened: Notify,
}

impl Gate {
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Marks the gate as if a request had come, for a filter that should take effect without one.
    pub(super) fn activate(&self) {
        self.is_active.store(true, Ordering::Release);
    }

    pub(super) fn open(&self) {
        self.is_open.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Waits until the gate is open. After `WAIT_MAX` it opens the gate itself, so that a slow
    /// reload cannot block requests for longer.
    pub(crate) async fn pass(&self) {
        let opened = self.opened.notified(); // before the check, so that no opening is missed
        if !self.is_active.swap(true, Ordering::AcqRel) {
            reconciler::wake();
        }
        if self.is_open() {
            return;
        }
        if tokio::time::timeout(WAIT_MAX, opened).await.is_err() {
            self.open();
        }
    }
}
