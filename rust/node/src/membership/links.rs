//! The table of links, with lookups by index, by address and by verified session.
//!
//! A frame is matched by its session first, so a peer is still recognised when NAT changes its
//! source address.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_wire::{Header, Origin};

use crate::membership::address::canonical;
use crate::membership::link::{Link, Peer};

#[derive(Debug, Default)]
pub(crate) struct Links {
    /// Indexed by link id. The ids of removed links are reused.
    entries: Vec<Option<Link>>,
    by_address: BTreeMap<SocketAddr, usize>,
    /// The link of each verified session.
    by_session: BTreeMap<(Origin, u32), usize>,
    /// The largest sequence number used on any link. A new link starts above it, so that a peer
    /// which remembers an earlier link does not take the new frames for replays. spec: link-3
    used_seq: u64,
    /// The id of the link that gets the first chance to send the next frame.
    turn: usize,
}

impl Links {
    pub(crate) fn new(used_seq: u64) -> Self {
        Links {
            used_seq,
            ..Links::default()
        }
    }

    /// Every link's index is below this.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, link_id: usize) -> Option<&Link> {
        self.entries.get(link_id)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, link_id: usize) -> Option<&mut Link> {
        self.entries.get_mut(link_id)?.as_mut()
    }

    /// A link that may send frames, because it is no alias and has not sent its leave message.
    pub(crate) fn sender(&self, link_id: usize) -> Option<&Link> {
        self.get(link_id)
            .filter(|link| !link.is_alias() && !link.left)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.entries.iter().filter_map(Option::as_ref)
    }

    /// One link per member: all but aliases.
    pub(crate) fn primary(&self) -> impl Iterator<Item = &Link> {
        self.iter().filter(|link| !link.is_alias())
    }

    /// The primary links that are up.
    pub(crate) fn live(&self) -> impl Iterator<Item = &Link> {
        self.primary().filter(|link| link.up)
    }

    /// The primary links whose peers count as members, because they are in the configured peer set
    /// or up. A configured peer counts while it is down, since it may still be admitting requests.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Link> {
        self.primary().filter(|link| link.configured || link.up)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.entries.iter_mut().filter_map(Option::as_mut)
    }

    /// The link for an address. An IPv4-mapped IPv6 address is looked up as plain IPv4.
    pub(super) fn at_address(&self, addr: SocketAddr) -> Option<usize> {
        self.by_address.get(&canonical(addr)).copied()
    }

    pub(crate) fn of_session(&self, origin: Origin, session: u32) -> Option<usize> {
        self.by_session.get(&(origin, session)).copied()
    }

    /// The link that a frame belongs to: by verified session, or else by address. spec: link-6
    pub(crate) fn find(&self, from: SocketAddr, header: &Header) -> Option<usize> {
        let origin = Origin {
            node: header.node,
            incarnation: header.incarnation,
        };
        self.of_session(origin, header.session).or_else(|| {
            let link_id = self.at_address(from)?;
            // An alias is unused, so its frames go to the member's link that is in use.
            Some(self.get(link_id)?.alias_of.unwrap_or(link_id))
        })
    }

    /// Adds a link under the lowest free id, and returns that id.
    pub(super) fn insert(&mut self, mut link: Link) -> usize {
        let link_id = match self.entries.iter().position(Option::is_none) {
            Some(free) => free,
            None => {
                self.entries.push(None);
                self.entries.len() - 1
            }
        };
        self.by_address.insert(link.addr, link_id);
        link.id = link_id;
        self.entries[link_id] = Some(link);
        link_id
    }

    pub(super) fn remove(&mut self, link_id: usize) {
        self.set_peer(link_id, None);
        if let Some(link) = self.entries[link_id].take() {
            self.by_address.remove(&link.addr);
        }
    }

    /// Replaces the verified session of a link.
    pub(super) fn set_peer(&mut self, link_id: usize, peer: Option<Peer>) {
        let Some(link) = &mut self.entries[link_id] else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut link.peer, peer) {
            self.by_session.remove(&(old.origin, old.session));
        }
        if let Some(new) = &link.peer {
            self.by_session.insert((new.origin, new.session), link_id);
        }
    }

    /// A sequence number above all that were used on any link.
    pub(super) fn unused_seq(&self) -> u64 {
        self.used_seq + 1
    }

    /// Records that sequence numbers up to `seq` are used.
    pub(crate) fn reserve_seq(&mut self, seq: u64) {
        self.used_seq = self.used_seq.max(seq);
    }

    /// The link that gets the first chance to send. spec: link-10
    pub(crate) fn turn(&self) -> usize {
        self.turn
    }

    /// A link sent a frame, so the turn passes to the next one unless it `goes_on`, as a link with
    /// more counts to send does for a few frames.
    pub(super) fn pass_turn(&mut self, link_id: usize, goes_on: bool) {
        self.reserve_seq(self.get(link_id).map_or(0, |link| link.tx.next_seq - 1));
        let next = if goes_on { link_id } else { link_id + 1 };
        self.turn = next % self.entries.len();
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::Monotonic;

    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn add(links: &mut Links, port: u16) -> usize {
        links.insert(Link::new(
            addr(port),
            true,
            links.unused_seq(),
            Monotonic::ZERO,
            &crate::Tunables::default(),
        ))
    }

    fn peer(session: u32) -> Option<Peer> {
        Some(Peer {
            origin: Origin {
                node: 7,
                incarnation: 8,
            },
            session,
            has_left: false,
            window: gabion_wire::ReplayWindow::new(8, session),
            nonce: None,
            since: Monotonic::ZERO,
        })
    }

    #[test]
    fn a_proven_session_is_found_from_any_address_until_it_is_replaced_or_removed() {
        let mut links = Links::new(0);
        let first = add(&mut links, 1);
        let second = add(&mut links, 2);
        let header = |session| Header::new(1, 7, 8, session);
        links.set_peer(second, peer(1));
        assert_eq!(links.find(addr(1), &header(1)), Some(second));
        links.set_peer(second, peer(2));
        assert_eq!(links.find(addr(1), &header(1)), Some(first));
        links.remove(second);
        assert_eq!(links.find(addr(2), &header(2)), None);
        assert_eq!(add(&mut links, 3), second);
    }

    #[test]
    fn sending_passes_the_turn_and_uses_up_sequence_numbers() {
        let mut links = Links::new(10);
        let first = add(&mut links, 1);
        let second = add(&mut links, 2);
        links.get_mut(first).unwrap().tx.next_seq += 5;
        links.pass_turn(first, false);
        assert_eq!((links.turn(), links.unused_seq()), (second, 16));
    }
}
