//! Peers from a DNS name.
//!
//! I own when a name is resolved and what an answer means for the peers. I promise that a name is
//! asked again by its time to live, within bounds; that a failure leaves the last peers in force
//! and is tried again within seconds; and that one family that cannot be resolved never hides the
//! other. I never speak DNS: `system` does, with hickory.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::{DiscoveryError, Report, Thinned};
use crate::limits::{
    DNS_MAX_REFRESH_MS, DNS_MAX_RETRY_MS, DNS_MIN_REFRESH_MS, DNS_MIN_RETRY_MS,
    DNS_NEGATIVE_GRACE_MS, DNS_RESOLVE_TIMEOUT_MS,
};
use crate::listed::{PeerList, Source};
use crate::{canonical, usable, Health, PeerAddress, PeerDiscovery, PeerSet, PeerStream};

mod system;

pub use system::Resolver;

/// The kinds of error that resolving names can report.
pub(crate) const ERROR_KINDS: [&str; 3] = ["resolve", "no_address", "too_many"];

/// What one family (A or AAAA) of a name resolved to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// Addresses, and how long they may be believed.
    Found(BTreeSet<IpAddr>, Duration),
    /// The answer is that there is none.
    Nothing,
    /// There was no answer.
    Failed(String),
}

impl Family {
    fn is_found(&self) -> bool {
        matches!(self, Family::Found(..))
    }
}

/// What a name resolved to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) v4: Family,
    pub(crate) v6: Family,
}

impl Answer {
    const NOTHING: Answer = Answer {
        v4: Family::Nothing,
        v6: Family::Nothing,
    };

    fn failed(why: String) -> Answer {
        Answer {
            v4: Family::Failed(why.clone()),
            v6: Family::Failed(why),
        }
    }

    fn is_found(&self) -> bool {
        self.v4.is_found() || self.v6.is_found()
    }
}

pub(crate) type Resolving<'r> = Pin<Box<dyn Future<Output = Answer> + Send + 'r>>;

/// Resolves one name, again and again. Never fails for good.
pub(crate) trait Resolve: Send + Sync {
    fn resolve<'r>(&'r self, name: &'r str) -> Resolving<'r>;
}

/// All addresses of a name, A and AAAA, with one port: a Kubernetes headless service, or a list
/// kept in a zone. The system's resolver configuration and hosts file apply.
///
/// A member that has addresses of both families is named twice; `node` knows it by its node id.
pub struct DnsPeers {
    names: PeerList,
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
                ages_with_dns: true,
                ..Source::new(Health::new("dns", &ERROR_KINDS))
            },
        }
    }

    /// Peers from a text `name:port`.
    ///
    /// # Errors
    /// [`DiscoveryError::NoName`] when it is none, or the port is 0.
    pub fn parse(text: &str) -> Result<Self, DiscoveryError> {
        let no_name = || DiscoveryError::NoName {
            text: text.chars().take(64).collect(),
        };
        let (name, port) = text.rsplit_once(':').ok_or_else(no_name)?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .ok_or_else(no_name)?;
        let plain = name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        if name.is_empty() || name.len() > 254 || !plain {
            return Err(no_name());
        }
        Ok(DnsPeers::new(name, port))
    }

    /// Asks these name servers instead of the system's.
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
        self.source.resolve(stream::iter([self.names]).boxed())
    }

    fn health(&self) -> Vec<Health> {
        vec![self.source.health.clone()]
    }
}

/// The state of a name after one attempt to resolve it.
pub(crate) struct Resolution {
    pub(crate) name: PeerAddress,
    /// The last known addresses; `None` until a server has answered.
    pub(crate) peers: Option<PeerSet>,
    pub(crate) succeeded: bool,
}

/// Resolves a name repeatedly and yields the result of every attempt.
pub(crate) fn watch(name: PeerAddress, source: &Source) -> BoxStream<'static, Resolution> {
    let watch = Watch {
        known: Known::default(),
        name,
        thinned: source.reporter(),
        resolver: source.resolver.clone(),
        permits: source.permits.clone(),
        pause: Duration::ZERO,
    };
    Box::pin(stream::unfold(watch, |mut watch| async move {
        Some((watch.next().await, watch))
    }))
}

