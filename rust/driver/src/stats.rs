//! The driver's counters, and the snapshot of the loop's state that other threads can read.

use std::net::SocketAddr;
use std::sync::Arc;

use gabion_discovery::HealthView;
use gabion_node::{Bounds, FormerPeer, NodeStats, PeerView, RuleBound};
use gabion_pump::PumpStats;
use gabion_rule::Monotonic;

/// A rule's description in logs and status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleName {
    /// Its name and settings, in configuration syntax.
    pub text: String,
    /// A hash of its limit, which peers compare with theirs to notice a difference.
    pub digest: u64,
}

/// The names of all rules.
pub type RuleNames = Arc<[RuleName]>;

/// Counters of the loop and its socket: totals since the driver started, across reloads and panics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DriverStats {
    /// Iterations of the loop.
    pub turns: u64,
    /// Datagrams received.
    pub received: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Frames sent.
    pub sent: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Frames dropped because sending failed.
    pub send_errors: u64,
    /// Times the kernel's send buffer was full; the frame was kept and sent later.
    pub send_waits: u64,
    /// Receive errors that concerned one peer.
    pub receive_errors: u64,
    /// Times that the socket was closed after an error.
    pub socket_faults: u64,
    /// Attempts to bind that failed.
    pub bind_failures: u64,
    /// Sockets bound, the first included.
    pub binds: u64,
    /// Times that discovery's peer set was passed to the node, also after a rebind or reload.
    pub peer_sets: u64,
    /// Times that discovery ended or failed permanently. The last peer set is kept.
    pub discovery_ended: u64,
    /// Times the loop panicked and was started again with a higher session.
    pub restarts: u64,
    /// Warnings from the node that were logged.
    pub notes: u64,
}

/// The driver's status, normally at most 200 ms old.
#[derive(Clone, Debug)]
pub struct DriverSnapshot {
    /// Node id.
    pub node: u64,
    /// The id of this run of the member.
    pub incarnation: u64,
    /// Increases with each restart of the node within that run, and when its address changes.
    pub session: u32,
    /// The socket's address, or `None` while unbound.
    pub local_addr: Option<SocketAddr>,
    /// The configured address, while it is in use elsewhere and a fallback port is bound.
    pub fallback_for: Option<SocketAddr>,
    /// The rules' names, in table order.
    pub rules: RuleNames,
    /// Granted receive and send buffer in bytes.
    pub socket_buffers: (usize, usize),
    /// The number of discovered peers, without this member; `None` before discovery first answers.
    pub discovered: Option<usize>,
    /// The health of each discovery source.
    pub sources: Vec<HealthView>,
    /// What is known of each peer.
    pub peers: Vec<PeerView>,
    /// The hosts that have left the list of peers, and are still on the allowlist.
    pub former_peers: Vec<FormerPeer>,
    /// The addresses whose gossip was lately ignored, because they are not on the allowlist.
    pub unlisted_senders: Vec<SocketAddr>,
    /// For each rule, how many hits the cluster may admit beyond the limit, and how old the peers'
    /// counts may be.
    pub bounds: Bounds,
    /// Counters of the gossip node.
    pub node_stats: NodeStats,
    /// Counters of the pump.
    pub pump_stats: PumpStats,
    /// Counters of the loop.
    pub stats: DriverStats,
    /// Cluster time minus this host's wall clock, in nanoseconds, truncated to whole milliseconds.
    pub clock_correction_ns: i64,
    /// When this was taken.
    pub taken_at: Monotonic,
    /// False once the driver's thread has ended.
    pub running: bool,
}

impl DriverSnapshot {
    /// The entry of `bounds` for the rule at `index`, whose limit the caller knows by `digest`.
    /// `None` if none was computed yet, or if `digest` does not match because a reload is in
    /// progress.
    pub fn bound(&self, index: usize, digest: u64) -> Option<&RuleBound> {
        if self.rules.get(index)?.digest != digest {
            return None;
        }
        self.bounds.rules.get(index)
    }
}
