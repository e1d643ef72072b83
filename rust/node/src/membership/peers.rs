//! The life cycle of links: changes to the peer set, handshakes, and peers going up and down.
//! spec: link-2, link-3
//!
//! Data from an unverified session is ignored. To prevent amplification, replies to its address
//! total at most [`UNPROVEN_REPLY_FACTOR`] (3) times the bytes received from it, and all such
//! addresses outside the peer set together get at most 100 replies per second. An address in the
//! peer set also gets periodic hellos, whatever it has sent.
// defines: link-4

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_rule::Monotonic;
use gabion_wire::{Header, Hello, Origin, ReplayWindow, WireError};

use crate::api::{Effect, Note};
use crate::context::Context;
use crate::limits::{MAX_PEERS, SECOND, UNPROVEN_REPLY_FACTOR};
use crate::membership::acks::Rx;
use crate::membership::address::canonical;
use crate::membership::link::{Link, PROVISIONAL_LIFE_NS, Peer, Presence, REPLY_GAP_NS};
use crate::membership::{LinkEvent, Membership};

/// Bytes of the largest hello frame, signed.
const HELLO_FRAME_BYTES: u64 = 80;
/// How long two members with the same id must both be up before that is reported.
const DUPLICATE_AFTER_NS: u64 = 2 * SECOND;

impl Membership {
    /// Applies a new peer set, adding and removing links.
    pub(crate) fn on_peers(&mut self, set: &[SocketAddr], cx: &mut Context) {
        cx.due.invalidate();
        self.allowlist.set_peers(set, cx.now.mono);
        let mut wanted: Vec<SocketAddr> = set.iter().map(|a| canonical(*a)).collect();
        wanted.sort_unstable();
        wanted.dedup();
        // Sorting first makes the same addresses survive the cap, whatever their order in `set`.
        cx.peers_left_out = wanted.len().saturating_sub(MAX_PEERS) as u64;
        if cx.peers_left_out > 0 {
            cx.stats.refused_peers += cx.peers_left_out;
            wanted.truncate(MAX_PEERS);
            cx.note(Note::TooManyPeers);
        }
        for link_id in 0..self.links.len() {
            if let Some(link) = self.links.get(link_id)
                && link.configured
                && wanted.binary_search(&link.addr).is_err()
            {
                self.remove_link(link_id, cx);
            }
        }
        for addr in wanted {
            if let Some(link) = self.link_at_address(addr) {
                // A provisional link whose address is now listed keeps its session.
                link.configured = true;
            } else {
                self.add_link(addr, true, cx);
            }
        }
        self.count_peers(cx);
    }

    fn link_at_address(&mut self, addr: SocketAddr) -> Option<&mut Link> {
        self.links.get_mut(self.links.at_address(addr)?)
    }

    fn add_link(&mut self, addr: SocketAddr, configured: bool, cx: &mut Context) -> usize {
        // Start above every number used, so a peer that remembers this session sees no replays.
        let seq = self.links.unused_seq();
        let link = Link::new(addr, configured, seq, cx.now.mono, &cx.t);
        cx.due.invalidate();
        let link_id = self.links.insert(link);
        self.events.push_back((link_id, LinkEvent::Added));
        link_id
    }

    pub(super) fn remove_link(&mut self, link_id: usize, cx: &mut Context) {
        // Discovery can drop a crashed member before its link has timed out.
        let link = self.links.get(link_id);
        if link.is_some_and(|link| link.is_silent(cx.now.mono, &cx.t)) {
            self.note_vanished(link_id);
        }
        self.link_down(link_id, cx);
        cx.due.invalidate();
        self.links.remove(link_id);
        self.events.push_back((link_id, LinkEvent::Removed));
        self.free_aliases(link_id, cx);
    }

    /// Reactivates the links that were unused because `link_id` led to the same member.
    fn free_aliases(&mut self, link_id: usize, cx: &Context) {
        let now = cx.now.mono;
        let seq = self.links.unused_seq();
        for link in self
            .links
            .iter_mut()
            .filter(|link| link.alias_of == Some(link_id))
        {
            link.alias_of = None;
            // The peer has seen the other link's numbers, so this link continues above them.
            link.tx.next_seq = seq;
            link.handshake.hello_due_at = now;
        }
    }

    /// Creates a *provisional* link for a source outside the peer set, if there is room.
    ///
    /// Such a source has the gossip key, or is another port of a host on the allowlist. There are
    /// at most 64 such links, and each is dropped after 5 s unless it is verified. spec: link-5
    pub(super) fn provisional(&mut self, from: SocketAddr, cx: &mut Context) -> Option<usize> {
        let others = self.links.iter().filter(|link| !link.configured).count();
        if others >= cx.t.max_provisional_links {
            cx.stats.refused_provisional += 1;
            cx.stats.drop_frame(WireError::UnknownSource);
            return None;
        }
        Some(self.add_link(canonical(from), false, cx))
    }

