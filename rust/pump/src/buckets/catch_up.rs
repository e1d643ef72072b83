//! Tracks whether a new node may still hold only part of a history. That can have hits without the
//! reset or the faster rate that cancels them, and so show too much debt. spec: bkt-13

use gabion_node::{Node, Now, Progress};

use crate::counters::Counters;

/// How long after the start a first peer is awaited. In nginx, the previous leader has the port.
const FIRST_PEER_NS: u64 = 2_000_000_000;
/// How long after that the other peers are awaited.
const OTHER_PEERS_NS: u64 = 250_000_000;

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The table has rows from an earlier pump, which can be newer than the saved state.
    has_inherited: bool,
    /// An earlier pump may have freed rows for a reset that the saved state lacks.
    had_resets: bool,
    /// The monotonic time at which the wait for peers ends.
    deadline_ns: u64,
    is_past_deadline: bool,
    is_done: bool,
}

impl CatchUp {
    pub(super) fn new<T: Counters + ?Sized>(table: &T, now: Now) -> Self {
        CatchUp {
            has_inherited: table.has_rows(),
            had_resets: table.rebuilds() > 0,
            deadline_ns: now.mono_ns.saturating_add(FIRST_PEER_NS),
            ..CatchUp::default()
        }
    }

    /// Notes how far the node has come, after a turn has taken its totals.
    pub(super) fn observe(&mut self, node: &Node, now: Now) {
        if self.is_done {
            return;
        }
        let (has_peer, is_warm) = (node.stats().peers_up > 0, node.is_warm(now));
        if has_peer {
            let deadline_ns = now.mono_ns.saturating_add(OTHER_PEERS_NS);
            self.deadline_ns = self.deadline_ns.min(deadline_ns);
        }
        self.is_past_deadline = now.mono_ns >= self.deadline_ns;
        self.is_done = match node.progress() {
            _ if node.is_restoring() => is_warm,
            Progress::Transferring => is_warm,
            Progress::CaughtUp if has_peer => true,
            _ => self.is_past_deadline,
        };
    }

    /// Whether saved state is awaited.
    pub(super) fn is_loading(&self, node: &Node) -> bool {
        !self.is_done && node.is_restoring()
    }

    /// Whether rows must be left alone. They do not wait for a long snapshot, since they lack
    /// peers' new hits meanwhile, and resets are sent ahead of it.
    pub(super) fn holds_rows(&self, node: &Node) -> bool {
        !self.is_done && (node.is_restoring() || self.has_inherited && !self.is_past_deadline)
    }

    /// Whether keys without a row should wait.
    pub(super) fn holds_keys(&self, node: &Node) -> bool {
        !self.is_done && (node.is_restoring() || self.had_resets || node.stats().peers_up > 0)
    }
}
