//! The loop's periodic review: it logs what is amiss, compares this member with its peers, and
//! publishes readiness and the status.
//!
//! The review runs every 200 ms, or less often with very many rules. A snapshot of the status costs
//! more, so the review takes one only if a reader waits, or once a second for the monitor.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use gabion_discovery::Health;
use gabion_node::SourceStanding;
use gabion_pump::{Connection, Counters, Phase};
use gabion_rule::Monotonic;
use gabion_wire::Origin;

use super::Loop;
use crate::clock::difference_ns;
use crate::exports::Circumstances;
use crate::health::log_readiness;
use crate::limits::{SNAPSHOT_EVERY_NS, SNAPSHOT_PER_RULE_NS};
use crate::socket::Binder;
use crate::state::{Persistence, StateStatus};
use crate::stats::DriverSnapshot;
use crate::view::hex;

/// The interval between snapshots that nobody reads. The monitor looks at each.
const UNREAD_EVERY_NS: u64 = 1_000_000_000;

impl<T: Counters, B: Binder> Loop<'_, T, B> {
    /// Publishes the two stages of a start. The member is *warm* once the table has the peers'
    /// counts, or the wait for them is over, and *ready* once it may take traffic.
    pub(super) fn check_readiness(&mut self, mono: Monotonic) {
        if self.pump.is_warm() {
            self.shared.warm.store(true, Ordering::Release);
        }
        let Phase::Ready(readiness) = self.pump.phase() else {
            return;
        };
        if !self.shared.ready.load(Ordering::Relaxed) {
            log_readiness(readiness, mono.nanos_since(self.started_at));
            // Publish the snapshot first, so that a ready member's status lists its peers.
            self.snapshot_due_at = Monotonic::ZERO;
            self.review_if_due(mono);
            self.shared.ready.store(true, Ordering::Release);
        }
    }

    /// Measures how far the cluster clock is from the host's, in whole milliseconds, and logs
    /// warnings. The offset stays as it was if the thread was preempted between reading the two
    /// clocks.
    fn check_health(&mut self, mono: Monotonic) {
        if let Some((host_ns, now)) = self.blueprint.clock.read_host() {
            self.node.set_host_time(host_ns, now);
            self.clock_offset_ns =
                difference_ns(now.cluster.as_nanos(), host_ns) / 1_000_000 * 1_000_000;
        }
        self.warnings.check(&self.node, self.clock_offset_ns, mono);
        self.warnings
            .check_capacities(&self.node, &self.pump.stats(), mono);
    }

    /// Publishes the lookups whose entries differ at a peer.
    fn compare_with_peers(&mut self, mono: Monotonic) {
        let shared = self.shared;
        let node = &mut self.node;
        let differences = self.lookups.run(&shared.attributes.load(), node, mono);
        if **shared.lookup_differences.load() != differences {
            shared.lookup_differences.store(Arc::new(differences));
        }
    }

    /// Exchanges customers' names between the adapter's store and the node, which replicates and
    /// saves them. The store also learns why usage may be incomplete: what the state file has lost,
    /// and whether counts still arrive.
    pub(super) fn exchange_billing(&mut self) {
        let persistence = self.kept.state.as_ref().map(|state| &state.persistence);
        let status = persistence.map_or_else(StateStatus::default, |found| found.status.clone());
        // Until the state file has loaded, the node lacks the saved records of earlier runs, and
        // the store would take this for the member's first start.
        let has_file = persistence.is_some_and(Persistence::is_durable);
        if has_file && (status.is_loading() || !status.has_looked()) {
            return;
        }
        let now = self.now();
        let is_catching_up = self
            .node
            .sources(now)
            .any(|source| source.standing == SourceStanding::CatchingUp);
        let circumstances = Circumstances {
            cluster: now.cluster,
            loss: status.loss(),
            has_counts: !is_catching_up && !self.is_loading(),
        };
        let mut billing = self
            .shared
            .billing
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let Some(billing) = &mut *billing else {
            return;
        };
        // The result says what is known of the keys that have left each lookup.
        if let Some(known) = billing.exchange(&mut self.node, &circumstances) {
            self.exports.former = known;
        }
    }

    /// Whether the table still lacks counts that the node has, or is about to get.
    fn is_loading(&self) -> bool {
        !self.pump.is_warm()
            || self.connection() != Connection::Open
            || self.node.is_restoring()
            || self.pump.has_totals_waiting()
    }

    /// Publishes what an export may lack. A lookup is *unsettled* while any peer has other entries.
    fn publish_exports(&self) {
        let unsettled = self.lookups.unsettled.iter().cloned().collect();
        let status = self.exports.status(self.is_loading(), unsettled);
        self.shared.exports.store(Some(Arc::new(status)));
    }

    /// Does the periodic checks, and publishes a snapshot if a reader waits or the monitor needs
    /// one. A driver that has suspended its polling, because requests are rare, does not wake for
    /// either.
    pub(super) fn review_if_due(&mut self, mono: Monotonic) {
        let is_wanted = self.shared.snapshots.is_wanted() || mono >= self.snapshot_due_at;
        if !is_wanted && mono < self.review_due_at {
            return;
        }
        let rules = self.blueprint.names.len() as u64;
        let interval_ns = SNAPSHOT_EVERY_NS.max(SNAPSHOT_PER_RULE_NS * rules);
        self.review_due_at = mono.saturating_add(interval_ns);
        if let Some(ticker) = &*self.shared.ticker.load() {
            ticker();
        }
        self.check_health(mono);
        self.update_allowlist();
        self.compare_with_peers(mono);
        self.node.review_crashes();
        self.exchange_billing();
        // Replicate which peers have stopped for good, since an export need not wait for their
        // counts.
        self.node.share_stops();
        let now = self.now();
        self.exports.observe(self.node.sources(now), now);
        self.node.set_deferrable(&self.shared.deferrable.load());
        // Publish the status of exact limits, under which one member owns each key.
        self.kept.exact.publish(&self.node, now);
        if is_wanted {
            self.snapshot_due_at = mono.saturating_add(interval_ns.max(UNREAD_EVERY_NS));
            self.publish_snapshot(mono);
        }
    }

    fn publish_snapshot(&mut self, mono: Monotonic) {
        self.publish_exports();
        let Origin { node, incarnation } = self.node.origin();
        let bounds = self.node.bounds(self.now());
        let largest = self.node.largest_limits();
        let largest = largest.map(|(name, limit)| (hex(name), u64::from(limit)));
        self.shared
            .largest_limits
            .store(Some(Arc::new(largest.collect())));
        let snapshot = DriverSnapshot {
            bounds,
            node,
            incarnation,
            session: self.blueprint.session(),
            local_addr: self.port.local_addr(),
            rules: self.blueprint.names.clone(),
            fallback_for: self.port.fallback_for(),
            socket_buffers: self.port.buffers(),
            discovered: self.discovered,
            sources: self
                .kept
                .discovery
                .sources
                .iter()
                .map(Health::view)
                .collect(),
            peers: self.node.peers().collect(),
            former_peers: self.node.former_peers(self.now()),
            unlisted_senders: self.node.unlisted_senders(self.now()),
            node_stats: self.node.stats().clone(),
            pump_stats: self.pump.stats(),
            stats: self.kept.stats,
            clock_correction_ns: self.clock_offset_ns,
            taken_at: mono,
            running: true,
        };
        // While the state file loads, or without a cluster, the socket is unbound on purpose. The
        // monitor would take that for a fault.
        if !self.holds_gossip() {
            let hosting = self.shared.hosting.load();
            let problem = self.monitor.check(&snapshot, self.blueprint.bind, &hosting);
            if self.shared.problem.load().as_deref() != problem.as_ref() {
                self.shared.problem.store(problem.map(Arc::new));
            }
        }
        // Readers accept this snapshot as fresh until the next review is due.
        self.shared.snapshots.publish(snapshot, self.review_due_at);
    }
}
