//! Writes into the counter table what decisions need to know about the cluster, since requests
//! cannot ask the gossip node.

use gabion_node::{Node, Now};
use gabion_rule::Monotonic;

use crate::counters::Counters;
use crate::limits::{CLOCK_JUMP_NS, MEMBERS_EVERY_NS};

/// Remembers what was last written, and when to write again.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// When the number of members is next written.
    due: Monotonic,
    /// Cluster time minus monotonic time at the last turn.
    offset_ns: Option<i128>,
}

impl Shares {
    /// Writes the number of live members, and notes a clock step. After a step, a member cannot
    /// tell what it has admitted in the current window, so a `strict` rule waits for a new one.
    /// spec: pace-7
    pub(crate) fn turn<T: Counters + ?Sized>(&mut self, table: &T, node: &Node, now: Now) {
        // Both clocks advance together, so their difference jumps only if cluster time was stepped.
        let offset_ns = i128::from(now.cluster.as_nanos()) - i128::from(now.mono.as_nanos());
        let before_ns = self.offset_ns.replace(offset_ns).unwrap_or(offset_ns);
        if (offset_ns - before_ns).unsigned_abs() > u128::from(CLOCK_JUMP_NS) {
            table.forget_before(now.cluster);
        }
        if now.mono < self.due {
            return;
        }
        self.due = now.mono.saturating_add(MEMBERS_EVERY_NS);
        table.set_members(node.peers_up() as u64 + 1);
    }
}
