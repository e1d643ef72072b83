//! Passes what discovery finds to the node.
//!
//! The node contacts the addresses of the peer set. Without a gossip key it also takes frames only
//! from their hosts, and from the further hosts that this module names. spec: link-5

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use gabion_discovery::{Directory, SelfAddress};
use gabion_node::{Input, canonical};
use gabion_pump::Counters;
use gabion_wire::WireError;

use super::Loop;
use crate::address::{can_reach, on_this_host};
use crate::socket::Binder;

/// What the loop keeps between the updates of the node's allowlist.
#[derive(Default)]
pub(super) struct Hosts {
    /// This member's own addresses. In a binary upgrade or a hot restart, the process that it
    /// replaces, or that replaces it, sends from one of them.
    own: BTreeSet<IpAddr>,
    /// How many frames the node had ignored at the last update.
    ignored_frames: u64,
}

impl<T: Counters, B: Binder> Loop<'_, T, B> {
    fn local_addr(&self) -> SocketAddr {
        self.port.local_addr().unwrap_or(self.blueprint.bind)
    }

    /// Gives the node discovery's peer set, without this member, if the set has changed.
    pub(super) fn take_peers(&mut self) {
        let discovery = &mut self.kept.discovery;
        match discovery.peers.has_changed() {
            Ok(false) => return,
            Ok(true) => {}
            Err(_ended) if discovery.has_ended => return,
            // Discovery has just ended. This is counted once, and its last set is still taken.
            Err(_ended) => {
                discovery.has_ended = true;
                self.kept.stats.discovery_ended += 1;
            }
        }
        let set = discovery.peers.borrow_and_update().clone();
        let bound = self.local_addr();
        let me = SelfAddress::new(bound, self.blueprint.self_addr);
        let listed = set.iter().flatten().copied().map(canonical);
        let (mut own, mut others): (Vec<_>, Vec<_>) = listed.partition(|peer| me.is_self(*peer));
        own.push(on_this_host(bound));
        own.extend(self.blueprint.self_addr);
        self.hosts.own = own.iter().map(|addr| addr.ip().to_canonical()).collect();
        self.update_allowlist();
        if set.is_none() {
            return;
        }
        self.kept.stats.peer_sets += 1;
        self.discovered = Some(others.len());
        if let Some(wanted) = self.port.fallback_for() {
            // The address's holder is most likely the instance that this one replaces. Gossiping
            // with it fetches its counts.
            others.push(on_this_host(wanted));
        }
        let now = self.now();
        self.node.handle(Input::Peers(&others), now);
    }

    /// Gives the node the hosts that it accepts beside its peers. If it has ignored frames since
    /// the last call, asks for a new lookup, since they may come from a new member.
    pub(super) fn update_allowlist(&mut self) {
        if self.node.is_signed() {
            return;
        }
        let directories = &self.kept.discovery.directories;
        let mut hosts = self.hosts.own.clone();
        hosts.extend(directories.iter().flat_map(Directory::hosts));
        let now = self.now();
        self.node.set_other_hosts(&hosts, now);
        let ignored_frames = self.node.stats().dropped(WireError::UnknownSource);
        if ignored_frames > self.hosts.ignored_frames {
            self.hosts.ignored_frames = ignored_frames;
            for directory in directories {
                directory.refresh();
            }
        }
    }

    /// Whether a starting member should go on waiting for discovery and for silent peers.
    ///
    /// DNS and Kubernetes can be half a minute behind. Peers then ignore this member, or it knows
    /// only their predecessors. If it became ready meanwhile, a rollout would stop the members that
    /// have the counts. spec: rep-16
    pub(super) fn expects_late_peers(&self) -> bool {
        if self.kept.discovery.directories.is_empty() {
            return false;
        }
        let mut awaited = self.node.awaited_peers().peekable();
        if awaited.peek().is_none() {
            return true;
        }
        // With a key, a peer answers whether or not it lists this member. One that is silent while
        // another answers is therefore down.
        if self.node.is_signed() && self.node.has_met_peer() {
            return false;
        }
        // DNS also gives the IPv6 address of a dual-stack host, which an IPv4 socket never reaches.
        let local = self.local_addr();
        awaited.any(|peer| can_reach(peer, local))
    }
}
