//! What one link knows of its *detour*: whether frames arrive only through a third member, the
//! relay, in either direction. spec: link-21
//!
//! Only the receiver can tell that direct frames are missing, so each envelope says for how long
//! its sender wants copies in return. A member sends copies in three cases:
//!
//! - The peer is overdue: a message on the channel has had no ack for 30 ms and one retransmission,
//!   no frame has come for 1.5 keepalive intervals, or a hello is being repeated. Each such copy
//!   tries the next relay.
//! - A new frame has come through a relay, and no frame has come directly since.
//! - The peer has asked for copies. It asks for 50 ms while an ack is overdue. It asks for 2.5
//!   keepalive intervals after 100 ms of only relayed frames, or 1.5 intervals of no frames.
//!
//! An envelope names a member by address while its node id is unknown. A member that starts behind
//! a failed link therefore finds a detour only if the relay knows the peer under the same address.
//! After 2 s of only relayed frames the member logs a warning, but the peer counts as reachable.

use std::collections::VecDeque;

use gabion_rule::Monotonic;
use gabion_wire::Piece;

use crate::limits::{MS, SECOND, Tunables};
use crate::membership::link::Link;

/// How long the direct copy of a frame may lag behind the relayed one.
const DIRECT_LAG_NS: u64 = 100 * MS;
/// How long a peer that owes an ack is asked for copies, in case its own frames are the lost ones.
const TRIAL_NS: u64 = 50 * MS;
/// How long frames must have come only through a relay before the operator is warned.
const WARN_AFTER_NS: u64 = 2 * SECOND;
/// The most halves of frames that wait for their other half.
const HALVES_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Detour {
    /// When a relay first brought a new frame, if none has come directly since.
    only_relayed_since: Option<Monotonic>,
    /// Until when the peer wants copies.
    wanted_until: Monotonic,
    /// Selects the relay among the candidates. It advances while the peer does not answer, so that
    /// each candidate is tried.
    pub(crate) turn: usize,
    /// Halves of frames that wait for their other half, oldest first.
    halves: VecDeque<(Piece, Vec<u8>)>,
}

impl Detour {
    pub(crate) fn on_direct_frame(&mut self) {
        self.only_relayed_since = None;
    }

    pub(crate) fn on_relayed_frame(&mut self, now: Monotonic) {
        self.only_relayed_since.get_or_insert(now);
    }

    /// Records the request in an envelope. A shorter request does not cut an earlier one short.
    pub(crate) fn on_copies_wanted(&mut self, for_ms: u16, now: Monotonic) {
        self.wanted_until = self.wanted_until.max(now + u64::from(for_ms) * MS);
    }

    /// Whether either end is known to miss the other's direct frames.
    pub(crate) fn is_in_use(&self, now: Monotonic) -> bool {
        self.only_relayed_since.is_some() || now < self.wanted_until
    }

    fn is_only_relayed_for(&self, duration_ns: u64, now: Monotonic) -> bool {
        self.only_relayed_since
            .is_some_and(|since| now >= since + duration_ns)
    }

    /// Takes the content of one envelope, which is a complete frame or half of one. Returns the
    /// frame once all of it has arrived.
    pub(crate) fn assemble(&mut self, piece: Piece, bytes: Vec<u8>) -> Option<Vec<u8>> {
        // The two halves carry the sequence number of their frame.
        let wanted = match piece {
            Piece::Whole => return Some(bytes),
            Piece::First(seq) => Piece::Second(seq),
            Piece::Second(seq) => Piece::First(seq),
        };
        let Some(index) = self.halves.iter().position(|(half, _)| *half == wanted) else {
            if self.halves.len() == HALVES_MAX {
                self.halves.pop_front();
            }
            self.halves.push_back((piece, bytes));
            return None;
        };
        let (_, other) = self.halves.remove(index)?;
        match piece {
            Piece::First(_) => Some([bytes, other].concat()),
            _ => Some([other, bytes].concat()),
        }
    }
}

impl Link {
    /// Whether a keepalive or the answer to a hello is overdue.
    pub(crate) fn is_overdue(&self, now: Monotonic, t: &Tunables) -> bool {
        // The wait doubles with each hello, so it is four times the minimum once two hellos have
        // been sent.
        let repeats_hello = self.handshake.hello_wait_ns >= 4 * t.hello_min_ns;
        self.misses_keepalive(now, t) || (self.wants_hello() && repeats_hello)
    }

    /// Whether the peer has been silent for 1.5 keepalive intervals.
    fn misses_keepalive(&self, now: Monotonic, t: &Tunables) -> bool {
        self.up && now > self.last_heard_at + t.idle_heartbeat_ns * self.slow * 3 / 2
    }

    /// For how long the peer should send copies through a relay. That is a few keepalive intervals
    /// if the direct path seems cut. A peer that merely `owes_ack` may only be slow, so it gets a
    /// short trial.
    pub(crate) fn copies_wanted_ms(&self, owes_ack: bool, now: Monotonic, t: &Tunables) -> u16 {
        let is_cut =
            self.misses_keepalive(now, t) || self.detour.is_only_relayed_for(DIRECT_LAG_NS, now);
        let wanted_ns = if is_cut {
            // Each keepalive renews the request, and one may be lost.
            t.idle_heartbeat_ns * self.slow * 5 / 2
        } else if owes_ack {
            TRIAL_NS
        } else {
            0
        };
        u16::try_from(wanted_ns / MS).unwrap_or(u16::MAX)
    }

    /// Whether the peer has been heard for a while, but only through a relay.
    ///
    /// The time is measured up to its last frame, so mere silence does not make this true.
    pub(super) fn depends_on_relay(&self) -> bool {
        self.detour
            .is_only_relayed_for(WARN_AFTER_NS, self.last_heard_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_are_joined_in_any_order_and_only_with_their_own() {
        let mut detour = Detour::default();
        assert_eq!(detour.assemble(Piece::First(1), vec![1]), None);
        assert_eq!(detour.assemble(Piece::Second(2), vec![4]), None);
        assert_eq!(detour.assemble(Piece::First(2), vec![3]), Some(vec![3, 4]));
        assert_eq!(detour.assemble(Piece::Second(1), vec![2]), Some(vec![1, 2]));
        for seq in 0..1_000 {
            assert_eq!(detour.assemble(Piece::First(seq), vec![0]), None);
        }
        assert_eq!(detour.halves.len(), HALVES_MAX);
    }
}
