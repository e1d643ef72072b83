//! Keeps a link with a channel working when its direct path fails, by sending a copy of each frame
//! through a third member, the *relay*. spec: link-21
//!
//! A third member can pass plain counts on by itself, but a channel needs a conversation between
//! the two ends. The frames are unchanged in their [`Envelope`], so every protocol above the link
//! works as before, and the replay window drops whichever copy arrives second. A relay uses only
//! links that need no detour themselves, so a detour has exactly two hops.

use gabion_wire::{Envelope, Parcel, Piece, peek_header};

use crate::membership::address::address_hash;
use crate::membership::link::Link;
use crate::node::Node;
use crate::node::receive::Path;

/// Whether the peer is up, and has said which release it runs.
fn takes_envelopes(link: &Link) -> bool {
    link.is_up() && link.status().peer().is_some() && !link.is_outdated()
}

/// Whether the peer has announced that it keeps channels.
fn has_channels(link: &Link) -> bool {
    link.status().peer().is_some_and(|status| status.exact)
}

/// Whether an envelope names a link's node id, and whether it names its address.
fn likeness(link: &Link, envelope: &Envelope) -> (bool, bool) {
    let has_node = envelope.node != 0 && link.node() == Some(envelope.node);
    let has_address = address_hash(link.addr()) == envelope.address_hash;
    (has_node, has_address)
}

impl Node {
    /// Sends a copy of a link's frame through a relay, if the frame itself may not arrive.
    pub(super) fn copy_through_relay(&mut self, link_id: usize, frame: &[u8]) {
        let Some(link) = self.membership.links().get(link_id) else {
            return;
        };
        if !self.needs_detour(link) {
            return;
        }
        let links = self.membership.links().iter();
        let relays = Vec::from_iter(links.filter(|other| self.can_relay(other)).map(Link::id));
        if relays.is_empty() {
            return;
        }
        // While the peer does not answer, each copy tries the next relay.
        let is_unanswered = self.is_unanswered(link);
        let turn = link.detour.turn.wrapping_add(usize::from(is_unanswered));
        let relay = relays[turn % relays.len()];
        let now = self.cx.now.mono;
        // The envelope also says for how long this member wants copies in return. If an ack is
        // overdue, the peer's frames may be the ones that are lost.
        let owes_ack = self.channels.is_overdue(link_id, now);
        for (piece, bytes) in pieces(frame) {
            let envelope = Envelope {
                node: link.node().unwrap_or(0),
                address_hash: address_hash(link.addr()),
                is_forwarded: false,
                copies_for_ms: link.copies_wanted_ms(owes_ack, now, &self.cx.t),
                piece,
                bytes: bytes.to_vec(),
            };
            self.parcels.push(relay, &Parcel::Envelope(envelope));
        }
        self.touch(relay);
        if let Some(link) = self.membership.link_mut(link_id) {
            link.detour.turn = turn;
        }
    }

    /// Whether a stopping member must put off its leave message on this link. That message is the
    /// link's last, and the link may still have to relay the leave message for another peer.
    pub(super) fn stays_as_relay(&self, link: &Link) -> bool {
        if !self.channels.is_enabled || !self.can_relay(link) {
            return false;
        }
        let mut others = self.membership.links().iter();
        self.parcels.has_any(link.id())
            || others.any(|other| is_in_service(other) && self.needs_detour(other))
    }

    /// Handles an envelope that has arrived on a link.
    ///
    /// It names its receiver on the way to the relay, and its sender once it `is_forwarded`. It is
    /// dropped if it names an unknown member, or the member that it has just come from.
    pub(super) fn on_envelope(&mut self, from: usize, envelope: Envelope) {
        match self.link_named_by(&envelope) {
            Some(named) if named == from => {}
            Some(sender) if envelope.is_forwarded => self.open_envelope(sender, envelope),
            Some(receiver) => self.forward_envelope(from, receiver, envelope),
            None => {}
        }
    }

    /// Acts as the relay: passes an envelope on, with its sender's name in place of the receiver's.
    fn forward_envelope(&mut self, from: usize, to: usize, envelope: Envelope) {
        let links = self.membership.links();
        let (Some(sender), Some(receiver)) = (links.get(from), links.get(to)) else {
            return;
        };
        // If the link to the receiver needed a detour itself, the frame with this envelope would be
        // copied through a relay too, and the envelope could go round in a circle.
        if !self.can_relay(receiver) || !has_channels(receiver) {
            return;
        }
        let forwarded = Envelope {
            node: sender.node().unwrap_or(0),
            address_hash: address_hash(sender.addr()),
            is_forwarded: true,
            ..envelope
        };
        self.parcels.push(to, &Parcel::Envelope(forwarded));
        self.touch(to);
    }

    /// Acts as the receiver: handles the enclosed frame as if `sender` had sent it directly.
    fn open_envelope(&mut self, sender: usize, envelope: Envelope) {
        let Some(link) = self.membership.link_mut(sender) else {
            return;
        };
        link.detour
            .on_copies_wanted(envelope.copies_for_ms, self.cx.now.mono);
        let addr = link.addr();
        if let Some(frame) = link.detour.assemble(envelope.piece, envelope.bytes) {
            // Most copies are duplicates, which is no reason to count a dropped frame.
            let _ = self.take_frame(addr, &frame, Path::Relayed);
        }
    }

    /// The link that an envelope names. A member that has restarted may have another node id, and a
    /// member behind NAT another address, so either may match. A link that is up is preferred, and
    /// then a match of the node id.
    fn link_named_by(&self, envelope: &Envelope) -> Option<usize> {
        let links = self.membership.links().primary();
        links
            .filter(|link| likeness(link, envelope) != (false, false))
            .max_by_key(|link| (link.is_up(), likeness(link, envelope)))
            .map(Link::id)
    }

    /// Whether a link's frames should be copied. A peer whose status is unknown might take copies,
    /// so a member that starts behind a failed link tries them too.
    fn needs_detour(&self, link: &Link) -> bool {
        if !self.channels.is_enabled {
            return false;
        }
        let is_known = link.is_up() && link.status().peer().is_some();
        if is_known && !(takes_envelopes(link) && has_channels(link)) {
            return false;
        }
        // A detour is in use while either end is known to miss the other's direct frames.
        link.detour.is_in_use(self.cx.now.mono) || self.is_unanswered(link)
    }

    /// Whether a channel's ack, a keepalive or the answer to a hello is overdue.
    fn is_unanswered(&self, link: &Link) -> bool {
        let now = self.cx.now.mono;
        self.channels.is_overdue(link.id(), now) || link.is_overdue(now, &self.cx.t)
    }

    /// Whether envelopes can be sent on a link.
    fn can_relay(&self, link: &Link) -> bool {
        is_in_service(link) && takes_envelopes(link) && !self.needs_detour(link)
    }
}

/// Whether a link is up and still sends. `has_left` means that this member has sent its leave
/// message.
fn is_in_service(link: &Link) -> bool {
    link.is_up() && !link.is_alias() && !link.has_left()
}

/// Splits a frame that does not fit one envelope into halves, labelled with its sequence number.
fn pieces(frame: &[u8]) -> Vec<(Piece, &[u8])> {
    if frame.len() <= Envelope::MAX_BYTES {
        return vec![(Piece::Whole, frame)];
    }
    let seq = peek_header(frame).map_or(0, |header| header.seq);
    let (first, second) = frame.split_at(frame.len() / 2);
    vec![(Piece::First(seq), first), (Piece::Second(seq), second)]
}
