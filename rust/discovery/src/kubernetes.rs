//! Finds a cluster's members among the pods of Kubernetes Services, by watching EndpointSlices.
//!
//! The peer set follows the slices as they change. Each pod is one peer, however many slices,
//! address families and Services list it. Pods that are not ready are included, because they still
//! gossip. API server failures never remove peers. The only requests are lists and watches of
//! EndpointSlices.
//!
//! [`Environment`] finds the API server and the credentials. Each namespace has a watch, whose
//! updates go into one cache, from which the peer set is derived.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures_util::future::FutureExt;
use futures_util::stream::{self, SelectAll, StreamExt, select_all};

use crate::error::{DiscoveryError, Report, ThrottledReporter, to_log};
use crate::limits::{MAX_NAMESPACES, MAX_PEERS, MAX_SERVICES};
use crate::{Directory, Health, PeerDiscovery, PeerSet, PeerStream, canonical};

mod advice;
mod cache;
mod connection;
mod environment;
mod kubeconfig;
mod names;
mod pod;
mod retry;
mod slice;
mod tap;
mod watch;

use cache::{OwnAddresses, SliceCache};
pub use environment::Environment;
pub use names::{GossipPort, ServiceName, namespace};
use retry::Jitter;
use tap::WatchState;
use watch::{Access, NamespaceWatch, Update};

/// The `kind` labels of the error metric, explained in `docs/operations/troubleshooting.md`.
const KINDS: [&str; 14] = [
    "access",
    "broken_off",
    "expired",
    "forbidden",
    "garbage",
    "no_port",
    "no_service",
    "not_found",
    "reset",
    "server_error",
    "throttled",
    "too_many",
    "unauthorized",
    "unreachable",
];

/// What to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watched {
    /// The namespaces; empty means the member's own. At most 64.
    pub namespaces: Vec<String>,
    /// The Services; empty means all that have the port. A Service without a namespace is looked
    /// for in every watched namespace. At most 256.
    pub services: Vec<ServiceName>,
    /// The gossip port.
    pub port: GossipPort,
}

impl Watched {
    /// Validates the settings.
    ///
    /// # Errors
    /// [`DiscoveryError::Watched`] if they conflict or list too many names.
    pub fn check(&self) -> Result<(), DiscoveryError> {
        if self.namespaces.len() > MAX_NAMESPACES || self.services.len() > MAX_SERVICES {
            let why = format!(
                "at most {MAX_NAMESPACES} namespaces and {MAX_SERVICES} Services can be watched"
            );
            return Err(DiscoveryError::Watched { why });
        }
        let outside = self.services.iter().find(|service| {
            let namespace = service.namespace();
            !self.namespaces.is_empty()
                && namespace
                    .is_some_and(|name| !self.namespaces.iter().any(|allowed| allowed == name))
        });
        if let Some(service) = outside {
            let why = format!(
                "namespace_allow lacks the namespace of Service {service}; add it there, or leave \
                 namespace_allow out"
            );
            return Err(DiscoveryError::Watched { why });
        }
        Ok(())
    }

    /// The namespaces to watch: the configured ones, or else those of the configured Services.
    /// `None` stands for the member's own, whose name is known only after connecting.
    fn namespaces(&self) -> Vec<Option<String>> {
        if !self.namespaces.is_empty() {
            let named = self.namespaces.iter().collect::<BTreeSet<_>>().into_iter();
            return named.cloned().map(Some).collect();
        }
        let of_services = self
            .services
            .iter()
            .map(|service| service.namespace.clone());
        let mut all: BTreeSet<Option<String>> = of_services.collect();
        if all.is_empty() {
            all.insert(None);
        }
        all.into_iter().collect()
    }
}

/// Peers from the endpoints of Kubernetes Services.
pub struct KubernetesPeers {
    watched: Watched,
    /// How the API server is reached.
    access: Access,
    /// This member's addresses, by which its own pod is left out.
    own: OwnAddresses,
    capacity: usize,
    report: Report,
    health: Health,
    directory: Directory,
    /// Seeds the jitter of retries. Each namespace adds its index, so that they retry apart.
    seed: u64,
}

impl KubernetesPeers {
    /// Watches `watched` in the cluster that `environment` describes. The member is recognized by
    /// `bind`, `self_addr` and the pod's addresses.
    pub fn new(
        watched: Watched,
        environment: Environment,
        bind: SocketAddr,
        self_addr: Option<SocketAddr>,
    ) -> Self {
        let own = OwnAddresses::new(
            canonical(bind),
            self_addr.map(canonical),
            environment.pod_ips(),
        );
        Self::with_access(watched, Access::At(Box::new(environment)), own)
    }

