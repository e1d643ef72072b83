//! Caches the EndpointSlices of all namespaces, and derives the peer set and any misconfiguration
//! from them.
//!
//! The result does not depend on the order of updates, so members that see the same slices agree on
//! the peers. A namespace that has not been listed yet contributes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::Watched;
use super::names::{GossipPort, ServiceName};
use super::slice::CachedSlice;
use super::watch::Update;
use crate::error::DiscoveryError;
use crate::{PeerSet, canonical, usable};

/// This member's own addresses.
#[derive(Clone, Debug)]
pub(super) struct OwnAddresses {
    addresses: BTreeSet<SocketAddr>,
    /// Whether to prefer IPv6 for dual-stack pods.
    v6: bool,
}

impl OwnAddresses {
    /// Combines the bound address, the advertised address and the pod's IPs.
    pub(super) fn new(bind: SocketAddr, known_as: Option<SocketAddr>, pod: &[IpAddr]) -> Self {
        let of_pod = pod
            .iter()
            .map(|ip| canonical(SocketAddr::new(*ip, bind.port())));
        let first = known_as.map(|addr| addr.ip()).or(pod.first().copied());
        OwnAddresses {
            // An IPv4 socket cannot reach IPv6 addresses. An IPv6 socket may be dual-stack, so it
            // follows the family of the advertised address, or of the pod's primary one.
            v6: bind.is_ipv6() && first.is_none_or(|ip| ip.to_canonical().is_ipv6()),
            addresses: of_pod.chain(known_as).chain([bind]).collect(),
        }
    }

    /// Orders a pod's addresses: the preferred family first, then the lowest.
    fn rank(&self, addr: SocketAddr) -> impl Ord + use<> {
        (addr.is_ipv6() != self.v6, addr)
    }
}

/// The cached slices of one namespace.
#[derive(Debug)]
struct Namespace {
    /// `None` for the member's own namespace until its name is known.
    name: Option<String>,
    /// Whether the initial list has arrived.
    listed: bool,
    slices: BTreeMap<Box<str>, CachedSlice>,
}

/// The address at which a pod is a peer, and whether it is this member's.
struct Pod {
    best: SocketAddr,
    is_own: bool,
}

/// The cached slices of all namespaces.
#[derive(Debug)]
pub(super) struct SliceCache {
    services: Vec<ServiceName>,
    port: GossipPort,
    namespaces: Vec<Namespace>,
    own: OwnAddresses,
    capacity: usize,
    /// The size of the last peer set before it was cut to `capacity`.
    found: usize,
}

/// Misconfigurations to report.
#[derive(Debug, Default)]
pub(super) struct Problems {
    /// A Service has no slices.
    pub(super) missing: Option<DiscoveryError>,
    /// A Service lacks the gossip port.
    pub(super) portless: Option<DiscoveryError>,
    /// There are more peers than the capacity.
    pub(super) crowded: Option<DiscoveryError>,
}

impl SliceCache {
    pub(super) fn new(
        watched: Watched,
        namespaces: Vec<Option<String>>,
        own: OwnAddresses,
        capacity: usize,
    ) -> Self {
        let namespaces = namespaces.into_iter().map(|name| Namespace {
            name,
            listed: false,
            slices: BTreeMap::new(),
        });
        SliceCache {
            services: watched.services,
            port: watched.port,
            namespaces: namespaces.collect(),
            own,
            capacity,
            found: 0,
        }
    }

    /// Applies an update from the watch of the namespace with index `position`.
    pub(super) fn apply(&mut self, position: usize, update: Update) {
        let Some(space) = self.namespaces.get_mut(position) else {
            return;
        };
        match update {
            Update::All(name, slices) => {
                space.name = Some(name);
                space.listed = true;
                space.slices = slices;
            }
            Update::One(name, cached) => {
                space.slices.insert(name, cached);
            }
            Update::Gone(name) => {
                space.slices.remove(&name);
            }
        }
    }

    /// The peers, excluding this member. Endpoints are grouped by pod, so that a pod with several
    /// addresses is one peer, and is left out if any of them is this member's.
    pub(super) fn peers(&mut self) -> PeerSet {
        let mut peers = PeerSet::new();
        let mut pods: BTreeMap<&str, Pod> = BTreeMap::new();
        for cached in self.slices() {
            let Ok(port) = cached.port else { continue };
            for endpoint in &cached.endpoints {
                let addr = canonical(SocketAddr::new(endpoint.ip, port));
                if !usable(&addr) {
                    continue;
                }
                let is_own = self.own.addresses.contains(&addr);
                match &endpoint.pod {
                    // An endpoint that names no pod cannot be grouped, so each address is a peer.
                    None if !is_own => {
                        peers.insert(addr);
                    }
                    None => {}
                    Some(uid) => {
                        let pod = pods.entry(uid).or_insert(Pod { best: addr, is_own });
                        pod.is_own |= is_own;
                        if self.own.rank(addr) < self.own.rank(pod.best) {
                            pod.best = addr;
                        }
                    }
                }
            }
        }
        let others = pods.into_values().filter(|pod| !pod.is_own);
        peers.extend(others.map(|pod| pod.best));
        self.found = peers.len();
        while peers.len() > self.capacity {
            peers.pop_last();
        }
        peers
    }

