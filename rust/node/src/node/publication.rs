//! Lets the node's caller see and steer when local counts are published. It passes on what only the
//! caller knows: refunds, keys with limits of their own, and which limiters may be deferred.

use std::collections::BTreeSet;

use gabion_rule::{Key, RuleIdx};

use crate::node::Node;

impl Node {
    /// During a burst, the time until the next send round may run, so that the caller can collect
    /// new hits by then. Rounds are rate-limited, but a quiet member saves some up, and can then
    /// run those faster than usual. `None` unless a round has just run and saved rounds remain.
    /// spec: rep-3, pmp-8
    pub fn hurries_ns(&self) -> Option<u64> {
        self.replication
            .burst_round_in_ns(&self.forwarding, &self.cx)
    }

    /// Whether any row waits for the next send round.
    pub fn has_urgent_rows(&self) -> bool {
        self.replication.has_urgent_rows()
    }

    /// Publishes the hits that wait for a flush or a round, before this node is replaced.
    pub fn publish_all(&mut self) {
        self.replication
            .publish_all(&mut self.forwarding, &mut self.cx);
    }

    /// Like [`Node::publish_all`], but leaves the deferred rows, which could hold up what is sent
    /// next.
    pub fn publish_undeferred(&mut self) {
        self.replication
            .publish_undeferred(&mut self.forwarding, &mut self.cx);
    }

    /// Lets the rows of the limiters with these digests wait for up to 1.75 s, so that more hits
    /// share an update. spec: rep-27
    pub fn set_deferrable(&mut self, digests: &BTreeSet<u64>) {
        self.replication.deferred.allow(digests);
    }

    /// Sends this member's count of a key with the next round, if the key counts refunds.
    ///
    /// A late hit only lets a client pass, but a late refund denies a client that is within its
    /// limit. Refunds are therefore always urgent.
    // defines: bud-9
    pub fn hurry_refund(&mut self, limiter: RuleIdx, key: Key, epoch: u64) {
        let cells = &self.cx.cells;
        let Some(group) = cells.group_at(limiter, epoch) else {
            return;
        };
        let Some(id) = cells.find(group, key) else {
            return;
        };
        let is_urgent = match key {
            // This reserved key tells peers that the rule has refunds, so only its first count
            // matters. `emitted` is the count that was last published.
            Key::REFUND_MARK => cells.cell(id).emitted == 0,
            // Refunds are counted under a second key, at a fixed offset from the key with the hits.
            // So this key counts refunds if undoing the offset gives a known key.
            _ => self.counter(limiter, key.refunded()).is_known(),
        };
        if is_urgent {
            self.replication
                .queue_urgent(group, id, &mut self.forwarding, &mut self.cx);
        }
    }

    /// Sets the limit under which a key was last charged here; `None` if that is not known.
    ///
    /// In a window whose keys have limits of their own, that limit decides when the key's hits are
    /// urgent. Decisions leave that limit for the pump in a direct-mapped cache of 16,384 keys. A
    /// key that is not in the cache gets the rule's smallest limit, and so is published too early
    /// rather than too late. The reported bound on over-admission uses the largest limit that this
    /// member has seen.
    // defines: rep-26
    pub fn set_key_limit(&mut self, limiter: RuleIdx, key: Key, limit: Option<u32>) {
        self.cx.key_limits.set(limiter, key, limit);
    }

    /// Each limiter's wire name, with the largest limit that any of its keys has had. The limiter's
    /// reported bound is computed for that limit. Only limiters with a key above their own limit
    /// are listed.
    pub fn largest_limits(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        let limiters = self.cx.limiters.iter().zip(0..=RuleIdx::MAX);
        limiters.filter_map(|(spec, limiter)| {
            let largest = self.cx.key_limits.largest(limiter);
            (largest > spec.limit).then_some((spec.short, largest))
        })
    }
}