    /// Handles a hello: schedules a reply, and verifies the sender if it echoes a nonce.
    pub(crate) fn on_hello(
        &mut self,
        link_id: usize,
        header: &Header,
        hello: &Hello,
        bytes: usize,
        cx: &mut Context,
    ) {
        cx.stats.hellos_in += 1;
        cx.due.invalidate();
        let now = cx.now.mono;
        // The echo may match another link's nonce, if the peer replies from another address.
        let proven = self
            .links
            .iter()
            .find(|link| {
                link.handshake.my_nonce != 0 && hello.echo == Some(link.handshake.my_nonce)
            })
            .map(Link::id);
        let name = Origin {
            node: header.node,
            incarnation: header.incarnation,
        };
        if let Some(link) = self.links.get_mut(link_id) {
            link.handshake.unproven_in += bytes as u64;
            let known = link.handshake.peer_nonce == Some(hello.nonce);
            // The hello shows that a member runs at the address, even if one had stopped there. A
            // repeated hello on a live link is no news.
            if !known || !link.up {
                link.presence = Presence::running(cx);
            }
            link.handshake.peer_nonce = Some(hello.nonce);
            // Reply if the hello does not echo this member's nonce, or if this member has yet to
            // echo the peer's. An echo may be lost, so also reply, at most every 50 ms, until the
            // peer acknowledges a frame.
            let first = !known || link.handshake.echoed != Some(hello.nonce);
            let again = !link.confirmed && now >= link.handshake.replied_at + cx.t.hello_min_ns / 2;
            if proven.is_none() || first || again {
                link.handshake.hello_owed = true;
            }
        }
        if let Some(proved) = proven {
            self.prove(proved, name, header.session, cx);
        }
        // Digests go only to a verified peer.
        if hello.wants_digests && self.links.get(link_id).is_some_and(Link::is_up) {
            self.events.push_back((link_id, LinkEvent::WantsDigests));
        }
    }

    /// Notes that some member runs at an address, although its hello cannot be accepted. It may be
    /// serving requests, so the address must no longer count as stopped.
    pub(crate) fn on_refused_hello(&mut self, from: SocketAddr, cx: &Context) {
        if let Some(link) = self.link_at_address(from) {
            link.presence = Presence::running(cx);
        }
    }

    /// Notes that a peer has announced its final stop, under each of its addresses. A usage export
    /// then knows that the silent peer has no further counts.
    pub(super) fn on_stop(&mut self, link_id: usize, cx: &Context) {
        for link in self.links.iter_mut() {
            if link.id == link_id || link.alias_of == Some(link_id) {
                link.presence = Presence {
                    at: cx.now.cluster,
                    has_stopped: true,
                };
            }
        }
    }

    /// Installs a newly verified session on a link.
    fn prove(&mut self, link_id: usize, name: Origin, session: u32, cx: &mut Context) {
        let now = cx.now.mono;
        // The link has this session already, so only the nonce can be new.
        if let Some(link) = self.links.get(link_id)
            && link.is_peer(name.node, name.incarnation, session)
        {
            self.restarted_in_place(link_id, cx);
            self.heard(link_id, cx);
            return;
        }
        // The session may be known already under another address.
        if let Some(other) = self.links.of_session(name, session)
            && !self.prefer(link_id, other, cx)
        {
            return;
        }
        if self.links.get(link_id).and_then(Link::origin) != Some(name) {
            self.note_vanished(link_id);
        }
        self.link_down(link_id, cx);
        self.take_down_same_node(link_id, name, cx);
        let above = self.links.unused_seq();
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        link.tx.next_seq = link.tx.next_seq.max(above);
        let old = link.origin();
        let event = LinkEvent::Proven { old, new: name };
        self.events.push_back((link_id, event));
        if link.peer.is_some() {
            // Replace the nonce, so that a recorded hello of the previous peer cannot be replayed.
            link.handshake.my_nonce = 0;
        }
        let peer = Peer {
            nonce: link.handshake.peer_nonce,
            origin: name,
            session,
            window: ReplayWindow::new(name.incarnation, session),
            since: now,
            has_left: false,
        };
        // Nothing that was known of the previous peer applies to the new one.
        link.confirmed = false;
        link.tx.restart();
        link.rx = Rx::default();
        link.relaying.forget_peer();
        link.status = Default::default();
        link.forget_limiters();
        link.ordinal = None;
        link.presence = Presence::running(cx);
        self.links.set_peer(link_id, Some(peer));
        self.heard(link_id, cx);
    }

