//! Builds a driver's sources of peers from the settings.
//!
//! A driver restarts whenever the lease changes hands. The new one starts with the peers that its
//! predecessor published, so it need not wait for discovery.

use std::net::SocketAddr;

use gabion::cluster::{Cluster, Peers};
use gabion::discovery::{KubernetesPeers, PeerAddress, PeerSet};
use gabion::driver::internal::GossipStatus;
use gabion::table::Mem;

use crate::settings::Settings;
use crate::zone::Zone;

/// The discovered peers of the previous driver, as far as it published them.
pub(super) fn previous_peers<M: Mem>(lead: &Zone<M>) -> PeerSet {
    let status = GossipStatus::read(&lead.posted(true).unwrap_or_default());
    let listed = status.peers.iter().filter(|peer| peer.configured);
    listed
        .filter_map(|peer| peer.address.parse().ok())
        .collect()
}

/// The peer sources that the settings name.
pub(super) fn peers(settings: &Settings, bind: SocketAddr, remembered: PeerSet) -> Peers {
    let first = settings
        .dns
        .iter()
        .map(|(name, port)| PeerAddress::new(name, *port));
    Peers {
        listed: settings.listed_peers(),
        dns: first.chain(settings.more_dns.clone()).collect(),
        file: settings.peers_file.clone(),
        other: settings.kubernetes.wanted().map(|(watched, place, max)| {
            let pods = KubernetesPeers::new(watched, place, bind, settings.self_addr);
            Box::new(pods.capacity(max)) as _
        }),
        remembered,
    }
}

/// Moves to a port that the kernel chooses, and makes a peer of whoever takes the configured one.
pub(super) fn vacate_port(cluster: &mut Cluster) {
    let configured = cluster.self_addr.take().unwrap_or(cluster.bind);
    if configured.port() != 0 && !configured.ip().is_unspecified() {
        cluster.peers.listed.push(configured.into());
    }
    cluster.bind.set_port(0);
}
