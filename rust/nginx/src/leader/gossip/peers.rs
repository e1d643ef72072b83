//! Builds a driver's sources of peers from the settings.
//!
//! The new driver starts with the peers that its predecessor published in the first zone of shared
//! memory (`lead`), so it need not wait for DNS or Kubernetes.

use std::net::SocketAddr;

use gabion::cluster::{Cluster, Peers};
use gabion_discovery::PeerSet;
use gabion_driver::GossipStatus;
use gabion_node::FormerPeer;
use gabion_node::limits::FORMER_PEER_NS;
use gabion_rule::Monotonic;
use gabion_table::Mem;

use crate::config::settings::Settings;
use crate::memory::zone::Zone;

/// The discovered peers of the previous driver, as far as it published them.
pub(super) fn previous_peers<M: Mem>(lead: &Zone<M>) -> PeerSet {
    let status = GossipStatus::read(&lead.posted(true).unwrap_or_default());
    let listed = status.peers.iter().filter(|peer| peer.configured);
    listed
        .filter_map(|peer| peer.address.parse().ok())
        .collect()
}

/// The hosts that the previous driver accepted. The new settings may not list them any more, so
/// they stay on the allowlist as if that driver had dropped them at its last status.
pub(super) fn former_peers<M: Mem>(lead: &Zone<M>) -> Vec<FormerPeer> {
    let posted = lead.posted(true).unwrap_or_default();
    let taken_at = Monotonic::from_nanos(posted["taken_mono_ns"].as_u64().unwrap_or(0));
    let mut former = Vec::from_iter(previous_peers(lead).iter().map(|peer| FormerPeer {
        host: peer.ip(),
        until: taken_at + FORMER_PEER_NS,
    }));
    for (host, left_ms) in GossipStatus::read(&posted).former_peers {
        if let Ok(host) = host.parse() {
            let until = taken_at + left_ms * 1_000_000;
            former.push(FormerPeer { host, until });
        }
    }
    former
}

/// The peer sources that the settings name.
pub(super) fn peers(settings: &Settings, bind: SocketAddr, remembered: PeerSet) -> Peers {
    let discovery = &settings.member.discovery;
    let kubernetes = settings.kubernetes.clone();
    Peers {
        listed: discovery.listed.clone(),
        dns: discovery.dns.clone(),
        file: discovery.file.clone(),
        other: kubernetes.map(|place| Box::new(discovery.pods(place, bind)) as _),
        remembered,
        former: Vec::new(),
    }
}

/// Moves to a port that the kernel chooses, and makes a peer of whoever takes the configured one.
///
/// In a binary upgrade the new master needs the configured port, while the old workers still finish
/// requests. As its peer, the old instance can pass their hits on to it.
pub(super) fn vacate_port(cluster: &mut Cluster) {
    let configured = cluster.self_addr.take().unwrap_or(cluster.bind);
    // Port 0 and a wildcard address cannot be sent to.
    if configured.port() != 0 && !configured.ip().is_unspecified() {
        cluster.peers.listed.push(configured.into());
    }
    cluster.bind.set_port(0);
}
