//! Logs the health of the cluster, for the node, which does no I/O. A condition that persists is
//! logged at most once a minute.

use std::net::SocketAddr;

use gabion_node::{Effect, Node, Note};
use gabion_pump::{PumpStats, Readiness};
use gabion_rule::Monotonic;

use crate::limits::{CLOCK_OFFSET_WARN_NS, WARN_EVERY_NS};
use crate::stats::RuleName;
use crate::view::hex;

/// Logs why a member that started `waited_ns` ago may take traffic.
pub(crate) fn log_readiness(readiness: Readiness, waited_ns: u64) {
    let waited_ms = waited_ns / 1_000_000;
    match readiness {
        Readiness::CaughtUp => tracing::info!(
            event = "caught_up",
            waited_ms,
            "gossip: caught up with all known peers"
        ),
        Readiness::WithoutPeers => tracing::warn!(
            event = "ready_without_peers",
            waited_ms,
            "gossip: ready without an answer from every peer, so counts may be missing; check \
             discovery and the gossip port"
        ),
        Readiness::TimedOut => tracing::warn!(
            event = "catch_up_timed_out",
            waited_ms,
            "gossip: catch-up timed out and continues in the background; until it ends, this \
             member may admit more than the limits allow"
        ),
    }
}

/// Logs that this member has taken a new incarnation, because its peers had taken it for departed
/// and had compacted the counts of the old one.
pub(crate) fn log_renewal() {
    tracing::warn!(
        event = "incarnation_renewed",
        "gossip: peers compacted this member's counts while it was away. It shares them again \
         under a new incarnation; hits that it admitted meanwhile may be lost"
    );
}

/// Logs a warning of the node. Each line ends in the warning's kind, such as `(ClockSkew)`, by
/// which the runbook lists it.
pub(crate) fn log_note(note: Note, node: &Node, rules: &[RuleName]) {
    // One call site for each kind, since adapters throttle by call site.
    macro_rules! warn {
        ($event:literal, $kind:literal $(, $($field:tt)+)?) => {
            tracing::warn!(event = $event, $($($field)+,)? "gossip: {} ({})", note.advice(), $kind)
        };
    }
    match note {
        Note::DuplicateNode { node, addr } => {
            warn!("duplicate_node_id", "DuplicateNode", %addr, node = %hex(node))
        }
        Note::DuplicateOrdinal {
            ordinal,
            node,
            addr,
        } => {
            warn!("duplicate_ordinal", "DuplicatePlace", %addr, node = %hex(node), ordinal)
        }
        Note::ClockSkew { node, skew_ms } => {
            warn!("clock_skew", "ClockSkew", node = %hex(node), skew_ms)
        }
        Note::ForeignCluster { addr } => warn!("foreign_cluster", "ForeignCluster", %addr),
        Note::BadSignature { addr } => warn!("bad_signature", "BadSignature", %addr),
        Note::UnlistedSender { addr } => warn!("unlisted_sender", "UnlistedSender", %addr),
        Note::CellsFull => warn!("cells_full", "CellsFull"),
        Note::OriginShareFull { node } => {
            warn!("origin_share_full", "OriginShareFull", node = %hex(node))
        }
        Note::OneWay { addr } => warn!("one_way_link", "OneWay", %addr),
        Note::RegistersFull => warn!("registers_full", "RegistersFull"),
        Note::TooManyPeers => warn!("too_many_peers", "TooManyPeers"),
        Note::LimitDiffers {
            node: id,
            limiter,
            theirs,
        } => {
            let rule = rules.get(usize::from(limiter)).cloned().unwrap_or_default();
            tracing::warn!(
                event = "limit_differs",
                addr = address_of(node, id).map(tracing::field::display),
                node = %hex(id), digest = %hex(rule.digest), peer_digest = %hex(theirs),
                "gossip: rule {}: a peer has a different limit, and each member enforces its own; \
                 finish the rollout",
                rule.text
            );
        }
    }
}

/// The address of the peer with this node id.
fn address_of(node: &Node, id: u64) -> Option<SocketAddr> {
    let peer = node
        .peers()
        .find(|peer| peer.identity.is_some_and(|(node, _)| node == id))?;
    Some(peer.addr)
}

/// When each warning may be logged again.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    clock_at: Monotonic,
    secret_at: Monotonic,
    retired_at: Monotonic,
    /// The times that a peer did not answer under `pace: exact`, so that other members took over
    /// its keys.
    peer_timeouts: LoggedTotal,
    /// In the order of the list in `check_capacities`.
    capacities: [LoggedTotal; 4],
    /// The registers for usage exports for which the node had no room.
    former_keys: LoggedTotal,
}

