//! Translates the `discovery` section into the library's peer sources.

use std::net::SocketAddr;

use gabion::cluster::Peers;
use gabion::discovery::kubernetes::Place;
use gabion::discovery::KubernetesPeers;

use crate::config::{Discovery, Kubernetes};

/// The peer sources of a member that is bound to `bind`.
pub(crate) fn peers(config: Discovery, bind: SocketAddr) -> Peers {
    let pods = |kubernetes| Box::new(pods(kubernetes, bind, config.self_addr)) as _;
    Peers {
        dns: config.names().collect(),
        listed: config.addresses.into_iter().map(Into::into).collect(),
        file: config.file,
        other: config.kubernetes.map(pods),
        ..Peers::default()
    }
}

fn pods(config: Kubernetes, bind: SocketAddr, own: Option<SocketAddr>) -> KubernetesPeers {
    let place = Place::here().with_kubeconfig();
    for notice in place.notices() {
        tracing::warn!(event = "config_warning", "{notice}");
    }
    let most = config.peers_max.unwrap_or(gabion::node::limits::MAX_PEERS);
    KubernetesPeers::new(config.watched, place, bind, own).capacity(most)
}
