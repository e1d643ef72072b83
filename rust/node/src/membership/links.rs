//! The table of links, with lookups by index, by address and by verified session. It also rotates
//! which link sends next, and tracks the highest sequence number used. spec: link-1, link-3

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gabion_wire::{Header, Origin};

use crate::membership::address::canonical;
use crate::membership::link::{Link, Peer};

#[derive(Debug, Default)]
pub(crate) struct Links {
    slots: Vec<Option<Link>>,
    by_address: BTreeMap<SocketAddr, usize>,
    by_session: BTreeMap<(Origin, u32), usize>,
    /// The largest sequence number used on any link.
    used_seq: u64,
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
        self.slots.len()
    }

    pub(crate) fn get(&self, at: usize) -> Option<&Link> {
        self.slots.get(at)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, at: usize) -> Option<&mut Link> {
        self.slots.get_mut(at)?.as_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.slots.iter().filter_map(Option::as_ref)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.slots.iter_mut().filter_map(Option::as_mut)
    }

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
            let at = self.at_address(from)?;
            Some(self.get(at)?.alias_of.unwrap_or(at))
        })
    }

    pub(super) fn insert(&mut self, mut link: Link) -> usize {
        let at = match self.slots.iter().position(Option::is_none) {
            Some(free) => free,
            None => {
                self.slots.push(None);
                self.slots.len() - 1
            }
        };
        self.by_address.insert(link.addr, at);
        link.id = at;
        self.slots[at] = Some(link);
        at
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.set_peer(at, None);
        if let Some(link) = self.slots[at].take() {
            self.by_address.remove(&link.addr);
        }
    }

    /// Replaces the verified session of a link.
    pub(super) fn set_peer(&mut self, at: usize, peer: Option<Peer>) {
        let Some(link) = &mut self.slots[at] else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut link.peer, peer) {
            self.by_session.remove(&(old.origin, old.session));
        }
        if let Some(new) = &link.peer {
            self.by_session.insert((new.origin, new.session), at);
        }
    }

    /// A sequence number above all that were used on any link.
    pub(super) fn unused_seq(&self) -> u64 {
        self.used_seq + 1
    }

    pub(crate) fn reserve_seq(&mut self, seq: u64) {
        self.used_seq = self.used_seq.max(seq);
    }

    /// The link that gets the first chance to send. spec: link-10
    pub(crate) fn turn(&self) -> usize {
        self.turn
    }

    /// A link sent a frame, so the turn passes to the next one unless it `goes_on`.
    pub(super) fn pass_turn(&mut self, at: usize, goes_on: bool) {
        self.reserve_seq(self.get(at).map_or(0, |link| link.tx.next_seq - 1));
        let next = if goes_on { at } else { at + 1 };
        self.turn = next % self.slots.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn add(links: &mut Links, port: u16) -> usize {
        links.insert(Link::new(
            addr(port),
            true,
            links.unused_seq(),
            0,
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
            since_ns: 0,
        })
    }

    #[test]
    fn a_proven_session_is_found_from_any_address_until_it_is_replaced_or_removed() {
        let mut links = Links::new(0);
        let (first, second) = (add(&mut links, 1), add(&mut links, 2));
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
        let (first, second) = (add(&mut links, 1), add(&mut links, 2));
        links.get_mut(first).unwrap().tx.next_seq += 5;
        links.pass_turn(first, false);
        assert_eq!((links.turn(), links.unused_seq()), (second, 16));
    }
}
