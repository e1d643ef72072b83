//! Writes into the counter table what decisions need to know about the cluster, since requests
//! cannot ask the gossip node.
//!
//! The gossip thread calls `Shares::turn` in each iteration of its loop. It writes two things:
//!
//! - Under `pace: paced`, each member spends only its share of a limit. The share depends on the
//!   number of members, this member's rank among them and the replication lag, which together are a
//!   [`Crowd`]. spec: pace-3
//! - Under `pace: strict`, each member has a fixed share per window. After a clock step, it cannot
//!   tell what it has admitted in the current window, so it waits for a new one. spec: pace-7

use gabion_admit::Crowd;
use gabion_node::{Node, Now};

use crate::counters::Counters;
use crate::limits::{CLOCK_JUMP_NS, CROWD_EVERY_NS};

/// Remembers what was last written, and when to write again.
#[derive(Debug)]
pub(crate) struct Shares {
    /// The idle driver's polling interval, which adds to the replication lag.
    idle_pause_ns: u64,
    /// When the [`Crowd`] is next written, in monotonic time.
    due_ns: u64,
    /// Cluster time minus monotonic time at the last turn.
    offset_ns: Option<i128>,
}

impl Shares {
    pub(crate) fn new(idle_pause_ns: u64) -> Self {
        Shares {
            idle_pause_ns,
            due_ns: 0,
            offset_ns: None,
        }
    }

    pub(crate) fn turn<T: Counters + ?Sized>(&mut self, table: &T, node: &Node, now: Now) {
        // Both clocks advance together, so their difference jumps only if cluster time was stepped.
        let offset_ns = i128::from(now.cluster_ns) - i128::from(now.mono_ns);
        let before_ns = self.offset_ns.replace(offset_ns).unwrap_or(offset_ns);
        if (offset_ns - before_ns).unsigned_abs() > u128::from(CLOCK_JUMP_NS) {
            table.forget_before(now.cluster_ns);
        }
        if now.mono_ns < self.due_ns {
            return;
        }
        self.due_ns = now.mono_ns.saturating_add(CROWD_EVERY_NS);
        let standing = node.standing();
        // A hit can wait for the next poll, and then takes `news_ns` to reach the furthest member.
        let lag_ns = standing.news_ns.saturating_add(self.idle_pause_ns);
        table.set_crowd(Crowd::new(standing.members, standing.place, lag_ns));
    }
}
