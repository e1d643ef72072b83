//! Decides how far a starting member has caught up with its cluster's counts. spec: rep-16
//!
//! Acting on part of the counts can be worse than waiting, and can deny a client within its limit.
//! The part can have hits without the reset, the refund or the faster rate that cancels them. But
//! no wait is endless, since peers can be down.

use gabion_node::limits::WARM_CATCH_UP_NS;
use gabion_node::{Node, Progress};
use gabion_rule::Monotonic;

use crate::limits::MS;

/// How long a first peer is awaited. In nginx, the worker that ran gossip before a reload can still
/// hold the gossip port for part of that time, so that no peer can answer yet.
const FIRST_PEER_NS: u64 = 2_000 * MS;
/// How long the other peers are awaited once the first is up, within [`FIRST_PEER_NS`].
const OTHER_PEERS_NS: u64 = 250 * MS;
/// How long readiness waits for discovery and for peers that do not answer, unless the driver
/// expects them to be late.
pub const READY_WITHOUT_PEERS_NS: u64 = 5_000 * MS;
/// How long readiness waits in all.
const READY_AT_LAST_NS: u64 = 60_000 * MS;

/// How far a member has come since its start. The phases compare in this order. A member that is
/// `Warm` or `Ready` never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// It waits for peers to answer. Token buckets' rows from an earlier pump are left alone.
    #[default]
    Meeting,
    /// Counts are arriving. Token buckets without a row wait for their whole history.
    Transferring,
    /// It has the counts, or has waited long enough. It applies operators' resets of keys, and may
    /// grant the quota of keys under `pace: exact`.
    Warm,
    /// It may take traffic.
    Ready(Readiness),
}

/// Why a member is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    /// Its table has the counts of all known peers.
    CaughtUp,
    /// Discovery or a peer has not answered.
    WithoutPeers,
    /// Counts are still arriving.
    TimedOut,
}

/// Whether the driver can reach the peers yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connection {
    /// It waits for the state file before it binds. No deadline runs meanwhile.
    Held,
    /// It lacks the peer set or its socket.
    Pending,
    /// It has both, or needs neither.
    Open,
}

/// What the pump has yet to do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    /// The node lacks rows of the table.
    pub(crate) is_reading: bool,
    /// The table lacks counts of the node.
    pub(crate) is_writing: bool,
}

/// Follows a member through its phases.
#[derive(Debug, Default)]
pub(crate) struct Startup {
    pub(crate) phase: Phase,
    /// Whether a turn has left nothing to write since the member became warm.
    pub(crate) has_written: bool,
    /// `None` if the driver does not say. The connection is then open once there are peers.
    pub(crate) connection: Option<Connection>,
    /// Whether peers may be silent only because they have yet to learn of this member. They are
    /// then awaited until [`READY_AT_LAST_NS`].
    pub(crate) expects_late_peers: bool,
    /// When the deadlines began to run. It moves along while the connection is `Held`.
    started_at: Option<Monotonic>,
    /// How long after the start the first peer was up.
    first_peer_ns: Option<u64>,
}

impl Startup {
    /// Computes the phase, after a turn has taken the node's totals.
    pub(crate) fn observe(&mut self, node: &Node, backlog: Backlog, now: Monotonic) {
        if let Phase::Ready(_) = self.phase {
            return;
        }
        if self.connection == Some(Connection::Held) {
            self.started_at = None;
        }
        let waited_ns = now.nanos_since(*self.started_at.get_or_insert(now));
        if node.stats().peers_up > 0 {
            self.first_peer_ns.get_or_insert(waited_ns);
        }
        let is_open = match self.connection {
            Some(connection) => connection == Connection::Open,
            None => node.peer_count() > 0,
        };
        // The node knows only its links. Saved state and unread rows are also counts that it lacks,
        // and without the peer set it cannot know that it has heard from everyone.
        let progress = match node.progress() {
            _ if node.is_restoring() || backlog.is_reading => Progress::Transferring,
            Progress::CaughtUp if !is_open => Progress::Connecting,
            progress => progress,
        };
        let next = self.phase_after(waited_ns, progress, backlog.is_writing);
        // A warm member never goes back. Before that, the phase can move either way.
        self.phase = match self.phase {
            Phase::Warm => next.max(Phase::Warm),
            _ => next,
        };
        // A ready member counts as having written even with a backlog, since it waits no longer.
        self.has_written |=
            self.phase > Phase::Warm || self.phase == Phase::Warm && !backlog.is_writing;
    }

    /// The phase of a member that started `waited_ns` ago.
    ///
    /// The first arm that matches wins, so the arms for readiness come first. A transfer that is
    /// under way is awaited for longer than a peer that does not answer, which may be down.
    fn phase_after(&self, waited_ns: u64, progress: Progress, is_writing: bool) -> Phase {
        let others_ns = self
            .first_peer_ns
            .map_or(u64::MAX, |first_ns| first_ns + OTHER_PEERS_NS);
        let silent_peers_ns = if self.expects_late_peers {
            READY_AT_LAST_NS
        } else {
            READY_WITHOUT_PEERS_NS
        };
        match progress {
            Progress::CaughtUp if !is_writing => Phase::Ready(Readiness::CaughtUp),
            Progress::Connecting if waited_ns >= silent_peers_ns => {
                Phase::Ready(Readiness::WithoutPeers)
            }
            _ if waited_ns >= READY_AT_LAST_NS => Phase::Ready(Readiness::TimedOut),
            // The node has all counts, but the table does not yet.
            Progress::CaughtUp => Phase::Warm,
            _ if waited_ns < FIRST_PEER_NS.min(others_ns) => Phase::Meeting,
            Progress::Transferring if waited_ns < WARM_CATCH_UP_NS => Phase::Transferring,
            // A peer has not answered in time, or the transfer has taken too long.
            _ => Phase::Warm,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // spec: rep-16
    #[test]
    fn a_transfer_is_awaited_longer_than_a_silent_peer_but_not_forever() {
        use Progress::{CaughtUp, Connecting, Transferring};
        for (progress, first_peer_ms, waited_ms, expected) in [
            (CaughtUp, None, 0, Phase::Ready(Readiness::CaughtUp)),
            (Connecting, None, 1_999, Phase::Meeting),
            (Connecting, None, 2_000, Phase::Warm),
            (Connecting, Some(100), 349, Phase::Meeting),
            (Connecting, Some(100), 350, Phase::Warm),
            (
                Connecting,
                None,
                5_000,
                Phase::Ready(Readiness::WithoutPeers),
            ),
            (Transferring, Some(100), 9_999, Phase::Transferring),
            (Transferring, Some(100), 59_999, Phase::Warm),
            (
                Transferring,
                None,
                60_000,
                Phase::Ready(Readiness::TimedOut),
            ),
        ] {
            let startup = Startup {
                first_peer_ns: first_peer_ms.map(|ms| ms * MS),
                ..Startup::default()
            };
            let found = startup.phase_after(waited_ms * MS, progress, false);
            assert_eq!(found, expected, "{progress:?} after {waited_ms} ms");
        }
        let found = Startup::default().phase_after(0, CaughtUp, true);
        assert_eq!(found, Phase::Warm);
    }

    // spec: rep-16
    #[test]
    fn late_peers_are_awaited_for_a_minute() {
        let startup = Startup {
            expects_late_peers: true,
            ..Startup::default()
        };
        let after_ms = |ms| startup.phase_after(ms * MS, Progress::Connecting, false);
        assert_eq!(after_ms(59_999), Phase::Warm);
        assert_eq!(after_ms(60_000), Phase::Ready(Readiness::WithoutPeers));
    }
}