    /// Every address of every pod, including this member's.
    pub(super) fn hosts(&self) -> BTreeSet<IpAddr> {
        let endpoints = self.slices().flat_map(|cached| &cached.endpoints);
        endpoints.map(|end| end.ip.to_canonical()).collect()
    }

    /// Problems with the slices as of the last [`SliceCache::peers`]; none until every namespace is
    /// listed.
    pub(super) fn problems(&self) -> Problems {
        if !self.namespaces.iter().all(|space| space.listed) {
            return Problems::default();
        }
        Problems {
            missing: self.missing(),
            portless: self.portless(),
            crowded: self.crowded(),
        }
    }

    fn slices(&self) -> impl Iterator<Item = &CachedSlice> {
        self.namespaces.iter().flat_map(|ns| ns.slices.values())
    }

    fn describe_namespaces(&self) -> String {
        let names = self
            .namespaces
            .iter()
            .filter_map(|space| space.name.as_deref());
        let names: Vec<&str> = names.collect();
        format!("namespace {}", names.join(", "))
    }

    /// The slices of a Service, across namespaces.
    fn slices_of<'k>(&'k self, service: &'k ServiceName) -> impl Iterator<Item = &'k CachedSlice> {
        let here = self.namespaces.iter().filter(move |space| {
            let wanted = service.namespace();
            wanted.is_none() || wanted == space.name.as_deref()
        });
        here.flat_map(|space| space.slices.values())
            .filter(move |cached| *cached.service == *service.name)
    }

    fn missing(&self) -> Option<DiscoveryError> {
        let mut lost = Vec::new();
        if self.services.is_empty() && self.slices().next().is_none() {
            lost.push("any Service".to_owned());
        }
        for service in &self.services {
            if self.slices_of(service).next().is_none() {
                lost.push(format!("Service {service}"));
            }
        }
        if lost.is_empty() {
            return None;
        }
        Some(DiscoveryError::NoService {
            services: lost.join(", "),
            namespaces: self.describe_namespaces(),
        })
    }

    /// Reports the Services in which no slice has the gossip port. Placeholder slices have no ports
    /// yet, and so do not count.
    fn portless(&self) -> Option<DiscoveryError> {
        let mut lacking = Vec::new();
        let mut found = None;
        if self.services.is_empty() {
            // Unrelated Services may lack the port, as long as one Service has it.
            if self.slices().any(|cached| cached.port.is_ok()) {
                return None;
            }
            if let Some(cached) = self.slices().find(|cached| !cached.is_placeholder) {
                lacking.push(format!("every Service in {}", self.describe_namespaces()));
                found = cached.port.as_ref().err();
            }
        }
        for service in &self.services {
            let mut slices = self
                .slices_of(service)
                .filter(|cached| !cached.is_placeholder);
            let Some(Err(ports)) = slices.next().map(|cached| &cached.port) else {
                continue;
            };
            if slices.all(|cached| cached.port.is_err()) {
                lacking.push(format!("Service {service}"));
                found = found.or(Some(ports));
            }
        }
        let found = found?.to_string();
        Some(DiscoveryError::NoPort {
            services: lacking.join(", "),
            port: self.port.to_string(),
            found,
        })
    }

    /// Reports an overflow, and names the largest Service, which may have been included by
    /// accident.
    fn crowded(&self) -> Option<DiscoveryError> {
        if self.found <= self.capacity {
            return None;
        }
        let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for space in &self.namespaces {
            let namespace = space.name.as_deref().unwrap_or_default();
            for cached in space.slices.values() {
                *counts.entry((namespace, &cached.service)).or_default() += cached.endpoints.len();
            }
        }
        let ((namespace, service), endpoints) =
            counts.into_iter().max_by_key(|(_, endpoints)| *endpoints)?;
        Some(DiscoveryError::TooManyEndpoints {
            found: self.found,
            capacity: self.capacity,
            largest: format!("Service {namespace}/{service} ({endpoints})"),
        })
    }
}
