//! Resolves a host name repeatedly and tracks its addresses.
//!
//! A name is resolved again when its TTL expires, within bounds, or sooner if an unknown host sends
//! gossip. After a failure the last addresses are kept and the lookup is retried within seconds. A
//! failure of one address family does not hide the other.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::error::{DiscoveryError, ThrottledReporter};
use crate::limits::{
    DNS_EARLY_REFRESH_MS, DNS_MAX_REFRESH_MS, DNS_MAX_RETRY_MS, DNS_MIN_REFRESH_MS,
    DNS_MIN_RETRY_MS, DNS_NEGATIVE_GRACE_MS, DNS_RESOLVE_TIMEOUT_MS,
};
use crate::{Directory, PeerAddress, PeerSet, canonical, usable};

mod hickory;

/// The kinds of error that resolving names can report.
pub(crate) const ERROR_KINDS: [&str; 3] = ["resolve", "no_address", "too_many"];

/// What one family (A or AAAA) of a name resolved to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// Addresses and their TTL.
    Found(BTreeSet<IpAddr>, Duration),
    /// The server answered that there are no addresses.
    Nothing,
    /// The query failed or timed out.
    Failed(String),
}

impl Family {
    fn ttl(&self) -> Option<Duration> {
        match self {
            Family::Found(_, ttl) => Some(*ttl),
            Family::Nothing | Family::Failed(_) => None,
        }
    }
}

/// What a name resolved to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) v4: Family,
    pub(crate) v6: Family,
}

impl Answer {
    pub(crate) const NOTHING: Answer = Answer {
        v4: Family::Nothing,
        v6: Family::Nothing,
    };

    fn failed(why: String) -> Answer {
        Answer {
            v4: Family::Failed(why.clone()),
            v6: Family::Failed(why),
        }
    }
}

pub(crate) type Resolving<'r> = Pin<Box<dyn Future<Output = Answer> + Send + 'r>>;

/// A single lookup of a name. Tests substitute scripted answers.
pub(crate) trait Resolve: Send + Sync {
    fn resolve<'r>(&'r self, name: &'r str) -> Resolving<'r>;
}

/// Where host names are looked up. The default uses `/etc/hosts` and `/etc/resolv.conf`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    /// The name servers; empty means those in `resolv_conf`.
    servers: Vec<SocketAddr>,
    /// The file with the search list and the options; `None` for neither.
    resolv_conf: Option<PathBuf>,
    hosts: PathBuf,
}

impl Default for Resolver {
    fn default() -> Self {
        Self::with_servers(Vec::new())
    }
}

impl Resolver {
    /// Queries `servers` without a search list. An empty list selects the system's configuration.
    pub fn with_servers(servers: Vec<SocketAddr>) -> Self {
        Self {
            resolv_conf: servers.is_empty().then(|| "/etc/resolv.conf".into()),
            servers,
            hosts: "/etc/hosts".into(),
        }
    }

    /// Reads these files instead of the system's. Explicit servers override `nameserver` lines.
    pub fn files(mut self, resolv_conf: impl Into<PathBuf>, hosts: impl Into<PathBuf>) -> Self {
        self.resolv_conf = Some(resolv_conf.into());
        self.hosts = hosts.into();
        self
    }
}

impl Resolve for Resolver {
    fn resolve<'r>(&'r self, name: &'r str) -> Resolving<'r> {
        let lookup = self.lookup(name);
        Box::pin(async move { lookup.await.unwrap_or_else(Answer::failed) })
    }
}

/// The state of a name after one attempt to resolve it.
pub(crate) struct Resolution {
    pub(crate) name: PeerAddress,
    /// The last known addresses; `None` until a server has answered.
    pub(crate) peers: Option<PeerSet>,
    /// Whether this attempt had no error to report. `peers` is kept either way.
    pub(crate) succeeded: bool,
}

/// Resolves a name repeatedly and sends the result of every attempt, until `results` closes.
pub(crate) async fn watch(
    name: PeerAddress,
    resolver: Arc<dyn Resolve>,
    permits: Arc<Semaphore>,
    directory: Directory,
    reporter: ThrottledReporter,
    results: mpsc::Sender<Resolution>,
) {
    let mut watch = Watch {
        cached: Cached::default(),
        name,
        reporter,
        resolver,
        permits,
        directory,
        pause: Duration::ZERO,
    };
    while results.send(watch.next().await).await.is_ok() {}
}

/// The state of the task that resolves one name.
struct Watch {
    cached: Cached,
    name: PeerAddress,
    reporter: ThrottledReporter,
    resolver: Arc<dyn Resolve>,
    /// Shared by the names of one source, to bound the lookups that run at the same time.
    permits: Arc<Semaphore>,
    /// Brings requests to end the pause early.
    directory: Directory,
    /// The time to sleep before the next lookup.
    pause: Duration,
}

