//! When a worker that takes no new requests gives up gossip, and a new one takes it. spec: slt-14
//!
//! After a reload it leaves gossip to the new workers. In a stop or a binary upgrade there are
//! none, so the leader stays until every other worker has finished its requests.

use std::sync::Arc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use gabion::driver::monotonic_ns;
use gabion::table::RawMem;

use crate::limits::{LEASE_LOOK_MS, LEAVE_PATIENCE_MS};
use crate::presence::Role;
use crate::zone::Zone;

/// Workers that are told to stop together have all noticed that within this time.
const NOTICE_NS: u64 = LEASE_LOOK_MS * 3 / 2 * 1_000_000;

/// Tracks one worker's graceful exit.
pub(crate) struct Drain {
    /// The zone with the lease.
    lead: Arc<Zone<RawMem>>,
    since_ns: OnceLock<u64>,
}

impl Drain {
    pub(crate) fn new(lead: Arc<Zone<RawMem>>) -> Self {
        Drain {
            lead,
            since_ns: OnceLock::new(),
        }
    }

    /// 0 if there is no leader.
    fn leader_pid(&self) -> u64 {
        let (pid, _) = self.lead.leader();
        pid
    }

    fn is_leader(&self) -> bool {
        self.leader_pid() == u64::from(std::process::id())
    }

    /// Waits for a driver to stop whose lease is in a zone of an earlier configuration. Each change
    /// of a slot is reported to one driver only, so a second would keep changes from the peers.
    pub(crate) fn wait_for_predecessor(&self) {
        let deadline = Instant::now() + Duration::from_millis(LEAVE_PATIENCE_MS);
        while self.leader_pid() == 0
            && Role::Leading.has_other() == Some(true)
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Whether another worker is there to run gossip. Call it once this one takes no new requests.
    pub(crate) fn has_successor(&self) -> bool {
        let since_ns = self.since_ns.get_or_init(|| {
            Role::Serving.give_up();
            monotonic_ns()
        });
        let is_settled = !self.is_leader() || monotonic_ns() - since_ns >= NOTICE_NS;
        self.lead.has_lease_moved()
            || Role::Serving
                .has_other()
                .is_none_or(|any| any && is_settled)
    }

    /// Whether a worker that has finished its own requests must stay for those of others.
    pub(crate) fn is_needed(&self) -> bool {
        !self.has_successor() && self.is_leader() && Role::Running.has_other() == Some(true)
    }
}
