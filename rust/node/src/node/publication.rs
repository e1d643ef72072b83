//! Lets the node's host see and steer when local counts are published.

use std::collections::BTreeSet;

use crate::node::Node;

impl Node {
    /// During a burst, the time until the next send round may run, so that the caller can collect
    /// new hits by then. `None` unless a round has just run and saved rounds remain.
    /// spec: rep-3, pmp-8
    pub fn hurries_ns(&self) -> Option<u64> {
        self.replication
            .burst_round_in_ns(&self.forwarding, &self.cx)
    }

    /// Whether any row waits for the next send round.
    #[doc(hidden)]
    pub fn has_urgent_rows(&self) -> bool {
        self.replication.has_urgent_rows()
    }

    /// Publishes the hits that wait for a flush or a round, before this node is replaced.
    pub fn publish_all(&mut self) {
        self.replication
            .publish_all(&mut self.forwarding, &mut self.cx);
    }

    /// The same, except for deferred rows, which could hold up what is sent next.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn publish_undeferred(&mut self) {
        self.replication
            .publish_undeferred(&mut self.forwarding, &mut self.cx);
    }

    /// Lets the rows of the limiters with these digests be deferred. spec: rep-27
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_deferrable(&mut self, digests: &BTreeSet<u64>) {
        self.replication.deferred.allow(digests);
    }
}
