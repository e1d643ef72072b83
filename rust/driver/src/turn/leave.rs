//! Ends the loop without losing counts. Hits that no peer has yet would vanish with this member,
//! and a lease must pass to a peer, since its caller releases it later.

use std::sync::atomic::Ordering;
use std::time::Duration;

use gabion_node::Input;
use gabion_pump::Counters;

use super::Loop;
use crate::clock::monotonic_now;
use crate::limits::{HAND_OVER_MAX_NS, LAST_FRAMES_NS, POLL_MIN_NS, SENDS_PER_TURN};
use crate::socket::Binder;

impl<T: Counters, B: Binder> Loop<'_, T, B> {
    /// Keeps gossiping until the peers have this member's leases and have acknowledged its counts,
    /// or the time that the shutdown allows is up. spec: rep-17
    ///
    /// The time is divided so that each stage gets some. If the shutdown allows 8 s, the leases may
    /// take until 6 s. The counts then get up to 4 s, but end by 7 s, which leaves 1 s for the last
    /// frames.
    pub(super) async fn hand_over(&mut self) {
        let patience_ns = self.shared.patience_ns.load(Ordering::Relaxed);
        let end = monotonic_now() + patience_ns;
        let reserve_ns = (patience_ns / 4).min(HAND_OVER_MAX_NS);
        if self.kept.exact.has_leases() {
            self.kept.exact.grants.hand_over_leases(end - reserve_ns);
            while !self
                .kept
                .exact
                .grants
                .has_handed_over_leases(monotonic_now())
            {
                self.turn_or_pause().await;
            }
        }
        let until = monotonic_now() + (patience_ns / 2).min(HAND_OVER_MAX_NS);
        let until = until.min(end - reserve_ns / 2);
        // Having no peer is worth a warning only if one fell silent without announcing its leave.
        if self.node.peers_up() == 0 && self.exports.has_lost_peer() {
            tracing::warn!(
                event = "hand_over_timed_out",
                "gossip: no peer answers; the hits that this member has counted alone are lost \
                 unless it restarts with its state file"
            );
        }
        if monotonic_now() >= until || !self.port.is_open() || self.node.peers_up() == 0 {
            return;
        }
        while self.pump_if_due(true) && monotonic_now() < until {}
        // This gives the node the latest names of customers, which the peers' usage exports need.
        self.exchange_billing();
        let has_read_all = monotonic_now() < until && self.pump.has_read_table();
        // `is_last` says that no other gossip thread follows this one, as one does at a reload of
        // nginx. Only then, and with its last hit read, may a member tell its peers that it has
        // stopped for good. Their usage exports then do not report it as missing.
        if has_read_all && self.shared.is_last.load(Ordering::Relaxed) {
            self.node.hand_over_for_good(self.now());
        } else {
            self.node.hand_over(self.now());
        }
        // Stop being an owner. `has_left` is true once no peer takes this member for one, and no
        // grant waits for its request's response.
        self.kept.exact.grants.leave();
        while !self.node.has_handed_over() || !self.kept.exact.grants.has_left() {
            if monotonic_now() >= until {
                tracing::warn!(
                    event = "hand_over_timed_out",
                    "gossip: hand-over timed out; peers may lack some counts"
                );
                return;
            }
            self.turn_or_pause().await;
        }
        // This does nothing unless the hand-over was for good. The announcement needs its own
        // acknowledgements.
        self.node.announce_stop();
        while !self.node.has_handed_over() && monotonic_now() < until {
            self.turn_or_pause().await;
        }
    }

    /// Runs one iteration of the loop, and waits up to 1 ms for a datagram if no work is left.
    async fn turn_or_pause(&mut self) {
        if self.turn() {
            tokio::task::yield_now().await;
        } else {
            let pause = Duration::from_nanos(POLL_MIN_NS);
            let _ = tokio::time::timeout(pause, self.port.readable()).await;
        }
    }

    /// Sends the last counts and the optional leave message, without waiting for acknowledgements.
    pub(super) async fn flush(&mut self, leave: Option<Input<'_>>) {
        self.receive();
        self.pump_if_due(true);
        self.exchange_billing();
        let now = self.now();
        match leave {
            Some(leave) => self.node.handle(leave, now),
            // Before a pause, send even the hits that would normally wait for a later batch.
            None => self.node.publish_all(),
        }
        let until = monotonic_now().saturating_add(LAST_FRAMES_NS);
        while self.port.is_open() {
            let sent = self.transmit();
            if monotonic_now() >= until {
                return;
            }
            if !self.outgoing.is_empty() {
                let left = Duration::from_nanos(until.nanos_since(monotonic_now()));
                let _ = tokio::time::timeout(left, self.port.writable()).await;
            } else if sent < SENDS_PER_TURN {
                return;
            }
        }
    }
}
