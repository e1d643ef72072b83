//! Reads the YAML section `discovery`, which says where a member finds its peers, and turns it into
//! the [`Peers`] that gossip starts with.
//!
//! The keys `static` and `dns` are read alike: an IP address is used as it is, and a host name is
//! resolved periodically.
//!
//! A member's *peers* are the other members of its cluster, with which it exchanges counts. There
//! are two steps. `discovery` only parses, when gabiond or the Envoy module reads its
//! configuration. `peers` later builds the sources that the gossip thread will query.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;

#[cfg(feature = "kubernetes")]
use gabion_discovery::KubernetesPeers;
use gabion_discovery::PeerAddress;
#[cfg(feature = "kubernetes")]
use gabion_discovery::kubernetes::{Place, Watched, namespace};
use gabion_rule::policy::MapReader;

use super::address;
use crate::cluster::Peers;

/// The sources of peer addresses, whose results are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    /// Static addresses.
    pub addresses: Vec<SocketAddr>,
    /// Names that are re-resolved periodically: a comma-separated list of `name:port`, split at its
    /// last colon. So `a:1,b:2` is stored as `("a:1,b", 2)`. [`Discovery::names`] lists them.
    pub dns: Option<(String, u16)>,
    /// A file with one address per line.
    pub file: Option<PathBuf>,
    /// What to watch in Kubernetes.
    pub kubernetes: Option<Kubernetes>,
    /// This member's own address as the others see it.
    pub self_addr: Option<SocketAddr>,
}

/// Discovery through Kubernetes EndpointSlices. It needs the feature `kubernetes`.
#[derive(Clone, Debug, PartialEq, Eq)]
// Without the feature no other crate can construct this struct, so the field that the feature adds
// breaks no code.
#[cfg_attr(feature = "kubernetes", derive(Default))]
#[cfg_attr(not(feature = "kubernetes"), non_exhaustive)]
pub struct Kubernetes {
    /// Namespaces, Services and the port.
    #[cfg(feature = "kubernetes")]
    pub watched: Watched,
    /// The most endpoints to use as peers; `None` for as many as gossip supports.
    pub peers_max: Option<usize>,
}

impl Discovery {
    /// Every name to resolve: the host names of `discovery.static`, then `discovery.dns`.
    pub fn names(&self) -> impl Iterator<Item = PeerAddress> + '_ {
        self.dns.iter().flat_map(|(list, port)| {
            let (others, last) = list.rsplit_once(',').unwrap_or(("", list));
            let others = others.split(',').filter_map(|name| name.parse().ok());
            others.chain([PeerAddress::new(last, *port)])
        })
    }

    /// How many peers to expect before discovery has answered: one for each address and name.
    pub fn members_hint(&self) -> u32 {
        u32::try_from(self.addresses.len() + self.names().count()).unwrap_or(u32::MAX)
    }
}

/// Reads the section `discovery`, and reports any errors to `map`. Returns `None` if the section is
/// absent. `peers_max` is the limit on peers from the section `storage`, which bounds the endpoints
/// that are taken from Kubernetes.
pub fn discovery(map: &mut MapReader<'_, '_>, peers_max: Option<usize>) -> Option<Discovery> {
    let mut map = map.map("discovery")?;
    let mut found = Discovery::default();
    let mut names = Vec::new();
    for key in ["static", "dns"] {
        for peer in words(&mut map, key, str::parse::<PeerAddress>) {
            match peer.socket_addr() {
                Some(address) if address.port() == 0 => {
                    map.problem(
                        key,
                        format!("`{address}` has port 0; write the peer's gossip port"),
                    );
                }
                Some(address) => found.addresses.push(address),
                _ => names.push(peer.to_string()),
            }
        }
    }
    // `Discovery::dns` is released as one name and one port, so all names are packed into it:
    // `a:1,b:2` becomes ("a:1,b", 2).
    let names = names.join(",");
    found.dns = names
        .rsplit_once(':')
        .and_then(|(list, port)| Some((list.to_owned(), port.parse().ok()?)));
    found.file = map.text("file").map(PathBuf::from);
    found.self_addr = address(&mut map, "self_addr");
    found.kubernetes = kubernetes(&mut map, peers_max);
    map.finish();
    Some(found)
}

