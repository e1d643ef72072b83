//! The entries of a lookup that follows a file or a URL, or whose keys are networks.
//!
//! The entries are an immutable [`Snapshot`], which requests read without a lock, and which
//! `gabion-lists` replaces as a whole. A request keeps the snapshot that it has read, so it sees
//! one value of the attribute throughout.
//!
//! Each member reads the source for itself. The entries are not replicated, and neither they nor
//! the source are in a rule's digest.
// defines: lkp-1

mod builder;
mod snapshot;
mod sought;
mod source;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};

pub use builder::{BARE_VALUE, BadLine, Builder};
pub use snapshot::{Bytes, Snapshot};
use sought::SoughtKeys;
pub use source::{Location, Remote, Source};

use super::networks::Networks;
use super::value::Found;
use crate::billed::forget_marks;
use crate::network::Network;

/// One lookup's entries, and where they come from.
#[derive(Debug)]
pub struct List {
    /// `None` if the entries are written in the policy.
    pub source: Option<Source>,
    /// Whether its keys are networks.
    pub has_networks: bool,
    /// The keys that requests have looked up. They are recorded while the source fails or is being
    /// polled, to find out later whether a request was decided on outdated entries.
    pub sought_keys: SoughtKeys,
    /// The proxies that the adapter trusts outside the policy. They are read only to warn if the
    /// list would deny one of those proxies.
    pub(crate) adapter_proxies: OnceLock<Networks>,
    /// The active entries; empty until the list has first loaded.
    snapshot: ArcSwapOption<Snapshot>,
    status: ArcSwap<Status>,
    /// See [`List::take_miss`]. It publishes no other memory.
    has_missed: AtomicBool,
}

/// How following a source has gone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// When the source was last found good, in seconds since 1970.
    pub confirmed_unix_s: Option<u64>,
    /// Why the last attempt failed, if it did.
    pub error: Option<String>,
    /// Warnings about the entries, and about their last change.
    pub warnings: Vec<String>,
    /// The hashes of the list's earlier versions, oldest first. A member warns if the list
    /// reverts to one of them.
    pub earlier: Vec<u64>,
    /// Whether the member is not ready, because it still waits for the first version of the list.
    pub is_awaited: bool,
    /// Whether it was loaded once for a command that needs no updates, so that it is not followed.
    pub is_final: bool,
}

/// Lists are equal if they are declared alike, whatever they hold at the moment.
impl PartialEq for List {
    fn eq(&self, other: &List) -> bool {
        self.source == other.source && self.has_networks == other.has_networks
    }
}

impl Eq for List {}

/// A value in a snapshot. It keeps the snapshot alive, so it stays readable after a replacement.
#[derive(Debug)]
pub(crate) struct Listed {
    snapshot: Guard<Option<Arc<Snapshot>>>,
    /// Where the value is among the snapshot's values.
    offset: u32,
}

impl Listed {
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        match self.snapshot.as_ref() {
            Some(snapshot) => snapshot.value_at(self.offset),
            None => &[],
        }
    }
}

impl List {
    /// A list that has no entries yet.
    pub(crate) fn new(source: Option<Source>, has_networks: bool) -> List {
        List {
            source,
            has_networks,
            sought_keys: SoughtKeys::default(),
            adapter_proxies: OnceLock::new(),
            snapshot: ArcSwapOption::empty(),
            status: ArcSwap::default(),
            has_missed: AtomicBool::new(false),
        }
    }

    /// A copy of the declaration without run-time state. Entries are kept only if they are written
    /// in the policy.
    pub(super) fn as_declared(&self) -> List {
        let list = List::new(self.source.clone(), self.has_networks);
        if self.source.is_none() {
            list.snapshot.store(self.snapshot());
        }
        list
    }

    /// The active entries; `None` until there have been any.
    pub fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.snapshot.load_full()
    }

    /// Activates other entries.
    pub fn replace(&self, snapshot: Arc<Snapshot>) {
        self.snapshot.store(Some(snapshot));
        if !self.has_networks {
            // A key may be new or have another value now, so requests must record their customers
            // for usage exports again. A *mark* is the cache entry by which a request skips that
            // work.
            forget_marks();
        }
    }

    /// Whether there have never been any entries.
    pub fn is_missing(&self) -> bool {
        self.snapshot.load().is_none()
    }

    /// See [`Status`].
    pub fn status(&self) -> Arc<Status> {
        self.status.load_full()
    }

    /// Records how following has gone.
    pub fn set_status(&self, status: Status) {
        self.status.store(Arc::new(status));
    }

    /// Whether, since the last call, a request has found no entry while the list had not loaded, or
    /// had only the valid rows of a faulty source. Its hits may then be missing from usage exports.
    pub fn take_miss(&self) -> bool {
        self.has_missed.swap(false, Relaxed)
    }

    /// The value of a key. A list that has never loaded gives [`Found::Failed`], since the key may
    /// well be listed. `is_request` is false for an operator's query, which is not recorded.
    // spec: lkp-6
    #[inline(always)]
    pub(crate) fn get(&self, key: &[u8], is_request: bool) -> Result<Listed, Found<'static>> {
        if is_request {
            self.sought_keys.add(key);
        }
        let snapshot = self.snapshot.load();
        if let Some(offset) = snapshot.as_ref().and_then(|list| list.find(key)) {
            return Ok(Listed { snapshot, offset });
        }
        // The key may be among the entries that are missing, which `take_miss` reports.
        if is_request && snapshot.as_ref().is_none_or(|list| list.is_partial()) {
            self.has_missed.store(true, Relaxed);
        }
        Err(if snapshot.is_some() {
            Found::Absent
        } else {
            Found::Failed
        })
    }

    /// As [`List::get`], for a list of networks. It records neither the address nor a miss.
    #[inline]
    pub(crate) fn get_address(&self, address: IpAddr) -> Result<Listed, Found<'static>> {
        let snapshot = self.snapshot.load();
        let offset = snapshot
            .as_ref()
            .ok_or(Found::Failed)?
            .find_address(address);
        let offset = offset.ok_or(Found::Absent)?;
        Ok(Listed { snapshot, offset })
    }

    /// Whether one of its networks has an address of `network`.
    pub(crate) fn overlaps(&self, network: Network) -> bool {
        let snapshot = self.snapshot.load();
        snapshot.as_ref().is_some_and(|list| list.overlaps(network))
    }

    /// Whether one of its networks has the address.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let snapshot = self.snapshot.load();
        snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.find_address(address).is_some())
    }
}
