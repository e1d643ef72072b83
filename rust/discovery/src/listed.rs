//! Turns lists of addresses and host names into peer sets, for the fixed, DNS and file sources.
//!
//! Each host name gets a task that resolves it on its own schedule, so a name that fails does not
//! affect the others.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::error::{DiscoveryError, Report, ThrottledReporter, to_log};
use crate::limits::{DNS_FIRST_ANSWER_MS, MAX_CONCURRENT_RESOLUTIONS, MAX_PEERS};
use crate::resolve::{ERROR_KINDS, Resolution, Resolve, Resolver, watch};
use crate::{
    Directory, Health, PeerAddress, PeerDiscovery, PeerSet, PeerStream, canonical, constant, usable,
};

/// Peers as they are configured, before names are resolved.
pub(crate) type PeerList = BTreeSet<PeerAddress>;

fn has_names(list: &PeerList) -> bool {
    list.iter().any(|peer| peer.socket_addr().is_none())
}

/// A fixed list of addresses and host names. Names are resolved again as their TTLs expire.
pub struct ListedPeers {
    list: PeerList,
    source: Source,
}

impl ListedPeers {
    /// The peers of a list. Addresses that nothing can be sent to are left out.
    pub fn new(peers: impl IntoIterator<Item = PeerAddress>) -> Self {
        let list: PeerList = peers.into_iter().collect();
        // Only a list with names can fail to resolve, so only that gets error counters.
        let health = Health::new("static", if has_names(&list) { &ERROR_KINDS } else { &[] });
        let source = Source::new(health);
        Self { list, source }
    }

    /// Resolves names with `resolver` instead of the system's configuration.
    pub fn with_resolver(mut self, resolver: Resolver) -> Self {
        self.source.resolver = Arc::new(resolver);
        self
    }

    /// Reports problems to `report` instead of the log.
    pub fn reporting(mut self, report: Report) -> Self {
        self.source.report = report;
        self
    }
}

impl PeerDiscovery for ListedPeers {
    fn peers(self: Box<Self>) -> PeerStream {
        self.source.resolve(constant(self.list))
    }

    fn health(&self) -> Vec<Health> {
        vec![self.source.health.clone()]
    }

    fn directories(&self) -> Vec<Directory> {
        if has_names(&self.list) {
            vec![self.source.directory.clone()]
        } else {
            Vec::new()
        }
    }
}

/// The settings common to every source that accepts host names.
pub(crate) struct Source {
    pub(crate) resolver: Arc<dyn Resolve>,
    /// Bounds the names that are resolved at the same time.
    pub(crate) permits: Arc<Semaphore>,
    pub(crate) report: Report,
    pub(crate) health: Health,
    /// Brings requests to resolve the names early.
    pub(crate) directory: Directory,
    /// Whether a successful resolution resets the reported age of the peer set. Only the DNS source
    /// sets it: a file's age is the time since it was last read, and a fixed list has none.
    pub(crate) ages_with_dns: bool,
}

impl Source {
    pub(crate) fn new(health: Health) -> Self {
        Self {
            resolver: Arc::new(Resolver::default()),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_RESOLUTIONS)),
            report: to_log(),
            health,
            directory: Directory::default(),
            ages_with_dns: false,
        }
    }

    pub(crate) fn reporter(&self) -> ThrottledReporter {
        ThrottledReporter::new(self.report.clone(), self.health.clone())
    }

    /// Yields the addresses of the latest list whenever they change.
    pub(crate) fn resolve(self, lists: BoxStream<'static, PeerList>) -> PeerStream {
        let (sender, resolutions) = mpsc::channel(MAX_CONCURRENT_RESOLUTIONS);
        let state = State {
            reporter: self.reporter(),
            source: self,
            lists,
            addresses: PeerSet::new(),
            names: BTreeMap::new(),
            sender,
            resolutions,
            hold_until: None,
            last: None,
        };
        Box::pin(stream::unfold(state, |mut state| async move {
            Some((state.next().await, state))
        }))
    }
}

/// A host name that is being watched. Dropping it stops its queries.
struct WatchedName {
    watch: JoinHandle<()>,
    /// Whether the first resolution has finished, even with a failure.
    attempted: bool,
    /// The name's last known addresses; `None` until a name server has answered.
    peers: Option<PeerSet>,
}