struct Watch {
    known: Known,
    name: PeerAddress,
    thinned: Thinned,
    resolver: Arc<dyn Resolve>,
    permits: Arc<Semaphore>,
    pause: Duration,
}

impl Watch {
    async fn next(&mut self) -> Resolution {
        tokio::time::sleep(self.pause).await;
        let _permit = self.permits.acquire().await;
        let limit = Duration::from_millis(DNS_RESOLVE_TIMEOUT_MS);
        let answer = tokio::time::timeout(limit, self.resolver.resolve(&self.name.host()))
            .await
            .unwrap_or_else(|_| Answer::failed(format!("no answer within {} s", limit.as_secs())));
        let error = self.error_of(&answer);
        let succeeded = error.is_none();
        match error {
            Some(error) => self.thinned.report(error),
            None => self.thinned.clear(),
        }
        self.pause = self.known.take(answer, Instant::now());
        Resolution {
            name: self.name.clone(),
            peers: self.known.set(self.name.port()),
            succeeded,
        }
    }

    fn error_of(&self, answer: &Answer) -> Option<DiscoveryError> {
        let name = self.name.host();
        match (&answer.v4, &answer.v6) {
            // Many IPv4-only networks drop or refuse AAAA queries.
            (Family::Found(..), _) if self.known.v6.is_empty() => None,
            (Family::Failed(why), _) | (_, Family::Failed(why)) => {
                let why = why.clone();
                Some(DiscoveryError::Resolve { name, why })
            }
            (Family::Nothing, Family::Nothing) => Some(DiscoveryError::NoAddress { name }),
            _ => None,
        }
    }
}

/// What is believed about a name.
#[derive(Debug, Default)]
struct Known {
    v4: BTreeSet<IpAddr>,
    v6: BTreeSet<IpAddr>,
    /// Whether any answer came, also an empty one.
    answered: bool,
    /// Since when every answer has been that there is nothing.
    nothing_since: Option<Instant>,
    /// Resolutions in a row that gave nothing to believe.
    fruitless: u32,
}

impl Known {
    /// Takes an answer; gives the pause until the next question.
    fn take(&mut self, answer: Answer, now: Instant) -> Duration {
        let Answer { v4, v6 } = answer;
        if v4 == Family::Nothing && v6 == Family::Nothing {
            // A name server that has just started, or a service between two roll-outs, says the
            // same: the peers are given up only when it goes on.
            let since = *self.nothing_since.get_or_insert(now);
            let grace = Duration::from_millis(DNS_NEGATIVE_GRACE_MS);
            if !self.answered || now.duration_since(since) >= grace {
                self.v4.clear();
                self.v6.clear();
                self.answered = true;
            }
            return self.retry();
        }
        let found = |family: &Family| match family {
            Family::Found(_, ttl) => Some(*ttl),
            _ => None,
        };
        let ttl = [found(&v4), found(&v6)].into_iter().flatten().min();
        let Some(ttl) = ttl else {
            // Nothing was found and something failed: no reason to change anything.
            self.nothing_since = None;
            return self.retry();
        };
        for (family, known) in [(v4, &mut self.v4), (v6, &mut self.v6)] {
            match family {
                Family::Found(addresses, _) => *known = addresses,
                Family::Nothing => known.clear(),
                Family::Failed(_) => {}
            }
        }
        self.answered = true;
        self.nothing_since = None;
        self.fruitless = 0;
        let least = Duration::from_millis(DNS_MIN_REFRESH_MS);
        ttl.clamp(least, Duration::from_millis(DNS_MAX_REFRESH_MS))
    }

    fn retry(&mut self) -> Duration {
        let doubled = DNS_MIN_RETRY_MS.saturating_mul(1 << self.fruitless.min(16));
        self.fruitless = self.fruitless.saturating_add(1);
        Duration::from_millis(doubled.min(DNS_MAX_RETRY_MS))
    }

    /// The peers; `None` while there has been no answer.
    fn set(&self, port: u16) -> Option<PeerSet> {
        let address = |ip: &IpAddr| canonical(SocketAddr::new(*ip, port));
        let all = self.v4.iter().chain(&self.v6).map(address).filter(usable);
        self.answered.then(|| all.collect())
    }
}

#[cfg(test)]
mod tests;
