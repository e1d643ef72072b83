//! Decides when a worker that drains (takes no new requests) gives up gossip.
//!
//! The leader resigns only to a worker that takes requests. After a reload the new workers do. In a
//! stop or a binary upgrade there are none, so the leader stays until all other workers have
//! exited, and replicates their last hits. In an upgrade it moves to a temporary port, which frees
//! the configured one for the new master.
//!
//! In a fast stop, the leader waits only until the other workers have charged the requests that the
//! stop cuts off (`ffi::unsettled`).
// defines: slt-14

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use gabion_driver::monotonic_now;
use gabion_rule::Monotonic;
use gabion_table::RawMem;

use crate::limits::{FAST_STOP_PATIENCE_MS, LEASE_LOOK_MS};
use crate::memory::zone::Zone;
use crate::reload::presence::Role;

/// How long the workers of a stopping nginx take to notice the stop: one and a half times the
/// interval at which their gossip threads poll, or 150 ms.
const NOTICE_NS: u64 = LEASE_LOOK_MS * 3 / 2 * 1_000_000;

/// Tracks one worker's graceful exit.
pub(crate) struct Drain {
    /// The worker's zones of counters.
    zones: Vec<Arc<Zone<RawMem>>>,
    /// When the worker began to drain.
    draining_since: OnceLock<Monotonic>,
    /// When the worker began to wait in a fast stop.
    stopping_since: OnceLock<Monotonic>,
    /// Whether the zones have all the hits that this worker waits for.
    is_finished: AtomicBool,
}

impl Drain {
    pub(crate) fn new(zones: Vec<Arc<Zone<RawMem>>>) -> Self {
        Drain {
            zones,
            draining_since: OnceLock::new(),
            stopping_since: OnceLock::new(),
            is_finished: AtomicBool::new(false),
        }
    }

    fn is_leader(&self) -> bool {
        let leader = self.zones.first().map(|zone| zone.leader());
        leader.is_some_and(|(pid, _)| pid == u64::from(std::process::id()))
    }

    /// Whether another worker is there to run gossip. Call it only after this worker has stopped
    /// taking requests, since the first call tells the other workers so.
    ///
    /// If the other workers cannot be seen, the answer is yes, so that this worker does not wait.
    pub(crate) fn has_successor(&self) -> bool {
        let draining_since = *self.draining_since.get_or_init(|| {
            Role::Serving.give_up();
            monotonic_now()
        });
        // In a stop, a worker that has not noticed it yet would look like a successor.
        let is_settled = !self.is_leader() || monotonic_now() - draining_since >= NOTICE_NS;
        // A replaced zone means that a reload has started new workers.
        self.zones.iter().any(|zone| zone.is_retired())
            || Role::Serving
                .has_other()
                .is_none_or(|any| any && is_settled)
    }

    /// Whether a worker that has finished its own requests must stay for those of others.
    pub(crate) fn is_needed(&self) -> bool {
        !self.has_successor() && self.is_leader() && Role::Running.has_other() == Some(true)
    }

    /// Whether a fast stop must wait, because other workers have yet to charge their requests.
    pub(crate) fn awaits_last_charges(&self) -> bool {
        let stopping_since = *self.stopping_since.get_or_init(monotonic_now);
        let waited_ns = monotonic_now().nanos_since(stopping_since);
        self.is_leader()
            && waited_ns < FAST_STOP_PATIENCE_MS * 1_000_000
            && Role::Counting.has_other() == Some(true)
    }

    /// Notes that this worker waits for no more hits.
    pub(crate) fn finish(&self) {
        // Release: pairs with `has_last_charges_ahead`, whose caller then replicates those hits.
        self.is_finished.store(true, Ordering::Release);
    }

    /// Whether this worker must keep gossip running in a fast stop.
    pub(crate) fn has_last_charges_ahead(&self) -> bool {
        // Acquire: pairs with `finish`.
        self.is_leader() && !self.is_finished.load(Ordering::Acquire)
    }
}
