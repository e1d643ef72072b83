//! The outer layer of frames: checks those that arrive, and writes headers, hellos and acks.
//!
//! A frame is either an *introduction*, which has only a hello and is outside the link's sequence,
//! or a *sequenced* frame of a verified session. A verified session's frames are recognised by
//! (node, incarnation, session) from any accepted source, and replies go to the link's address. If
//! two addresses reach one member, the second is unused until the first goes down.
//!
//! The checks run in the order length, cluster, source, rate limit, signature, decoding, session,
//! replay. A frame that fails one changes no count, and only increments a statistic.
//!
//! Without a gossip key, the source must be on the allowlist (link-5). A hello that is blindly
//! spoofed from such a host costs one reply and a *provisional* link (one to an address outside the
//! peer set) for 5 s. Other spoofed frames have no effect unless they carry a member's incarnation
//! and session, which only someone who sees the traffic knows.
// defines: link-6

use std::net::SocketAddr;

use gabion_wire::{
    Auth, FLAG_INTRODUCTION, FLAG_WANT_ACK, Frame, FrameWriter, Header, Hello, Origin, Receiver,
    WireError, decode, peek_header,
};

use crate::api::Note;
use crate::context::Context;
use crate::frame::{KEEPALIVE_EARLY_PART, Plan};
use crate::membership::Membership;

impl Membership {
    /// Makes the frame a keepalive if one is due, or nearly due and the frame is sent anyway. A
    /// member that `forwards` sends keepalives `link.slow` times less often, which bounds their
    /// total rate. spec: link-11
    pub(crate) fn plan_keepalive(
        &mut self,
        link_id: usize,
        forwards: bool,
        plan: &mut Plan,
        cx: &Context,
    ) {
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        let now = cx.now.mono;
        let period_ns = cx.t.idle_heartbeat_ns;
        // A frame that requests an ack has content, and so is sent anyway.
        let early = if plan.wants_ack() {
            period_ns / KEEPALIVE_EARLY_PART
        } else {
            0
        };
        plan.keepalive = now + early >= link.keepalive_due_at;
        if plan.keepalive {
            link.keepalive_due_at = now + period_ns * if forwards { link.slow } else { 1 };
        }
    }

