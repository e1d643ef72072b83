//! The node's interface to the allowlist, which decides whose frames are taken without a gossip
//! key. [`crate::Input::Peers`] supplies most of its hosts. spec: link-5

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::api::Now;
use crate::membership::allowlist::FormerPeer;
use crate::node::Node;

impl Node {
    /// Sets the hosts that are accepted beside those of the peer set: this member's own, and the
    /// further addresses of its peers. An IPv4 address must not be in its mapped form.
    pub fn set_other_hosts(&mut self, hosts: &BTreeSet<IpAddr>, now: Now) {
        self.membership.allowlist.set_others(hosts, now.mono);
    }

    /// Goes on accepting a host that an earlier node of this member had listed.
    pub fn add_former_peer(&mut self, peer: FormerPeer) {
        self.membership.allowlist.add_former(peer);
    }

    /// The hosts that have left the list, and are still accepted.
    pub fn former_peers(&self, now: Now) -> Vec<FormerPeer> {
        self.membership.allowlist.former(now.mono).collect()
    }

    /// The addresses whose frames were ignored in the last minute, because they are not listed.
    pub fn unlisted_senders(&self, now: Now) -> Vec<SocketAddr> {
        if self.is_signed() {
            return Vec::new();
        }
        self.membership.allowlist.ignored(now.mono).collect()
    }

    /// Whether gossip has a key, which takes the place of the allowlist.
    pub fn is_signed(&self) -> bool {
        self.membership.is_signed()
    }
}