/// Enabled by `kubernetes: true`, or implicitly by listing a namespace or a Service.
#[cfg(feature = "kubernetes")]
fn kubernetes(map: &mut MapReader<'_, '_>, peers_max: Option<usize>) -> Option<Kubernetes> {
    let switch = map.bool("kubernetes");
    let watched = Watched {
        namespaces: words(map, "namespace_allow", namespace),
        services: words(map, "service_allow", str::parse),
        port: word(map, "gossip_port").unwrap_or_default(),
    };
    if let Err(error) = watched.check() {
        map.problem("service_allow", error.to_string());
    }
    let is_named = !watched.namespaces.is_empty() || !watched.services.is_empty();
    if !switch.unwrap_or(is_named) {
        return None;
    }
    Some(Kubernetes { watched, peers_max })
}

/// Without the feature, settings that would enable Kubernetes discovery are an error.
#[cfg(not(feature = "kubernetes"))]
fn kubernetes(map: &mut MapReader<'_, '_>, _peers_max: Option<usize>) -> Option<Kubernetes> {
    let switch = map.bool("kubernetes");
    let namespaces = map.texts("namespace_allow").unwrap_or_default();
    let services = map.texts("service_allow").unwrap_or_default();
    let _ = map.text("gossip_port"); // so that it is not reported as unknown
    if switch.unwrap_or(!namespaces.is_empty() || !services.is_empty()) {
        let why = "this needs the crate's feature kubernetes; enable that, or use static or dns";
        map.problem("kubernetes", why);
    }
    None
}

#[cfg(feature = "kubernetes")]
fn word<T: std::str::FromStr>(map: &mut MapReader<'_, '_>, key: &'static str) -> Option<T>
where
    T::Err: Display,
{
    match map.text(key)?.parse::<T>() {
        Ok(word) => Some(word),
        Err(error) => {
            map.problem(key, error.to_string());
            None
        }
    }
}

/// Parses a list whose items may themselves be separated by commas. Invalid items are reported and
/// left out.
fn words<T, E: Display>(
    map: &mut MapReader<'_, '_>,
    key: &'static str,
    read: impl Fn(&str) -> Result<T, E>,
) -> Vec<T> {
    let mut all = Vec::new();
    let texts = map.texts(key).unwrap_or_default();
    for text in texts.iter().flat_map(|text| text.split(',')).map(str::trim) {
        match read(text) {
            Ok(word) => all.push(word),
            Err(error) => map.problem(key, error.to_string()),
        }
    }
    all
}

/// The peer sources of a member that is bound to `bind`.
#[cfg_attr(not(feature = "kubernetes"), allow(unused_variables))]
pub(super) fn peers(config: Discovery, bind: SocketAddr) -> Peers {
    Peers {
        dns: config.names().collect(),
        listed: config.addresses.into_iter().map(Into::into).collect(),
        file: config.file,
        #[cfg(feature = "kubernetes")]
        other: config
            .kubernetes
            .map(|kubernetes| Box::new(pods(kubernetes, bind, config.self_addr)) as _),
        ..Peers::default()
    }
}

/// Builds the source that finds peers in Kubernetes.
#[cfg(feature = "kubernetes")]
fn pods(config: Kubernetes, bind: SocketAddr, self_addr: Option<SocketAddr>) -> KubernetesPeers {
    // `Place` is what the environment says about the pod, and about how to reach the Kubernetes
    // API.
    let place = Place::here().with_kubeconfig();
    for notice in place.notices() {
        tracing::warn!(event = "config_warning", "{notice}");
    }
    let most = config.peers_max.unwrap_or(gabion_node::limits::MAX_PEERS);
    KubernetesPeers::new(config.watched, place, bind, self_addr).capacity(most)
}