    fn with_access(watched: Watched, access: Access, own: OwnAddresses) -> Self {
        KubernetesPeers {
            watched,
            access,
            own,
            capacity: MAX_PEERS,
            report: to_log(),
            health: Health::new("kubernetes", &KINDS),
            directory: Directory::default(),
            seed: retry::random_seed(),
        }
    }

    /// Limits the number of peers; the rest are dropped and reported.
    pub fn capacity(mut self, peers: usize) -> Self {
        self.capacity = peers.min(MAX_PEERS);
        self
    }

    /// Reports problems to `report` instead of the log.
    pub fn reporting(mut self, report: Report) -> Self {
        self.report = report;
        self
    }

    /// Seeds the retry jitter, for reproducible runs.
    pub fn seeded(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }
}

impl PeerDiscovery for KubernetesPeers {
    fn peers(self: Box<Self>) -> PeerStream {
        let reporter = || ThrottledReporter::new(self.report.clone(), self.health.clone());
        let names = self.watched.namespaces();
        let mut namespaces = Vec::with_capacity(names.len());
        let mut watches = Vec::with_capacity(names.len());
        for (index, name) in names.into_iter().enumerate() {
            let jitter = Jitter::new(self.seed.wrapping_add(index as u64));
            let services = match &name {
                Some(name) => names::within(&self.watched.services, name),
                // The name of the member's own namespace is not known yet, so its watch picks the
                // Services after connecting.
                None => self.watched.services.clone(),
            };
            if services.is_empty() && !self.watched.services.is_empty() {
                // Only Services of other namespaces are wanted.
                continue;
            }
            let watch = NamespaceWatch::new(
                self.access.clone(),
                name.clone(),
                services,
                self.watched.port.clone(),
                reporter(),
                WatchState::new(self.health.clone(), jitter),
            );
            let position = namespaces.len();
            namespaces.push(name);
            watches.push(
                stream::unfold(watch, move |mut watch| async move {
                    let update = watch.next().await;
                    Some(((position, update), watch))
                })
                .boxed(),
            );
        }
        let combined = Watches {
            cache: SliceCache::new(self.watched, namespaces, self.own, self.capacity),
            updates: select_all(watches),
            missing: reporter(),
            portless: reporter(),
            crowded: reporter(),
            health: self.health,
            directory: self.directory,
            last: None,
        };
        Box::pin(stream::unfold(combined, |mut combined| async move {
            let set = combined.next().await?;
            Some((set, combined))
        }))
    }

    fn health(&self) -> Vec<Health> {
        vec![self.health.clone()]
    }

    fn directories(&self) -> Vec<Directory> {
        vec![self.directory.clone()]
    }
}

/// The updates of one namespace, each with the namespace's position in the cache.
type Watch = stream::BoxStream<'static, (usize, Update)>;

/// Combines the watches of all namespaces into peer sets.
struct Watches {
    cache: SliceCache,
    updates: SelectAll<Watch>,
    /// Reports Services without slices. Each kind of problem has its own reporter, since a reporter
    /// only throttles repeats of its last error.
    missing: ThrottledReporter,
    /// Reports Services without the gossip port.
    portless: ThrottledReporter,
    /// Reports more peers than the capacity.
    crowded: ThrottledReporter,
    health: Health,
    /// Gets every address of every pod.
    directory: Directory,
    /// The set that was last yielded.
    last: Option<PeerSet>,
}

impl Watches {
    /// The next set that differs from the last one.
    async fn next(&mut self) -> Option<PeerSet> {
        loop {
            let (position, update) = self.updates.next().await?;
            self.cache.apply(position, update);
            // A rollout changes many slices at once, so all pending updates are applied together.
            while let Some(Some((position, update))) = self.updates.next().now_or_never() {
                self.cache.apply(position, update);
            }
            let set = self.cache.peers();
            self.directory.set_hosts(self.cache.hosts());
            self.report_problems();
            if self.last.as_ref() != Some(&set) {
                self.health.found(set.len());
                self.last = Some(set.clone());
                return Some(set);
            }
        }
    }

    fn report_problems(&mut self) {
        let problems = self.cache.problems();
        for (reporter, problem) in [
            (&mut self.missing, problems.missing),
            (&mut self.portless, problems.portless),
            (&mut self.crowded, problems.crowded),
        ] {
            match problem {
                Some(problem) => reporter.report(problem),
                None => reporter.clear(),
            }
        }
    }
}

#[cfg(test)]
mod tests;