    /// Takes down other links to the same node id once a new process is verified.
    ///
    /// Their addresses may now lead to the new process. That process would read two links as one
    /// sequence, and acknowledge one link's frames to the other. For the same reason, the caller
    /// raises the verified link's sequence above every number used on any link. A process that is
    /// still alive answers the next hello and comes back up.
    // defines: link-16
    fn take_down_same_node(&mut self, link_id: usize, name: Origin, cx: &mut Context) {
        for other in (0..self.links.len()).filter(|other| *other != link_id) {
            let link = self.links.get(other);
            if link.is_some_and(|link| link.up && link.node() == Some(name.node)) {
                if link.and_then(Link::origin) != Some(name) {
                    self.note_vanished(other);
                }
                self.link_down(other, cx);
            }
        }
    }

    /// Handles a peer with the same incarnation and session but a new nonce. It may be a new
    /// process whose session was not raised, so its sequence numbers start again. Does nothing if
    /// the nonce is unchanged.
    fn restarted_in_place(&mut self, link_id: usize, cx: &mut Context) {
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        let nonce = link.handshake.peer_nonce;
        let Some(peer) = link.peer.as_mut().filter(|p| p.nonce != nonce) else {
            return;
        };
        peer.nonce = nonce;
        peer.window = ReplayWindow::new(peer.origin.incarnation, peer.session);
        link.status.restart();
        link.forget_limiters();
        link.ordinal = None;
        link.rx = Rx::default();
        link.tx.restart();
        link.confirmed = false;
        self.take_down(link_id, true, cx);
        self.events.push_back((link_id, LinkEvent::Restarted));
    }

    /// Resolves two links that lead to one member. True if `new` takes over from `old`.
    ///
    /// A configured link beats a provisional one, and otherwise the old link stays while it is up.
    /// A provisional link that loses is removed, but a configured one must remain, since its
    /// address is in the peer set. An old link then only loses its session, and a new link becomes
    /// an alias.
    fn prefer(&mut self, new: usize, old: usize, cx: &mut Context) -> bool {
        let is_new_configured = self.links.get(new).is_some_and(|link| link.configured);
        let is_old_configured = self.links.get(old).is_some_and(|link| link.configured);
        let up = self.links.get(old).is_some_and(|link| link.up);
        if (is_new_configured && !is_old_configured) || !up {
            if is_old_configured {
                self.links.set_peer(old, None);
            } else {
                self.remove_link(old, cx);
            }
            return true;
        }
        if is_new_configured {
            if let Some(link) = self.links.get_mut(new) {
                link.alias_of = Some(old);
                link.handshake.hello_owed = false;
            }
        } else {
            self.remove_link(new, cx);
        }
        false
    }

    /// Records a valid frame from the verified peer, and brings the link up if it was down.
    pub(super) fn heard(&mut self, link_id: usize, cx: &mut Context) {
        let now = cx.now.mono;
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        link.last_heard_at = now;
        if link.up {
            return;
        }
        cx.due.invalidate();
        link.up = true;
        // The peer may have missed this member's status and counts while the link was down.
        link.status.resend();
        link.caught_up = false;
        link.handshake.hello_wait_ns = cx.t.hello_min_ns;
        link.handshake.hello_due_at = now + cx.t.hello_min_ns;
        let addr = link.addr;
        let Some(name) = link.origin() else {
            return;
        };
        // In a large cluster, keepalives may be `slow` intervals apart. The link id then spreads
        // the links' keepalives evenly over that period.
        link.keepalive_due_at = now + cx.t.idle_heartbeat_ns * (1 + link_id as u64 % link.slow);
        if let Some(peer) = link.peer.as_mut() {
            peer.since = now;
        }
        self.count_peers(cx);
        cx.effect(Effect::PeerUp {
            addr,
            node: name.node,
            incarnation: name.incarnation,
        });
        self.events.push_back((link_id, LinkEvent::Up(name)));
    }

    /// Marks a link as down, because its peer has said that it stops.
    pub(crate) fn on_leave(&mut self, link_id: usize, cx: &mut Context) {
        if let Some(peer) = self
            .links
            .get_mut(link_id)
            .and_then(|link| link.peer.as_mut())
        {
            peer.has_left = true;
        }
        self.link_down(link_id, cx);
    }

    /// Records that a link's peer has gone, unless it has announced that. Call it before the link
    /// goes down. spec: use-16
    fn note_vanished(&mut self, link_id: usize) {
        if let Some(link) = self.links.get(link_id)
            && link.up
            && !link.presence.has_stopped
            && let Some(origin) = link.origin()
            && self.vanished.len() < MAX_PEERS
        {
            self.vanished.insert(origin.incarnation, link.last_heard_at);
        }
    }

