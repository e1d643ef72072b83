//! Finds a cluster's peers at every address of one or more DNS names.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::error::Report;
use crate::listed::{PeerList, Source};
use crate::resolve::{ERROR_KINDS, Resolve, Resolver};
use crate::{Directory, Health, PeerAddress, PeerDiscovery, PeerStream, constant};

/// Peers at every A and AAAA address of a name, such as a Kubernetes headless service. The system's
/// resolver configuration and hosts file apply.
///
/// A dual-stack member appears twice; `gabion-node` recognizes it by its node id.
pub struct DnsPeers {
    names: PeerList,
    /// The resolver, the callback for errors and the statistics.
    source: Source,
}

impl DnsPeers {
    /// Peers at `port` of every address of `name`.
    pub fn new(name: impl Into<String>, port: u16) -> Self {
        Self::many([PeerAddress::new(name, port)])
    }

    /// Peers at every address of several names, each with its own port.
    pub fn many(names: impl IntoIterator<Item = PeerAddress>) -> Self {
        DnsPeers {
            names: names.into_iter().collect(),
            source: Source {
                // The reported age of the peer set is the time since a name last resolved.
                ages_with_dns: true,
                ..Source::new(Health::new("dns", &ERROR_KINDS))
            },
        }
    }

    /// Queries these name servers instead of the system's.
    pub fn asking(self, servers: Vec<SocketAddr>) -> Self {
        self.resolving(Resolver::with_servers(servers))
    }

    /// Resolves names with `resolver` instead of the system's configuration.
    pub fn with_resolver(self, resolver: Resolver) -> Self {
        self.resolving(resolver)
    }

    /// Reports problems to `report` instead of the log.
    pub fn reporting(mut self, report: Report) -> Self {
        self.source.report = report;
        self
    }

    fn resolving(mut self, resolver: impl Resolve + 'static) -> Self {
        self.source.resolver = Arc::new(resolver);
        self
    }
}

impl PeerDiscovery for DnsPeers {
    fn peers(self: Box<Self>) -> PeerStream {
        // The list of names never changes; only their addresses do.
        self.source.resolve(constant(self.names))
    }

    fn health(&self) -> Vec<Health> {
        vec![self.source.health.clone()]
    }

    fn directories(&self) -> Vec<Directory> {
        vec![self.source.directory.clone()]
    }
}

#[cfg(test)]
mod tests;
