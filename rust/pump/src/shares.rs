//! Writes into the table what decisions need to know about the cluster: the membership for `paced`
//! rules, clock steps for `strict` rules, and whether any peer runs release 0.1.
//! spec: pace-3, pace-7

use gabion_admit::Crowd;
use gabion_node::{Node, Now};

use crate::counters::Counters;
use crate::limits::{CLOCK_JUMP_NS, CROWD_EVERY_NS};

#[derive(Debug)]
pub(crate) struct Shares {
    /// The idle driver's polling interval, which adds to the replication lag.
    idle_pause_ns: u64,
    due_ns: u64,
    legacy_peers: Option<bool>,
    /// Cluster time minus monotonic time at the last turn.
    offset_ns: Option<i128>,
}

impl Shares {
    pub(crate) fn new(idle_pause_ns: u64) -> Self {
        Shares {
            idle_pause_ns,
            due_ns: 0,
            legacy_peers: None,
            offset_ns: None,
        }
    }

    pub(crate) fn turn<T: Counters + ?Sized>(&mut self, table: &T, node: &Node, now: Now) {
        let offset_ns = i128::from(now.cluster_ns) - i128::from(now.mono_ns);
        let before_ns = self.offset_ns.replace(offset_ns).unwrap_or(offset_ns);
        if (offset_ns - before_ns).unsigned_abs() > u128::from(CLOCK_JUMP_NS) {
            table.forget_before(now.cluster_ns);
        }
        let legacy_peers = node.has_legacy_peer();
        if self.legacy_peers.replace(legacy_peers) != Some(legacy_peers) {
            table.set_legacy_peers(legacy_peers);
        }
        if now.mono_ns < self.due_ns {
            return;
        }
        self.due_ns = now.mono_ns.saturating_add(CROWD_EVERY_NS);
        let standing = node.standing();
        let lag_ns = standing.news_ns.saturating_add(self.idle_pause_ns);
        table.set_crowd(Crowd::new(standing.members, standing.place, lag_ns));
    }
}
