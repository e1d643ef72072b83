//! The hosts from which a member without a gossip key takes frames.
//!
//! Without a key, nothing in a frame shows who sent it, so the member goes by the source address.
//! It accepts the hosts of its peer set, and ignores and never answers any other. The handshake
//! then shows that the sender also receives at that address, which defeats blind spoofing.
//!
//! Ports are not compared. A process that replaces another uses a second port for a while, and NAT
//! changes source ports.
//!
//! A host stays accepted for [`FORMER_PEER_NS`] after it has left the list, because discovery drops
//! a stopping member before that member has handed over its counts.
// defines: link-5

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use gabion_rule::Monotonic;

use crate::limits::{FORMER_PEER_NS, MAX_FORMER_PEERS, MAX_UNLISTED_SENDERS, SECOND};
use crate::membership::address::canonical;

/// How long an ignored sender is reported after its last frame.
const SENDER_MEMORY_NS: u64 = 60 * SECOND;
/// How long a sender goes unreported while discovery has yet to give its first peer set.
const FIRST_SET_NS: u64 = 5 * SECOND;

/// A host that has left the list of peers, and is still accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerPeer {
    /// Its address.
    pub host: IpAddr,
    /// When it stops being accepted.
    pub until: Monotonic,
}

/// A host whose frames were ignored.
#[derive(Debug)]
struct Sender {
    /// The source of its first frame.
    addr: SocketAddr,
    first_at: Monotonic,
    last_at: Monotonic,
}

#[derive(Debug, Default)]
pub(crate) struct Allowlist {
    /// The hosts of the peer set; `None` until there is one.
    peers: Option<BTreeSet<IpAddr>>,
    /// Hosts that are accepted although they have no link, such as this member's own.
    others: BTreeSet<IpAddr>,
    /// Until when each host that has left those two sets is accepted.
    former: BTreeMap<IpAddr, Monotonic>,
    senders: BTreeMap<IpAddr, Sender>,
}

impl Allowlist {
    pub(crate) fn set_peers(&mut self, peers: &[SocketAddr], now: Monotonic) {
        let hosts = peers.iter().map(|peer| peer.ip().to_canonical());
        let before = self.peers.replace(hosts.collect()).unwrap_or_default();
        self.keep_for_a_while(before, now);
    }

    pub(crate) fn set_others(&mut self, hosts: &BTreeSet<IpAddr>, now: Monotonic) {
        if self.others != *hosts {
            let before = std::mem::replace(&mut self.others, hosts.clone());
            self.keep_for_a_while(before, now);
        }
    }

    /// Starts the grace period of the hosts that were listed `before`, and are not any more.
    fn keep_for_a_while(&mut self, before: BTreeSet<IpAddr>, now: Monotonic) {
        self.former.retain(|_, until| now < *until);
        let until = now + FORMER_PEER_NS;
        for host in before {
            if !self.is_listed(host) {
                self.add_former(FormerPeer { host, until });
            }
        }
    }

    /// If there is no room, the host whose time ends first is dropped.
    pub(crate) fn add_former(&mut self, peer: FormerPeer) {
        let until = self.former.entry(peer.host).or_default();
        *until = peer.until.max(*until);
        if self.former.len() > MAX_FORMER_PEERS
            && let Some((&oldest, _)) = self.former.iter().min_by_key(|(_, until)| **until)
        {
            self.former.remove(&oldest);
        }
    }

    fn is_listed(&self, host: IpAddr) -> bool {
        let mut lists = self.peers.iter().chain([&self.others]);
        lists.any(|list| list.contains(&host))
    }

    pub(crate) fn accepts(&self, from: SocketAddr, now: Monotonic) -> bool {
        let host = from.ip().to_canonical();
        let until = self.former.get(&host);
        self.is_listed(host) || until.is_some_and(|until| now < *until)
    }

    /// Records an ignored frame. Returns the address under which to report its sender, if any.
    pub(crate) fn on_ignored(&mut self, from: SocketAddr, now: Monotonic) -> Option<SocketAddr> {
        let addr = canonical(from);
        let mut senders = std::mem::take(&mut self.senders);
        senders.retain(|_, sender| self.is_still_ignored(sender, now));
        self.senders = senders;
        if self.senders.len() >= MAX_UNLISTED_SENDERS && !self.senders.contains_key(&addr.ip()) {
            return None;
        }
        let sender = self.senders.entry(addr.ip()).or_insert(Sender {
            addr,
            first_at: now,
            last_at: now,
        });
        sender.last_at = now;
        let sender = &self.senders[&addr.ip()];
        self.is_reported(sender).then_some(sender.addr)
    }

    fn is_still_ignored(&self, sender: &Sender, now: Monotonic) -> bool {
        now < sender.last_at + SENDER_MEMORY_NS && !self.accepts(sender.addr, now)
    }

    /// A starting member hears its peers before discovery has named them, which is no fault.
    fn is_reported(&self, sender: &Sender) -> bool {
        self.peers.is_some() || sender.last_at >= sender.first_at + FIRST_SET_NS
    }

    /// The senders that were ignored in the last minute, and have not been listed since.
    pub(crate) fn ignored(&self, now: Monotonic) -> impl Iterator<Item = SocketAddr> + '_ {
        self.senders
            .values()
            .filter(move |sender| self.is_still_ignored(sender, now) && self.is_reported(sender))
            .map(|sender| sender.addr)
    }

    pub(crate) fn former(&self, now: Monotonic) -> impl Iterator<Item = FormerPeer> + '_ {
        self.former
            .iter()
            .map(|(&host, &until)| FormerPeer { host, until })
            .filter(move |peer| now < peer.until && !self.is_listed(peer.host))
    }
}