    /// The incarnations that have gone without a leave message since the last call, each with the
    /// time of its last frame.
    pub(crate) fn take_vanished(&mut self) -> BTreeMap<u64, Monotonic> {
        std::mem::take(&mut self.vanished)
    }

    /// Marks a link as down, because its peer is silent, replaced or removed.
    pub(crate) fn link_down(&mut self, link_id: usize, cx: &mut Context) {
        self.take_down(link_id, false, cx);
    }

    /// Whether a hello may be sent in reply. Replies to unverified sources are limited by bytes and
    /// by rate.
    pub(super) fn may_reply(&mut self, link_id: usize, cx: &mut Context) -> bool {
        let Some(link) = self.links.get_mut(link_id) else {
            return false;
        };
        let now = cx.now.mono;
        if link.handshake.replied_at > Monotonic::ZERO
            && now < link.handshake.replied_at + REPLY_GAP_NS
        {
            return false;
        }
        if link.up {
            return true;
        }
        let within = link.handshake.unproven_out + HELLO_FRAME_BYTES
            <= UNPROVEN_REPLY_FACTOR * link.handshake.unproven_in;
        if !within || (!link.configured && !self.flood.take_reply(now)) {
            link.handshake.hello_owed = false;
            cx.stats.refused_replies += 1;
            return false;
        }
        true
    }

    /// Runs the timers of due links: silent peers, expired provisional links and lost frames.
    pub(crate) fn links_on_time(&mut self, cx: &mut Context) {
        let now = cx.now.mono;
        let mut from = 0;
        while let Some(link_id) = cx.due.next(from, self.links.len(), now) {
            from = link_id + 1;
            let Some(link) = self.links.get_mut(link_id) else {
                continue;
            };
            let silent = now.nanos_since(link.last_heard_at);
            let has_timed_out = link.up && silent >= cx.t.peer_timeout_ns * link.slow;
            if !link.configured && (!link.up || has_timed_out) && silent >= PROVISIONAL_LIFE_NS {
                self.remove_link(link_id, cx);
                continue;
            }
            if has_timed_out {
                self.note_vanished(link_id);
                self.link_down(link_id, cx);
                continue;
            }
            let lost = link.tx.on_time(&cx.t, now);
            if !lost.is_empty() {
                cx.stats.rto_expired += 1;
                self.events.push_back((link_id, LinkEvent::TimedOut(lost)));
            }
        }
    }

    /// Whether a peer has been up for 2 s, and was heard in the last 2 s.
    pub(super) fn is_settled(link: &Link, cx: &Context) -> bool {
        let now = cx.now.mono;
        let since = link.up_since().unwrap_or(now);
        link.up
            && now.nanos_since(link.last_heard_at) < DUPLICATE_AFTER_NS
            && now.nanos_since(since) >= DUPLICATE_AFTER_NS
    }

    /// Warns about live members that share a node id. Their incarnations differ, so both are
    /// counted. Only settled links are compared, since a restart briefly shows one id twice.
    /// spec: link-13
    pub(crate) fn find_duplicates(&mut self, cx: &mut Context) {
        let mut seen = BTreeMap::from([(cx.me.node, cx.me.incarnation)]);
        for link in self.links.iter() {
            if Self::is_settled(link, cx)
                && let Some(Origin { node, incarnation }) = link.origin()
                && *seen.entry(node).or_insert(incarnation) != incarnation
            {
                let addr = link.addr;
                cx.note(Note::DuplicateNode { node, addr });
            }
        }
    }

    /// Marks a link as down and starts its hellos again. `restarts` is as in [`LinkEvent::Down`].
    fn take_down(&mut self, link_id: usize, restarts: bool, cx: &mut Context) {
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        if !link.up {
            return;
        }
        cx.due.invalidate();
        link.up = false;
        link.confirmed = false;
        // Replication must know from where in its log of counts frames were unacknowledged.
        let in_flight = link.tx.oldest_range();
        link.handshake.hello_due_at = cx.now.mono;
        link.handshake.hello_wait_ns = cx.t.hello_min_ns;
        link.tx.forget();
        // Whether the peer's keepalives are infrequent is learnt again from its next frame.
        link.sparse = false;
        let addr = link.addr;
        let node = link.node().unwrap_or(0);
        self.free_aliases(link_id, cx);
        self.count_peers(cx);
        let was_last = self.links.iter().all(|link| !link.up);
        let event = LinkEvent::Down {
            node,
            in_flight,
            restarts,
            was_last,
        };
        self.events.push_back((link_id, event));
        cx.effect(Effect::PeerDown { addr, node });
    }
}
