//! Membership: the links to peers, with their handshakes, acks and failure detection.
//!
//! Every received frame passes through this component before any count is read. Changes to links
//! are queued as [`LinkEvent`]s, from which the other components keep their own per-link state.

pub(crate) mod acks;
pub(crate) mod address;
pub(crate) mod allowlist;
mod detour;
mod flood;
mod frames;
pub(crate) mod link;
mod links;
mod ordinals;
mod peers;
mod relay;
mod status;

use std::collections::{BTreeMap, VecDeque};

use gabion_rule::Monotonic;
use gabion_wire::{KeyRing, Origin};

use crate::api::{Config, Now};
use crate::context::Context;
use crate::membership::acks::Sent;
use crate::membership::allowlist::Allowlist;
use crate::membership::flood::Flood;
use crate::membership::link::Link;
use crate::membership::links::Links;

/// A change to a link, for the components that keep state about it.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    /// The link was created. Its id may have belonged to a removed link before.
    Added,
    /// The link is gone, and its id is free.
    Removed,
    /// A new member or session was verified on the link, by echoing this member's nonce. `old` is
    /// the origin that was there before.
    Proven {
        old: Option<Origin>,
        /// The origin that is there now. It equals `old` if only the session is new.
        new: Origin,
    },
    /// The same session came back with another nonce, and may have lost what it was sent. Unlike
    /// with `Proven`, the origin and the session have not changed.
    Restarted,
    /// A verified peer is heard, for the first time or after the link was down.
    Up(Origin),
    /// The peer has fallen silent, left or been replaced, or its link is being removed.
    Down {
        /// The peer's node id.
        node: u64,
        /// The oldest dirty log position that was sent and not acknowledged.
        in_flight: Option<u64>,
        /// The peer restarted in place, and the link comes straight back up. `Restarted` follows.
        restarts: bool,
        /// No other link is up.
        was_last: bool,
    },
    /// These frames got no ack in time, and count as lost.
    TimedOut(Vec<Sent>),
    /// The peer requests the digests of all origins.
    WantsDigests,
    /// This member has started to relay another origin's rows to the peer.
    RelaysMore,
}

/// The state of relaying rows around broken links, as of the last periodic review.
#[derive(Debug, Default)]
struct Relays {
    /// The peers that this member announces as unreachable, by node id or address hash.
    unreached: Vec<u64>,
    /// Whether rows are relayed on any link.
    active: bool,
}

/// This member's identity on the wire, and its links.
pub(crate) struct Membership {
    /// This member's own session.
    session: u32,
    /// The tag in every frame that tells this cluster from others.
    cluster: u32,
    /// The keys that sign frames, if any.
    keys: Option<KeyRing>,
    /// It is announced so that peers can warn about a duplicate. spec: pace-6
    ordinal: Option<u32>,
    /// The fingerprint of the secret that counter keys are hashed with; 0 when unknown. A peer with
    /// another secret hashes the same client to another key, so its counts are of no use.
    key_fingerprint: u32,
    links: Links,
    /// Whose frames are taken while there are no `keys`.
    pub(crate) allowlist: Allowlist,
    relays: Relays,
    /// The rate limits on unverified senders.
    flood: Flood,
    events: VecDeque<(usize, LinkEvent)>,
    /// The incarnations that have gone without a leave message, each with the time of its last
    /// frame.
    vanished: BTreeMap<u64, Monotonic>,
}