    /// Checks and decodes a datagram, and finds or creates its link. `None` if a rate or link limit
    /// dropped it.
    pub(crate) fn open<'b>(
        &mut self,
        from: SocketAddr,
        bytes: &'b [u8],
        cx: &mut Context,
    ) -> Result<Option<(usize, Frame<'b>)>, WireError> {
        let header = peek_header(bytes)?;
        header.check_cluster(self.cluster)?;
        // The peer set may contain this member's own address.
        if header.node == cx.me.node && header.incarnation == cx.me.incarnation {
            return Err(WireError::OwnNode);
        }
        // This comes before `find`, which recognises a verified session from any address.
        if !self.is_signed() && !self.allowlist.accepts(from, cx.now.mono) {
            if let Some(addr) = self.allowlist.on_ignored(from, cx.now.mono) {
                cx.note(Note::UnlistedSender { addr });
            }
            return Err(WireError::UnknownSource);
        }
        let known = self.links.find(from, &header);
        // Free checks come first, so that they do not use up the budget for unverified frames.
        match (header.is_signed(), self.keys.is_some()) {
            (false, true) => return Err(WireError::NotSigned),
            (true, false) => return Err(WireError::UnexpectedSignature),
            _ => {}
        }
        if !self.is_proven(&header) && !self.admits_unverified(from, known, cx) {
            cx.stats.refused_strangers += 1;
            return Ok(None);
        }
        if let Some(keys) = &self.keys {
            // A sequenced frame's signature covers its receiver, so the frame cannot be replayed to
            // another member or session.
            let me = Receiver {
                node: cx.me.node,
                session: self.session,
            };
            keys.verify(bytes, &me)?;
        }
        let frame = decode(bytes)?;
        Ok(known
            .or_else(|| self.provisional(from, cx))
            .map(|link_id| (link_id, frame)))
    }

    /// Accepts a sequenced frame if it comes from the link's verified session and is not a replay.
    ///
    /// A replay is an error. A frame of another session gives `Ok(false)` and prompts a hello, at
    /// most once in half the shortest hello interval (50 ms by default).
    pub(crate) fn accept(
        &mut self,
        link_id: usize,
        header: &Header,
        len: usize,
        cx: &mut Context,
    ) -> Result<bool, WireError> {
        let now = cx.now.mono;
        let Some(link) = self.links.get_mut(link_id) else {
            return Ok(false);
        };
        if !link.is_peer(header.node, header.incarnation, header.session) {
            // One side has restarted and this session is unverified, so start a handshake.
            // Replies to an unverified source are limited by the bytes that it has sent.
            link.handshake.unproven_in += len as u64;
            if now >= link.handshake.replied_at + cx.t.hello_min_ns / 2 {
                link.handshake.hello_owed = true;
            }
            cx.stats.drop_unproven += 1;
            return Ok(false);
        }
        let Some(peer) = link.peer.as_mut() else {
            return Ok(false);
        };
        let is_first = peer.window.ack(0).is_none();
        peer.window.accept(header)?;
        // The peer drops a status that overtakes the hello which verifies this member, and its
        // first frame shows that it has that hello. No channel opens without the status, so waiting
        // for the first retransmission (240 ms) could leave exact keys without an owner.
        if is_first && link.tx.has_status_in_flight() {
            link.status.resend();
        }
        link.status.is_absent = header.version < gabion_wire::VERSION;
        link.rx.received(header.seq, header.wants_ack(), now, &cx.t);
        self.heard(link_id, cx);
        Ok(true)
    }

    /// Whether a frame claims to belong to a verified session. The signature confirms the claim.
    /// Without keys, only someone who has seen the session's frames can make it.
    fn is_proven(&self, header: &Header) -> bool {
        let name = Origin {
            node: header.node,
            incarnation: header.incarnation,
        };
        !header.is_introduction() && self.links.of_session(name, header.session).is_some()
    }

    /// Applies the rate limit for unverified frames. Each source has a budget, and those outside
    /// the peer set (not `listed`) also share one. spec: link-15
    fn admits_unverified(&mut self, from: SocketAddr, known: Option<usize>, cx: &Context) -> bool {
        let link = known.and_then(|link_id| self.links.get(link_id));
        let listed = link.is_some_and(|link| link.configured);
        self.flood.admits(from, listed, cx.now.mono)
    }

    /// A header from this member. Its send time lets peers compare clocks.
    fn header(&self, seq: u64, flags: u8, cx: &Context) -> Header {
        let sent_at_us = cx.now.cluster.as_nanos() / 1_000;
        let base = Header::new(self.cluster, cx.me.node, cx.me.incarnation, self.session);
        Header {
            flags,
            seq,
            sent_at_us,
            ..base
        }
    }

    /// Writes a hello, echoing the peer's nonce, if one is due: periodically with backoff while a
    /// configured peer does not answer, or in reply to the peer's. spec: link-2
    ///
    /// The backoff grows from 100 ms to 1 s, which bounds the time to notice a healed partition. A
    /// member answers a hello if either nonce has yet to be echoed. It also answers, at most every
    /// 50 ms, until the peer acknowledges a frame. A nonce is replaced when it verifies a different
    /// node, incarnation or session.
    pub(crate) fn write_hello(
        &mut self,
        link_id: usize,
        buf: &mut [u8],
        rng: &mut dyn FnMut() -> u64,
        cx: &mut Context,
    ) -> Option<usize> {
        let now = cx.now.mono;
        let link = self.links.get(link_id)?;
        let timed = link.wants_hello() && now >= link.handshake.hello_due_at && !cx.leaving;
        if !timed && (!link.handshake.hello_owed || !self.may_reply(link_id, cx)) {
            return None;
        }
        // An introduction is outside the link's sequence, so its number is always 1.
        let header = self.header(1, FLAG_INTRODUCTION, cx);
        let link = self.links.get_mut(link_id)?;
        // A nonce of 0 means that none has been drawn.
        while link.handshake.my_nonce == 0 {
            link.handshake.my_nonce = rng();
        }
        if timed {
            link.handshake.hello_due_at = now + link.handshake.hello_wait_ns;
            link.handshake.hello_wait_ns =
                (link.handshake.hello_wait_ns * 2).min(cx.t.hello_max_ns);
        }
        link.handshake.hello_owed = false;
        link.handshake.replied_at = now;
        link.handshake.echoed = link.handshake.peer_nonce;
        // The receiver's session may be unknown, so an introduction's signature is not bound to it.
        let auth = self.keys.as_ref().map(|ring| Auth {
            ring,
            receiver: Receiver::UNKNOWN,
        });
        let mut w = FrameWriter::new(buf, &header, auth).ok()?;
        let hello = Hello {
            nonce: link.handshake.my_nonce,
            echo: link.handshake.peer_nonce,
            // Asks the peer for all its digests, to find the counts that this member lacks.
            wants_digests: std::mem::take(&mut link.handshake.ask_digests),
        };
        w.hello(&hello).ok()?;
        let len = w.finish();
        // Counts towards the cap on what is sent to an unverified address.
        if !link.up {
            link.handshake.unproven_out += len as u64;
        }
        cx.stats.hellos_out += 1;
        Some(len)
    }

    /// Writes the header of a link's next sequenced frame, and its ack.
    pub(crate) fn begin_frame<'b>(
        &'b self,
        link_id: usize,
        plan: &Plan,
        flags: u8,
        buf: &'b mut [u8],
        cx: &Context,
    ) -> Option<FrameWriter<'b>> {
        let link = self.links.get(link_id)?;
        let peer = link.peer.as_ref()?;
        let flags = flags | if plan.wants_ack() { FLAG_WANT_ACK } else { 0 };
        let receiver = Receiver {
            node: peer.origin.node,
            session: peer.session,
        };
        let auth = self.keys.as_ref().map(|ring| Auth { ring, receiver });
        let mut w = FrameWriter::new(buf, &self.header(link.tx.next_seq, flags, cx), auth).ok()?;
        if plan.ack
            && let Some(ack) = peer.window.ack(link.rx.delay_us(cx.now.mono))
        {
            w.ack(&ack).ok()?;
        }
        Some(w)
    }
}