/// A total as it was last logged, and when it may be logged again.
#[derive(Debug, Default)]
struct LoggedTotal {
    total: u64,
    next_at: Monotonic,
}

impl LoggedTotal {
    /// The increase to log now, if any.
    fn take_increase(&mut self, total: u64, now: Monotonic) -> Option<u64> {
        if total <= self.total || now < self.next_at {
            return None;
        }
        let increase = total - self.total;
        self.total = total;
        self.next_at = now + WARN_EVERY_NS;
        Some(increase)
    }
}

impl Warnings {
    /// Logs the tables that were full and so have dropped counts, other than those that the node
    /// reports itself.
    ///
    /// The node has room for a limited number of origins and of epochs (`shelves`). The pump keeps
    /// the local counts of keys whose rows were evicted (`bases`), and the peers' totals for an
    /// epoch that is too far ahead of this member's clock (`early`).
    pub(crate) fn check_capacities(&mut self, node: &Node, pump: &PumpStats, now: Monotonic) {
        let refusals = [
            (
                node.stats().refused_origins,
                "origins",
                "raise the table size or max_cells",
            ),
            (
                node.stats().refused_shelves,
                "epochs",
                "raise the table size or max_cells",
            ),
            (pump.bases_refused, "evicted_counts", "raise the table size"),
            (
                pump.early_refused,
                "early_counts",
                "check NTP on all members",
            ),
        ];
        for ((refused, capacity, remedy), logged) in refusals.into_iter().zip(&mut self.capacities)
        {
            if let Some(dropped) = logged.take_increase(refused, now) {
                tracing::warn!(
                    event = "capacity_exhausted",
                    capacity,
                    dropped,
                    "gossip: a capacity is used up and counts are not shared; {remedy}"
                );
            }
        }
        let refusals = node.former_key_refusals();
        if self.former_keys.take_increase(refusals, now).is_some() {
            tracing::warn!(
                event = "registers_full",
                "gossip: there is no room for more records about usage exports, so exports may be \
                 incomplete; limits are not affected (RegistersFull)"
            );
        }
    }

    /// Logs a clock offset, this member's retirement by its peers, peers that were too slow for
    /// exact limits, and a peer that hashes its counter keys with another secret.
    pub(crate) fn check(&mut self, node: &Node, clock_offset_ns: i64, now: Monotonic) {
        if clock_offset_ns.unsigned_abs() > CLOCK_OFFSET_WARN_NS && now >= self.clock_at {
            self.clock_at = now + WARN_EVERY_NS;
            tracing::warn!(
                event = "clock_offset",
                offset_ms = clock_offset_ns / 1_000_000,
                "gossip: cluster time differs from this host's clock; check NTP. If most hosts \
                 agree, the offset decays by 36 s an hour; stopping all members clears it"
            );
        }
        if now >= self.retired_at && node.is_retired() {
            self.retired_at = now + WARN_EVERY_NS;
            tracing::warn!(
                event = "member_retired",
                "gossip: peers compacted this member's counts while it was away, and may miss its \
                 hits until the current windows end; restart it"
            );
        }
        let (total, peer) = node.peer_timeouts();
        if self.peer_timeouts.take_increase(total, now).is_some() {
            tracing::warn!(
                event = "exact_peer_timeout",
                peer = peer.map(tracing::field::display),
                total,
                "gossip: a peer did not answer in time, and its exact keys moved. If it is still \
                 running, they may have exceeded their limits; check its CPU and packet loss"
            );
        }
        if now < self.secret_at {
            return;
        }
        if let Some(peer) = node.peers_with_other_secret().next() {
            self.secret_at = now + WARN_EVERY_NS;
            tracing::warn!(
                event = "key_secret_differs",
                %peer,
                "gossip: a peer uses a different key secret, so the two share no counters and \
                 each admits the full limit; give all members the same key secret file"
            );
        }
    }
}

/// Logs that a peer came up or went down.
pub(crate) fn log_peer(effect: &Effect) {
    match *effect {
        Effect::PeerUp {
            addr,
            node,
            incarnation,
        } => {
            tracing::info!(
                event = "peer_up",
                %addr,
                "peer up: node={node:016x} incarnation={incarnation:016x}"
            );
        }
        Effect::PeerDown { addr, node } => {
            tracing::info!(
                event = "peer_down",
                %addr,
                "peer down: node={node:016x}. Its hits still count until their windows end"
            );
        }
        _ => {}
    }
}
