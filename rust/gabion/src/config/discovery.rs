//! The section `discovery`, which says where a member finds its peers.

use std::net::SocketAddr;
use std::path::PathBuf;

#[cfg(feature = "kubernetes")]
use gabion_discovery::KubernetesPeers;
use gabion_discovery::PeerAddress;
#[cfg(feature = "kubernetes")]
use gabion_discovery::kubernetes::{Environment, GossipPort, ServiceName, Watched, namespace};
#[cfg(feature = "kubernetes")]
use gabion_rule::policy::values::parsed;
use serde::{Deserialize, Deserializer};

use super::values::{address, list, list_with};
use crate::cluster::Peers;

// Without the feature, these values are kept only to see whether they ask for Kubernetes.
#[cfg(not(feature = "kubernetes"))]
type ServiceName = String;
#[cfg(not(feature = "kubernetes"))]
type GossipPort = String;

/// The sources of peer addresses, whose results are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Discovery {
    /// Single peers, by address or by host name.
    #[serde(rename = "static", deserialize_with = "peers")]
    pub listed: Vec<PeerAddress>,
    /// Names that resolve to any number of peers.
    #[serde(deserialize_with = "peers")]
    pub dns: Vec<PeerAddress>,
    /// A file with one peer on each line.
    pub file: Option<PathBuf>,
    /// This member's own address as the others see it.
    #[serde(deserialize_with = "address")]
    pub self_addr: Option<SocketAddr>,
    /// See [`Discovery::uses_kubernetes`].
    kubernetes: Option<bool>,
    #[cfg_attr(feature = "kubernetes", serde(deserialize_with = "namespaces"))]
    #[cfg_attr(not(feature = "kubernetes"), serde(deserialize_with = "list"))]
    namespace_allow: Vec<String>,
    #[serde(deserialize_with = "list")]
    service_allow: Vec<ServiceName>,
    #[cfg_attr(feature = "kubernetes", serde(deserialize_with = "gossip_port"))]
    gossip_port: GossipPort,
    /// The most Kubernetes endpoints that become peers, from `storage.peer_capacity`.
    #[serde(skip)]
    pub peers_max: Option<usize>,
}

impl Discovery {
    /// How many peers to expect before discovery has answered: one for each address and name.
    pub fn members_hint(&self) -> u32 {
        u32::try_from(self.listed.len() + self.dns.len()).unwrap_or(u32::MAX)
    }

    /// Whether there is a source of peers other than Kubernetes.
    pub fn names_peers(&self) -> bool {
        self.members_hint() > 0 || self.file.is_some()
    }

    /// Whether Kubernetes' endpoints are watched. By default they are if a namespace or a Service
    /// is listed.
    pub fn uses_kubernetes(&self) -> bool {
        let is_named = !self.namespace_allow.is_empty() || !self.service_allow.is_empty();
        self.kubernetes.unwrap_or(is_named)
    }

    /// The peer sources of a member that is bound to `bind`.
    ///
    /// In YAML, `static` and `dns` are read alike: an IP address is used as it is, and a host name
    /// belongs to the source `dns`.
    #[cfg_attr(not(feature = "kubernetes"), allow(unused_variables))]
    pub(super) fn into_peers(self, bind: SocketAddr) -> Peers {
        let all = self.listed.iter().chain(&self.dns).cloned();
        let (listed, dns) = all.partition(|peer| peer.socket_addr().is_some());
        Peers {
            listed,
            dns,
            #[cfg(feature = "kubernetes")]
            other: self
                .uses_kubernetes()
                .then(|| Box::new(self.pods(environment(), bind)) as _),
            file: self.file,
            ..Peers::default()
        }
    }
}

#[cfg(feature = "kubernetes")]
impl Discovery {
    /// The namespaces, Services and port to watch in Kubernetes.
    pub fn watched(&self) -> Watched {
        Watched {
            namespaces: self.namespace_allow.clone(),
            services: self.service_allow.clone(),
            port: self.gossip_port.clone(),
        }
    }

    /// The source that finds the peers in Kubernetes, for a member that is bound to `bind`.
    pub fn pods(&self, environment: Environment, bind: SocketAddr) -> KubernetesPeers {
        let most = self.peers_max.unwrap_or(gabion_node::limits::MAX_PEERS);
        KubernetesPeers::new(self.watched(), environment, bind, self.self_addr).capacity(most)
    }
}

/// What the environment says about the pod, and about how to reach the Kubernetes API.
#[cfg(feature = "kubernetes")]
fn environment() -> Environment {
    let environment = Environment::here().with_kubeconfig();
    for notice in environment.notices() {
        tracing::warn!(event = "config_warning", "{notice}");
    }
    environment
}

fn peers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PeerAddress>, D::Error> {
    list_with(deserializer, |text| match text.parse::<PeerAddress>() {
        Ok(peer) if peer.port() == 0 => {
            Err(format!("`{peer}` has port 0; write the peer's gossip port"))
        }
        peer => peer.map_err(|error| error.to_string()),
    })
}

#[cfg(feature = "kubernetes")]
fn namespaces<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    list_with(deserializer, namespace)
}

#[cfg(feature = "kubernetes")]
fn gossip_port<'de, D: Deserializer<'de>>(deserializer: D) -> Result<GossipPort, D::Error> {
    parsed(deserializer, str::parse)
}