impl Drop for WatchedName {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

/// The state of the stream that [`Source::resolve`] returns.
struct State {
    source: Source,
    reporter: ThrottledReporter,
    lists: BoxStream<'static, PeerList>,
    /// The literal addresses of the latest list.
    addresses: PeerSet,
    names: BTreeMap<PeerAddress, WatchedName>,
    /// Each name's task gets a clone, and its results arrive in `resolutions`.
    sender: mpsc::Sender<Resolution>,
    resolutions: mpsc::Receiver<Resolution>,
    /// A new list waits until this time for the first attempt at each of its names, so
    /// that no peer disappears just to come back.
    hold_until: Option<Instant>,
    /// The set that was last yielded.
    last: Option<PeerSet>,
}

impl State {
    /// Waits for a new list, a resolution or the end of the hold, until one of them changes the
    /// set.
    async fn next(&mut self) -> PeerSet {
        loop {
            let mut hold = pin!(sleep_until(self.hold_until.unwrap_or_else(Instant::now)));
            let updated = poll_fn(|cx| {
                if let Poll::Ready(Some(list)) = self.lists.as_mut().poll_next(cx) {
                    self.replace_list(list);
                } else if let Poll::Ready(Some(resolution)) = self.resolutions.poll_recv(cx) {
                    return Poll::Ready(self.update_name(resolution));
                } else if self.hold_until.is_some() && hold.as_mut().poll(cx).is_ready() {
                    self.hold_until = None;
                } else {
                    return Poll::Pending;
                }
                Poll::Ready(true)
            });
            if !updated.await {
                continue;
            }
            if let Some(set) = self.changed() {
                return set;
            }
        }
    }

    /// Starts to watch the new names of a list, and stops watching those that it lacks.
    fn replace_list(&mut self, mut list: PeerList) {
        let addresses = list.iter().filter_map(PeerAddress::socket_addr);
        self.addresses = addresses.map(canonical).filter(usable).collect();
        list.retain(|peer| peer.socket_addr().is_none());
        let list = self.bounded(list);
        self.names.retain(|name, _| list.contains(name));
        for name in list {
            self.names.entry(name).or_insert_with_key(|name| {
                let watch = tokio::spawn(watch(
                    name.clone(),
                    self.source.resolver.clone(),
                    self.source.permits.clone(),
                    self.source.directory.clone(),
                    self.source.reporter(),
                    self.sender.clone(),
                ));
                WatchedName {
                    watch,
                    attempted: false,
                    peers: None,
                }
            });
        }
        self.hold_until = Some(Instant::now() + Duration::from_millis(DNS_FIRST_ANSWER_MS));
    }

    /// Records a resolution and returns whether it changed anything.
    fn update_name(&mut self, resolution: Resolution) -> bool {
        if resolution.succeeded && self.source.ages_with_dns {
            self.source.health.fresh();
        }
        // A result can still be in the channel after its name has left the list.
        let Some(name) = self.names.get_mut(&resolution.name) else {
            return false;
        };
        let changed = !name.attempted || name.peers != resolution.peers;
        name.attempted = true;
        name.peers = resolution.peers;
        changed
    }

    /// The peer set, if it is ready to be yielded and differs from the last one.
    fn changed(&mut self) -> Option<PeerSet> {
        if self.hold_until.is_some() && self.names.values().any(|name| !name.attempted) {
            return None;
        }
        self.hold_until = None;
        let resolved = self.names.values().filter_map(|name| name.peers.as_ref());
        // A DNS outage is not an empty cluster. If the list has only names and none has had an
        // answer, the last set stays.
        if self.addresses.is_empty() && !self.names.is_empty() && resolved.clone().next().is_none()
        {
            return None;
        }
        let set = resolved.flatten().chain(&self.addresses).copied().collect();
        let set = self.bounded(set);
        if self.last.as_ref() == Some(&set) {
            return None;
        }
        self.source.health.found(set.len());
        self.last = Some(set.clone());
        Some(set)
    }

    /// Keeps the lowest [`MAX_PEERS`] elements, and reports any overflow.
    fn bounded<T: Ord>(&mut self, set: BTreeSet<T>) -> BTreeSet<T> {
        let found = set.len();
        if found <= MAX_PEERS {
            return set;
        }
        self.reporter.report(DiscoveryError::TooMany { found });
        set.into_iter().take(MAX_PEERS).collect()
    }
}