impl Watch {
    async fn next(&mut self) -> Resolution {
        let least = self.pause.min(Duration::from_millis(DNS_EARLY_REFRESH_MS));
        tokio::time::sleep(least).await;
        let rest = self.pause.saturating_sub(least);
        if !rest.is_zero() {
            let _ = tokio::time::timeout(rest, self.directory.refresh_requested()).await;
        }
        let _permit = self.permits.acquire().await;
        let limit = Duration::from_millis(DNS_RESOLVE_TIMEOUT_MS);
        let answer = tokio::time::timeout(limit, self.resolver.resolve(&self.name.host()))
            .await
            .unwrap_or_else(|_| Answer::failed(format!("no answer within {} s", limit.as_secs())));
        let error = self.error_of(&answer);
        let succeeded = error.is_none();
        match error {
            Some(error) => self.reporter.report(error),
            None => self.reporter.clear(),
        }
        self.pause = self.cached.apply(answer, Instant::now());
        Resolution {
            name: self.name.clone(),
            peers: self.cached.set(self.name.port()),
            succeeded,
        }
    }

    /// The error to report for an answer, if there is one.
    fn error_of(&self, answer: &Answer) -> Option<DiscoveryError> {
        let name = self.name.host();
        match (&answer.v4, &answer.v6) {
            // Many IPv4-only networks drop or refuse AAAA queries. Such a failure matters only if
            // the name has had IPv6 addresses.
            (Family::Found(..), _) if self.cached.v6.is_empty() => None,
            (Family::Failed(why), _) | (_, Family::Failed(why)) => {
                let why = why.clone();
                Some(DiscoveryError::Resolve { name, why })
            }
            (Family::Nothing, Family::Nothing) => Some(DiscoveryError::NoAddress { name }),
            _ => None,
        }
    }
}

/// The cached addresses of a name, and the state of its retries.
#[derive(Debug, Default)]
struct Cached {
    v4: BTreeSet<IpAddr>,
    v6: BTreeSet<IpAddr>,
    /// Whether any answer has arrived, even an empty one.
    answered: bool,
    /// When the current run of empty answers began.
    empty_since: Option<Instant>,
    /// Consecutive lookups that found no address.
    failures: u32,
}

impl Cached {
    /// Applies an answer and returns the delay until the next lookup.
    fn apply(&mut self, answer: Answer, now: Instant) -> Duration {
        let Answer { v4, v6 } = answer;
        if v4 == Family::Nothing && v6 == Family::Nothing {
            // A name server that has just started, or a service in mid-rollout, also answers with
            // no addresses. The peers are dropped only if that outlasts the grace period. A first
            // answer has no peers to protect, so it counts at once.
            let since = *self.empty_since.get_or_insert(now);
            let grace = Duration::from_millis(DNS_NEGATIVE_GRACE_MS);
            if !self.answered || now.duration_since(since) >= grace {
                self.v4.clear();
                self.v6.clear();
                self.answered = true;
            }
            return self.retry();
        }
        let ttl = [v4.ttl(), v6.ttl()].into_iter().flatten().min();
        let Some(ttl) = ttl else {
            // No address was found and a query failed, so the old addresses are kept.
            self.empty_since = None;
            return self.retry();
        };
        // At least one family has addresses, so an empty answer for the other is believed at once.
        for (family, cached) in [(v4, &mut self.v4), (v6, &mut self.v6)] {
            match family {
                Family::Found(addresses, _) => *cached = addresses,
                Family::Nothing => cached.clear(),
                Family::Failed(_) => {}
            }
        }
        self.answered = true;
        self.empty_since = None;
        self.failures = 0;
        let least = Duration::from_millis(DNS_MIN_REFRESH_MS);
        ttl.clamp(least, Duration::from_millis(DNS_MAX_REFRESH_MS))
    }

    /// Counts a failure, and returns the backoff: 1, 2, 4 and then 5 s.
    fn retry(&mut self) -> Duration {
        let doubled = DNS_MIN_RETRY_MS.saturating_mul(1 << self.failures.min(16));
        self.failures = self.failures.saturating_add(1);
        Duration::from_millis(doubled.min(DNS_MAX_RETRY_MS))
    }

    /// The peers; `None` while there has been no answer.
    fn set(&self, port: u16) -> Option<PeerSet> {
        if !self.answered {
            return None;
        }
        let all = self
            .v4
            .iter()
            .chain(&self.v6)
            .map(|ip| canonical(SocketAddr::new(*ip, port)));
        Some(all.filter(usable).collect())
    }
}
