//! Passes the status of the driver to other threads, such as the admin API's.
//!
//! Building a snapshot is most of an idle driver's work, and few snapshots are read. So the driver
//! publishes them rarely, unless a reader asks.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::monotonic_ns;
use crate::stats::DriverSnapshot;

pub(crate) struct Snapshots {
    latest: Mutex<Latest>,
    published: Condvar,
    /// Lets the driver see in each turn, without the lock, whether a reader waits.
    is_wanted: AtomicBool,
}

struct Latest {
    snapshot: Arc<DriverSnapshot>,
    /// The monotonic time from which a reader asks for a new snapshot.
    fresh_until_ns: u64,
    /// When the first reader asked for the next snapshot.
    asked_ns: Option<u64>,
}

impl Snapshots {
    pub(crate) fn new(first: DriverSnapshot) -> Self {
        let latest = Latest {
            snapshot: Arc::new(first),
            // A driver that starts publishes without being asked.
            fresh_until_ns: u64::MAX,
            asked_ns: None,
        };
        Snapshots {
            latest: Mutex::new(latest),
            published: Condvar::new(),
            is_wanted: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest snapshot, whatever its age.
    pub(crate) fn latest(&self) -> Arc<DriverSnapshot> {
        Arc::clone(&self.lock().snapshot)
    }

    /// Returns a fresh snapshot, and calls `wake` to get one if the latest is old. If the driver
    /// does not publish in time, returns the old snapshot.
    ///
    /// `patience_ns` counts from the first unanswered request, so that a stalled driver does not
    /// delay every later reader by that time again.
    pub(crate) fn fresh(&self, patience_ns: u64, wake: impl FnOnce()) -> Arc<DriverSnapshot> {
        let now_ns = monotonic_ns();
        let mut latest = self.lock();
        if now_ns >= latest.fresh_until_ns {
            let asked_ns = *latest.asked_ns.get_or_insert(now_ns);
            self.is_wanted.store(true, Relaxed);
            wake();
            let patience = Duration::from_nanos((asked_ns + patience_ns).saturating_sub(now_ns));
            let is_unanswered = |latest: &mut Latest| latest.asked_ns == Some(asked_ns);
            let waited = self
                .published
                .wait_timeout_while(latest, patience, is_unanswered);
            (latest, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
        Arc::clone(&latest.snapshot)
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Relaxed)
    }

    /// Replaces the snapshot, and wakes the readers who wait for it.
    pub(crate) fn publish(&self, snapshot: DriverSnapshot, fresh_until_ns: u64) {
        let new = Latest {
            snapshot: Arc::new(snapshot),
            fresh_until_ns,
            asked_ns: None,
        };
        let mut latest = self.lock();
        let old = std::mem::replace(&mut *latest, new);
        self.is_wanted.store(false, Relaxed);
        drop(latest);
        if old.asked_ns.is_some() {
            self.published.notify_all();
        }
    }
}
