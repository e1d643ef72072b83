//! The simplest source of a cluster's peers: a fixed list of socket addresses.
//!
//! It yields its set once and never changes. For a list with host names, see `ListedPeers`.

use std::net::SocketAddr;

use crate::{Health, PeerDiscovery, PeerSet, PeerStream, canonical, constant, usable};

/// A list of addresses that never changes. With an empty list, the member runs alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StaticPeers {
    peers: PeerSet,
}

impl StaticPeers {
    /// Builds the set, dropping duplicates and unusable addresses (port 0, unspecified, multicast,
    /// broadcast).
    pub fn new(peers: impl IntoIterator<Item = SocketAddr>) -> Self {
        StaticPeers {
            peers: peers.into_iter().map(canonical).filter(usable).collect(),
        }
    }

    /// The peers, in canonical form.
    pub fn set(&self) -> &PeerSet {
        &self.peers
    }
}

impl PeerDiscovery for StaticPeers {
    fn peers(self: Box<Self>) -> PeerStream {
        constant(self.peers)
    }

    fn health(&self) -> Vec<Health> {
        let health = Health::new("static", &[]);
        health.found(self.peers.len());
        vec![health]
    }
}
