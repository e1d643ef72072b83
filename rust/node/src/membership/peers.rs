//! The life cycle of links: changes to the peer set, handshakes, and peers going up and down.
//! spec: link-2 to link-6, link-13
//!
//! A session is trusted only after it has echoed a nonce. Until then, replies to its address total
//! at most [`UNPROVEN_REPLY_FACTOR`] times the bytes received from it. An address in the peer set
//! also gets periodic hellos, whatever it has sent. When two addresses lead to one member, only one
//! link is used.

use std::net::SocketAddr;

use gabion_wire::{Header, Hello, Origin, ReplayWindow, WireError};

use crate::api::{Effect, Note};
use crate::context::Context;
use crate::limits::{MAX_PEERS, SECOND, UNPROVEN_REPLY_FACTOR};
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
        let mut wanted: Vec<SocketAddr> = set.iter().map(|a| canonical(*a)).collect();
        wanted.sort_unstable();
        wanted.dedup();
        cx.peers_left_out = wanted.len().saturating_sub(MAX_PEERS) as u64;
        if cx.peers_left_out > 0 {
            cx.stats.refused_peers += cx.peers_left_out;
            wanted.truncate(MAX_PEERS);
            cx.note(Note::TooManyPeers);
        }
        for at in 0..self.links.len() {
            let gone = self
                .links
                .get(at)
                .is_some_and(|l| l.configured && wanted.binary_search(&l.addr).is_err());
            if gone {
                self.remove_link(at, cx);
            }
        }
        for addr in wanted {
            match self.links.at_address(addr) {
                Some(at) => {
                    if let Some(link) = self.links.get_mut(at) {
                        link.configured = true;
                    }
                }
                None => {
                    self.add_link(addr, true, cx);
                }
            }
        }
        self.count_peers(cx);
    }

    fn add_link(&mut self, addr: SocketAddr, configured: bool, cx: &mut Context) -> usize {
        // Start above every number used, so a peer that remembers this session sees no replays.
        let seq = self.links.unused_seq();
        let link = Link::new(addr, configured, seq, cx.now.mono_ns, &cx.t);
        cx.due.invalidate();
        let at = self.links.insert(link);
        self.events.push_back((at, LinkEvent::Added));
        at
    }

    pub(super) fn remove_link(&mut self, at: usize, cx: &mut Context) {
        self.link_down(at, cx);
        cx.due.invalidate();
        self.links.remove(at);
        self.events.push_back((at, LinkEvent::Removed));
        self.free_aliases(at, cx);
    }

    /// Reactivates the links that were unused because `at` led to the same member.
    fn free_aliases(&mut self, at: usize, cx: &Context) {
        let now = cx.now.mono_ns;
        let seq = self.links.unused_seq();
        for link in self.links.iter_mut().filter(|l| l.alias_of == Some(at)) {
            link.alias_of = None;
            link.tx.next_seq = seq;
            link.handshake.hello_next_ns = now;
        }
    }

    /// Creates a provisional link for a source outside the peer set, if allowed. spec: link-5
    pub(super) fn provisional(&mut self, from: SocketAddr, cx: &mut Context) -> Option<usize> {
        let others = self.links.iter().filter(|l| !l.configured).count();
        if !cx.t.accept_unknown_sources || others >= cx.t.max_provisional_links {
            cx.stats.refused_provisional += 1;
            cx.stats.drop_frame(WireError::UnknownSource);
            return None;
        }
        Some(self.add_link(canonical(from), false, cx))
    }

    /// Handles a hello: schedules a reply, and verifies the sender if it echoes a nonce.
    pub(crate) fn on_hello(
        &mut self,
        at: usize,
        h: &Header,
        hello: &Hello,
        bytes: usize,
        cx: &mut Context,
    ) {
        cx.stats.hellos_in += 1;
        cx.due.invalidate();
        let now = cx.now.mono_ns;
        // The echo may match another link's nonce, if the peer replies from another address.
        let proven = self
            .links
            .iter()
            .find(|l| l.handshake.my_nonce != 0 && hello.echo == Some(l.handshake.my_nonce))
            .map(Link::id);
        let name = Origin {
            node: h.node,
            incarnation: h.incarnation,
        };
        if let Some(link) = self.links.get_mut(at) {
            link.handshake.unproven_in += bytes as u64;
            let known = link.handshake.peer_nonce == Some(hello.nonce);
            if !known || !link.up {
                link.presence = Presence::running(cx);
            }
            link.handshake.peer_nonce = Some(hello.nonce);
            let first = !known || link.handshake.echoed != Some(hello.nonce);
            let again = !link.confirmed && now >= link.handshake.replied_ns + cx.t.hello_min_ns / 2;
            if proven.is_none() || first || again {
                link.handshake.hello_owed = true;
            }
        }
        if let Some(proved) = proven {
            self.prove(proved, name, h.session, cx);
        }
        if hello.wants_digests && self.links.get(at).is_some_and(Link::is_up) {
            self.events.push_back((at, LinkEvent::WantsDigests));
        }
    }

    /// Notes that some member runs at an address, although its hello cannot be accepted.
    pub(crate) fn on_refused_hello(&mut self, from: SocketAddr, cx: &Context) {
        let at = self.links.at_address(canonical(from));
        if let Some(link) = at.and_then(|at| self.links.get_mut(at)) {
            link.presence = Presence::running(cx);
        }
    }

    /// Notes that a peer has announced its stop, under each of its addresses.
    pub(super) fn on_stop(&mut self, at: usize, cx: &Context) {
        for link in self.links.iter_mut() {
            if link.id == at || link.alias_of == Some(at) {
                link.presence = Presence {
                    at_ns: cx.now.cluster_ns,
                    has_stopped: true,
                };
            }
        }
    }

    /// Installs a newly verified session on a link.
    fn prove(&mut self, at: usize, name: Origin, session: u32, cx: &mut Context) {
        let now = cx.now.mono_ns;
        let same = self
            .links
            .get(at)
            .is_some_and(|l| l.is_peer(name.node, name.incarnation, session));
        if same {
            self.restarted_in_place(at, cx);
            self.heard(at, cx);
            return;
        }
        if let Some(other) = self.links.of_session(name, session)
            && !self.prefer(at, other, cx)
        {
            return;
        }
        self.link_down(at, cx);
        self.take_down_same_node(at, name.node, cx);
        let above = self.links.unused_seq();
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        link.tx.next_seq = link.tx.next_seq.max(above);
        self.events.push_back((
            at,
            LinkEvent::Proven {
                old: link.origin(),
                new: name,
            },
        ));
        if link.peer.is_some() {
            // Replace the nonce, so that a recorded hello of the previous peer cannot be replayed.
            link.handshake.my_nonce = 0;
        }
        let peer = Peer {
            nonce: link.handshake.peer_nonce,
            origin: name,
            session,
            window: ReplayWindow::new(name.incarnation, session),
            since_ns: now,
            has_left: false,
        };
        link.confirmed = false;
        link.tx.restart();
        link.rx = crate::membership::acks::Rx::default();
        link.relaying.forget_peer();
        link.status = Default::default();
        link.differences = Default::default();
        link.enforces = Vec::new();
        link.ordinal = None;
        link.presence = Presence::running(cx);
        self.links.set_peer(at, Some(peer));
        self.heard(at, cx);
    }

    /// Takes down other links to the same node id once a new process is verified. Their addresses
    /// may now lead to the new process, which would read two links as one sequence. A process that
    /// is still alive answers the next hello and comes back up. spec: link-16
    fn take_down_same_node(&mut self, at: usize, node: u64, cx: &mut Context) {
        for other in (0..self.links.len()).filter(|other| *other != at) {
            let link = self.links.get(other);
            if link.is_some_and(|l| l.up && l.origin().is_some_and(|o| o.node == node)) {
                self.link_down(other, cx);
            }
        }
    }

    /// Handles a peer with the same incarnation and session but a new nonce. It may be a new
    /// process whose session was not raised, so its sequence numbers start again.
    fn restarted_in_place(&mut self, at: usize, cx: &mut Context) {
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        let nonce = link.handshake.peer_nonce;
        let Some(peer) = link.peer.as_mut().filter(|p| p.nonce != nonce) else {
            return;
        };
        peer.nonce = nonce;
        link.status.restart();
        link.differences = Default::default();
        link.enforces = Vec::new();
        link.ordinal = None;
        peer.window = ReplayWindow::new(peer.origin.incarnation, peer.session);
        link.rx = crate::membership::acks::Rx::default();
        link.tx.restart();
        link.confirmed = false;
        self.take_down(at, true, cx);
        self.events.push_back((at, LinkEvent::Restarted));
    }

    /// Resolves two links that lead to one member. True if `new` takes over from `old`.
    fn prefer(&mut self, new: usize, old: usize, cx: &mut Context) -> bool {
        let is_new_configured = self.links.get(new).is_some_and(|l| l.configured);
        let is_old_configured = self.links.get(old).is_some_and(|l| l.configured);
        let up = self.links.get(old).is_some_and(|l| l.up);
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
    pub(super) fn heard(&mut self, at: usize, cx: &mut Context) {
        let now = cx.now.mono_ns;
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        link.last_in_ns = now;
        if link.up {
            return;
        }
        cx.due.invalidate();
        link.up = true;
        link.status.resend();
        link.caught_up = false;
        link.handshake.hello_wait_ns = cx.t.hello_min_ns;
        link.handshake.hello_next_ns = now + cx.t.hello_min_ns;
        let addr = link.addr;
        let Some(name) = link.origin() else {
            return;
        };
        link.keepalive_next_ns = now + cx.t.idle_heartbeat_ns * (1 + at as u64 % link.slow);
        if let Some(peer) = link.peer.as_mut() {
            peer.since_ns = now;
        }
        self.count_peers(cx);
        cx.effect(Effect::PeerUp {
            addr,
            node: name.node,
            incarnation: name.incarnation,
        });
        self.events.push_back((at, LinkEvent::Up(name)));
    }

    /// Marks a link as down, because its peer has said that it stops.
    pub(crate) fn on_leave(&mut self, at: usize, cx: &mut Context) {
        if let Some(peer) = self.links.get_mut(at).and_then(|link| link.peer.as_mut()) {
            peer.has_left = true;
        }
        self.link_down(at, cx);
    }

    /// Marks a link as down, because its peer is silent, replaced or removed.
    pub(crate) fn link_down(&mut self, at: usize, cx: &mut Context) {
        self.take_down(at, false, cx);
    }

    /// Whether a hello may be sent in reply. Replies to unverified sources are limited by bytes and
    /// by rate. spec: link-4
    pub(super) fn may_reply(&mut self, at: usize, cx: &mut Context) -> bool {
        let Some(link) = self.links.get_mut(at) else {
            return false;
        };
        let now = cx.now.mono_ns;
        if link.handshake.replied_ns > 0 && now < link.handshake.replied_ns + REPLY_GAP_NS {
            return false;
        }
        if link.up {
            return true;
        }
        let within = link.handshake.unproven_out + HELLO_FRAME_BYTES
            <= UNPROVEN_REPLY_FACTOR * link.handshake.unproven_in;
        let free = link.configured;
        if !within || (!free && !self.flood.take_reply(now)) {
            link.handshake.hello_owed = false;
            cx.stats.refused_replies += 1;
            return false;
        }
        true
    }

    /// Runs the timers of due links: silent peers, expired provisional links and lost frames.
    pub(crate) fn links_on_time(&mut self, cx: &mut Context) {
        let now = cx.now.mono_ns;
        let mut from = 0;
        while let Some(at) = cx.due.next(from, self.links.len(), now) {
            from = at + 1;
            let Some(link) = self.links.get_mut(at) else {
                continue;
            };
            let silent = now.saturating_sub(link.last_in_ns);
            if !link.configured && !link.up && silent >= PROVISIONAL_LIFE_NS {
                self.remove_link(at, cx);
                continue;
            }
            if link.up && silent >= cx.t.peer_timeout_ns * link.slow {
                self.link_down(at, cx);
                continue;
            }
            let lost = link.tx.on_time(&cx.t, now);
            if !lost.is_empty() {
                cx.stats.rto_expired += 1;
                self.events.push_back((at, LinkEvent::TimedOut(lost)));
            }
        }
    }

    /// Whether a peer has been up for a while and was heard recently.
    pub(super) fn is_settled(link: &Link, cx: &Context) -> bool {
        let now = cx.now.mono_ns;
        let since = link.peer.as_ref().map_or(now, |p| p.since_ns);
        link.up
            && now.saturating_sub(link.last_in_ns) < DUPLICATE_AFTER_NS
            && now.saturating_sub(since) >= DUPLICATE_AFTER_NS
    }

    /// Warns about live members that share a node id. spec: link-13
    pub(crate) fn find_duplicates(&mut self, cx: &mut Context) {
        let mut seen: std::collections::BTreeMap<u64, u64> =
            [(cx.me.node, cx.me.incarnation)].into();
        let mut found = Vec::new();
        for link in self.links.iter().filter(|l| Self::is_settled(l, cx)) {
            let Some(o) = link.origin() else { continue };
            if *seen.entry(o.node).or_insert(o.incarnation) != o.incarnation {
                found.push(Note::DuplicateNode {
                    node: o.node,
                    addr: link.addr,
                });
            }
        }
        for note in found {
            cx.note(note);
        }
    }

    fn take_down(&mut self, at: usize, restarts: bool, cx: &mut Context) {
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        if !link.up {
            return;
        }
        cx.due.invalidate();
        link.up = false;
        link.confirmed = false;
        let in_flight = link.tx.oldest_range();
        link.handshake.hello_next_ns = cx.now.mono_ns;
        link.handshake.hello_wait_ns = cx.t.hello_min_ns;
        link.tx.forget();
        link.sparse = false;
        let addr = link.addr;
        let node = link.origin().map_or(0, |o| o.node);
        self.free_aliases(at, cx);
        self.count_peers(cx);
        let was_last = self.links.iter().all(|l| !l.up);
        self.events.push_back((
            at,
            LinkEvent::Down {
                node,
                in_flight,
                restarts,
                was_last,
            },
        ));
        cx.effect(Effect::PeerDown { addr, node });
    }
}
