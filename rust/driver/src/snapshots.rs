//! Passes the status of the driver to other threads, such as the admin API's.
//!
//! Building a snapshot is most of an idle driver's work, and few snapshots are read. So the driver
//! publishes them rarely, unless a reader asks.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gabion_rule::Monotonic;

use crate::clock::monotonic_now;
use crate::stats::DriverSnapshot;

pub(crate) struct Snapshots {
    latest: Mutex<Latest>,
    published: Condvar,
    /// Lets the driver see in each turn, without the lock, whether a reader waits.
    is_wanted: AtomicBool,
}

struct Latest {
    snapshot: Arc<DriverSnapshot>,
    /// The time from which a reader asks for a new snapshot.
    fresh_until: Monotonic,
    /// When the first reader asked for the next snapshot.
    asked_at: Option<Monotonic>,
}

impl Snapshots {
    pub(crate) fn new(first: DriverSnapshot) -> Self {
        let latest = Latest {
            snapshot: Arc::new(first),
            // A driver that starts publishes without being asked.
            fresh_until: Monotonic::MAX,
            asked_at: None,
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
        let now = monotonic_now();
        let mut latest = self.lock();
        if now >= latest.fresh_until {
            let asked_at = *latest.asked_at.get_or_insert(now);
            self.is_wanted.store(true, Relaxed);
            wake();
            let patience = Duration::from_nanos((asked_at + patience_ns).nanos_since(now));
            let is_unanswered = |latest: &mut Latest| latest.asked_at == Some(asked_at);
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
    pub(crate) fn publish(&self, snapshot: DriverSnapshot, fresh_until: Monotonic) {
        let new = Latest {
            snapshot: Arc::new(snapshot),
            fresh_until,
            asked_at: None,
        };
        let mut latest = self.lock();
        let old = std::mem::replace(&mut *latest, new);
        self.is_wanted.store(false, Relaxed);
        drop(latest);
        if old.asked_at.is_some() {
            self.published.notify_all();
        }
    }
}