/// This process's first sequence number: the top 24 bits of a multiplicative hash. It is unlikely
/// to be near the numbers of predecessors at the same address, so acks meant for them are ignored.
/// spec: link-3
fn first_number(incarnation: u64, session: u32) -> u64 {
    let mixed = (incarnation ^ u64::from(session)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed >> 40
}

impl Membership {
    pub(crate) fn new(config: &Config, now: Monotonic) -> Self {
        Membership {
            session: config.session,
            cluster: config.cluster,
            keys: config.keys.clone(),
            ordinal: None,
            key_fingerprint: 0,
            links: Links::new(first_number(config.incarnation, config.session)),
            allowlist: Allowlist::default(),
            relays: Relays::default(),
            flood: Flood::new(config.tunables.unproven_replies_per_second, now),
            events: VecDeque::new(),
            vanished: BTreeMap::new(),
        }
    }

    /// The next event with its link. Poll until `None` after each change.
    pub(crate) fn poll_event(&mut self) -> Option<(usize, LinkEvent)> {
        self.events.pop_front()
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn link_mut(&mut self, link_id: usize) -> Option<&mut Link> {
        self.links.get_mut(link_id)
    }

    pub(crate) fn session(&self) -> u32 {
        self.session
    }

    pub(crate) fn is_signed(&self) -> bool {
        self.keys.is_some()
    }

    /// Records that a link has sent a frame. The next link sends next, unless this one `goes_on`.
    pub(crate) fn pass_turn(&mut self, link_id: usize, goes_on: bool) {
        self.links.pass_turn(link_id, goes_on);
    }

    /// Records whether a peer marks its frames as [sparse](gabion_wire::FLAG_SPARSE). Returns
    /// whether that changed. spec: dis-9
    pub(crate) fn heard_sparse(&mut self, link_id: usize, sparse: bool) -> bool {
        let Some(link) = self.links.get_mut(link_id) else {
            return false;
        };
        let has_changed = link.sparse != sparse;
        link.sparse = sparse;
        has_changed
    }

    /// The links that are up, without aliases.
    pub(crate) fn peers_up(&self) -> usize {
        self.links.live().count()
    }

    /// All links but aliases, whether up or down.
    pub(crate) fn peer_count(&self) -> usize {
        self.links.primary().count()
    }

    /// Recounts the peers that are up, and the members that share an error budget.
    ///
    /// The members are this one, and each peer that is configured or up. A configured peer counts
    /// even while it is down, since it may still be admitting requests.
    fn count_peers(&mut self, cx: &mut Context) {
        cx.stats.peers_up = self.peers_up() as u64;
        cx.members = self.links.members().count() as u64 + 1;
    }

    /// Whether the peer is caught up and updates flow in both directions.
    ///
    /// Any other peer may be admitting hits independently, so it adds a full limit to the reported
    /// bound on how far the cluster can exceed a limit. A configured or live peer is unreachable
    /// when it:
    ///
    /// - is down, or silent for 2.5 keepalive intervals (2.5 s);
    /// - sends no acks, even if a relay carries its rows;
    /// - uses a different counter secret, or is older than release 0.5;
    /// - is not caught up: it connected less than a keepalive interval ago, a digest list or first
    ///   repair is pending, or the link has since fallen behind the dirty log; or
    /// - has left, but is still in the peer set.
    // defines: bnd-6
    pub(crate) fn is_reached(&self, link: &Link, now: Monotonic, cx: &Context) -> bool {
        link.up
            && link.caught_up
            && self.is_compatible(link)
            && link.hears_us(now, &cx.t)
            && !link.is_silent(now, &cx.t)
    }

    /// Whether `is_reached` holds for any link to this node id.
    pub(crate) fn reaches(&self, node: u64, now: Now, cx: &Context) -> bool {
        let mut links = self.links.iter().filter(|link| link.node() == Some(node));
        links.any(|link| self.is_reached(link, now.mono, cx))
    }

    /// Whether the peer is heard, and acknowledges this member's frames.
    pub(crate) fn is_two_way(link: &Link, cx: &Context) -> bool {
        link.up && link.hears_us(cx.now.mono, &cx.t)
    }

    /// Whether counts can be shared with the peer, which must also be compatible.
    pub(crate) fn can_share(&self, link: &Link, cx: &Context) -> bool {
        Self::is_two_way(link, cx) && self.is_compatible(link)
    }

    /// Takes the keys and tunables of a reload.
    pub(crate) fn retune(&mut self, keys: Option<KeyRing>, cx: &Context) {
        self.keys = keys;
        self.flood = Flood::new(cx.t.unproven_replies_per_second, cx.now.mono);
    }

    /// Drops all links and continues under another session. Sequence numbers only ever rise, so
    /// they go on from the new session's first number only if that is higher.
    pub(crate) fn start_session(&mut self, session: u32, cx: &mut Context) {
        for link_id in 0..self.links.len() {
            self.remove_link(link_id, cx);
        }
        self.session = session;
        self.links
            .reserve_seq(first_number(cx.me.incarnation, session));
    }

    /// Sets the factor on keepalive timeouts: `slow` on links where either side forwards, and 1 on
    /// the others. A forwarding member spaces out its keepalives so that their total rate is
    /// bounded in a large cluster, and both ends must then wait longer for them. spec: dis-9
    pub(crate) fn slow_down(&mut self, forwards: bool, slow: u64) {
        for link in self.links.iter_mut() {
            link.slow = if forwards || link.sparse { slow } else { 1 };
        }
    }
}

/// Sets a component's state for a link that was added.
pub(crate) fn set_for_link<T: Default>(states: &mut Vec<T>, link_id: usize, state: T) {
    states.resize_with(states.len().max(link_id + 1), T::default);
    states[link_id] = state;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::connected;

    #[test]
    fn a_link_comes_up_on_proof_and_goes_down_on_silence() {
        let (mut membership, mut cx) = connected(1);
        assert_eq!((membership.peers_up(), cx.members), (1, 2));
        cx.now.mono += cx.t.peer_timeout_ns;
        cx.due.set_all([Monotonic::ZERO].into_iter());
        membership.links_on_time(&mut cx);
        membership.on_peers(&[], &mut cx);
        let events: Vec<_> = membership
            .events
            .into_iter()
            .map(|(_, event)| event)
            .collect();
        assert!(matches!(
            events[..],
            [
                LinkEvent::Added,
                LinkEvent::Proven { old: None, .. },
                LinkEvent::Up(_),
                LinkEvent::Down { was_last: true, .. },
                LinkEvent::Removed
            ]
        ));
    }
}
