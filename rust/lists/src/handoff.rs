//! Passes the entries of lookups between nginx's workers of successive configurations, without a
//! disk.
//!
//! Before it forks, the master makes a [`MemoryFile`] for each lookup, which its workers inherit. A
//! [`Handoff`] uses such files to pass entries forwards, and a [`Handback`] to pass them backwards.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_rule::RuleTable;
use gabion_rule::attributes::Derivation;
use gabion_rule::lists::{Snapshot, Status, entries_of, followed, list_of};
use gabion_rule::queue::TIMEOUT_MAX_NS;
use rustix::fs::{FlockOperation, MemfdFlags, fcntl_lock, memfd_create};

/// The layout of a [`MemoryFile`]: the entries' digest and the time in milliseconds at which they
/// were last current, both as little-endian `u64`, and then the snapshot.
const DIGEST_AT: u64 = 0;
const CONFIRMED_AT: u64 = 8;
const ENTRIES_AT: u64 = 16;
/// A worker that is paused while it writes must not hold up its parent for long.
const LOCK_ATTEMPTS: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Passes the entries that workers cannot save on disk to the workers of the next configuration. It
/// has a file for each lookup, by name. spec: lkp-8
#[derive(Debug, Default)]
pub struct Handoff(BTreeMap<String, MemoryFile>);

impl Handoff {
    /// Makes an empty file for each lookup that follows a source.
    ///
    /// # Errors
    /// The system refuses a file.
    pub fn new(rules: &RuleTable) -> io::Result<Handoff> {
        let mut all = BTreeMap::new();
        for lookup in followed(rules.attributes().attributes()) {
            all.insert(lookup.name.to_owned(), MemoryFile::new()?);
        }
        Ok(Handoff(all))
    }

    /// Gives this process's lookups what workers have left for them.
    pub fn restore(&self, rules: &RuleTable) {
        for lookup in followed(rules.attributes().attributes()) {
            let file = self.0.get(lookup.name);
            if let Some((entries, confirmed_ms)) = file.and_then(MemoryFile::read) {
                lookup.list.replace(entries.into());
                lookup.list.set_status(Status {
                    confirmed_unix_s: Some(confirmed_ms / 1_000),
                    ..Status::default()
                });
            }
        }
    }

    pub(super) fn file_of(&self, lookup: &str) -> Option<MemoryFile> {
        self.0.get(lookup).cloned()
    }
}

/// Passes the entries of lookups that a reload has edited back to the workers that it has replaced.
///
/// A queued request stays with its worker through a reload, and its rules are then selected again.
/// That must use the new entries, although the worker still has the old policy. spec: que-8
#[derive(Debug, Default)]
pub struct Handback(BTreeMap<Identity, Channel>);

/// What a lookup must have in common with its successor after a reload.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    name: String,
    /// The attribute that is looked up.
    from: String,
    /// Whether the keys are networks rather than texts.
    has_networks: bool,
}

/// The file of one lookup, which is kept from one configuration to the next.
#[derive(Debug)]
struct Channel {
    file: MemoryFile,
    /// The lookup's position among the attributes, unless a reload has removed it.
    index: Option<usize>,
    /// The lookup's settings, to notice that a reload has edited them.
    declared: Derivation,
    /// When the queued requests that need the entries will all have timed out. `None` if no
    /// replaced worker needs them.
    needed_until: Option<Instant>,
    /// The digest of the entries that this process has last written.
    offered: Option<u64>,
    /// The digest of the entries that this process has last read.
    taken: Option<u64>,
}

impl Channel {
    fn is_needed(&self) -> bool {
        self.needed_until.is_some_and(|end| Instant::now() < end)
    }
}

impl Handback {
    /// Returns the handback of the next configuration. The master calls it before any worker counts
    /// as replaced.
    ///
    /// # Errors
    /// The system refuses a file.
    ///
    /// A file is kept for the lookup with the same identity. It is needed if this reload has
    /// edited the lookup, or if an earlier edit still matters, and then for the longest timeout
    /// that a queue can have. A policy without queues gets no files.
    pub fn succeed(mut self, rules: &RuleTable) -> io::Result<Handback> {
        let mut next = Handback::default();
        if !rules.any_queues() {
            return Ok(next);
        }
        // Frees the memory of entries that nobody needs any more.
        for idle in self.0.values().filter(|channel| !channel.is_needed()) {
            idle.file.0.set_len(0)?;
        }
        let end = Instant::now() + Duration::from_nanos(TIMEOUT_MAX_NS);
        for (index, attribute) in rules.attributes().attributes().iter().enumerate() {
            let declared @ Derivation::Lookup { from, .. } = &attribute.derivation else {
                continue;
            };
            let identity = Identity {
                name: attribute.name.clone(),
                from: from.clone(),
                has_networks: list_of(attribute).is_some_and(|list| list.has_networks),
            };
            let (is_needed, file) = match self.0.remove(&identity) {
                Some(old) => (old.is_needed() || old.declared != *declared, old.file),
                None => (false, MemoryFile::new()?),
            };
            let channel = Channel {
                file,
                index: Some(index),
                declared: declared.clone(),
                needed_until: is_needed.then_some(end),
                offered: None,
                taken: None,
            };
            next.0.insert(identity, channel);
        }
        // The remaining lookups were removed. Their files are kept while old workers may have
        // queued requests, since a rollback may bring the lookups back.
        for (identity, mut removed) in self.0 {
            if removed.index.take().is_some() {
                removed.needed_until = Some(end);
            }
            if removed.is_needed() {
                next.0.insert(identity, removed);
            }
        }
        Ok(next)
    }

    /// In a worker of the active configuration, writes the entries that have changed.
    pub fn offer(&mut self, rules: &RuleTable) {
        for channel in self.0.values_mut().filter(|channel| channel.is_needed()) {
            let mut all = rules.attributes().attributes().iter();
            let attribute = channel.index.and_then(|index| all.nth(index));
            // A list whose `values` are written in the policy never changes, and its entries take
            // time to build, so it is offered only once.
            let due =
                attribute.filter(|lookup| channel.offered.is_none() || list_of(lookup).is_some());
            let Some(entries) = due.and_then(entries_of) else {
                continue;
            };
            if channel.offered.replace(entries.digest()) != Some(entries.digest()) {
                // `take` has no use for the time at which the entries were current.
                channel.file.keep(&entries, 0);
            }
        }
    }

    /// A number that changes when this worker takes new entries, which means that its queued
    /// requests must be decided again.
    pub fn revision(&self) -> u64 {
        let digests = self.0.values().filter_map(|channel| channel.taken);
        digests.fold(0, |all, digest| all.rotate_left(1) ^ digest)
    }

    /// In a replaced worker, makes requests read the entries that newer workers have offered.
    pub fn take(&mut self, rules: &RuleTable) {
        for channel in self.0.values_mut() {
            // This worker's own policy does not have the lookup.
            let Some(index) = channel.index else {
                continue;
            };
            let digest = channel.file.number_at(DIGEST_AT).ok();
            if digest.is_none() || digest == channel.taken {
                continue;
            }
            if let Some((entries, _)) = channel.file.read() {
                rules.attributes().supersede(index, entries.into());
                channel.taken = digest;
            }
        }
    }
}

/// An anonymous file in memory with the entries of one lookup, which forked processes share.
#[derive(Clone, Debug)]
pub(super) struct MemoryFile(Arc<File>);

impl MemoryFile {
    fn new() -> io::Result<MemoryFile> {
        let file = memfd_create("gabion-lookup", MemfdFlags::CLOEXEC)?;
        Ok(MemoryFile(Arc::new(file.into())))
    }

    /// Runs `body` under a lock that belongs to the process, since forks share the open file.
    ///
    /// `None` if `body` fails, or the lock stays busy for half a second.
    fn locked<T>(&self, kind: FlockOperation, body: impl FnOnce() -> io::Result<T>) -> Option<T> {
        for _ in 0..LOCK_ATTEMPTS {
            if fcntl_lock(&self.0, kind).is_ok() {
                let result = body();
                let _ = fcntl_lock(&self.0, FlockOperation::Unlock);
                return result.ok();
            }
            std::thread::sleep(LOCK_PAUSE);
        }
        None
    }

    fn number_at(&self, offset: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, offset)?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// Writes the entries, unless the file has them already, and the time at which they were
    /// current. It gives up silently if the lock stays busy or the write fails.
    pub(super) fn keep(&self, entries: &Snapshot, confirmed_ms: u64) {
        // The good rows of a bad list can have the digest of the corrected list, so the lowest bit
        // tells them apart.
        let digest = entries.digest() ^ u64::from(entries.is_partial());
        self.locked(FlockOperation::NonBlockingLockExclusive, || {
            if self.number_at(DIGEST_AT).ok() != Some(digest) {
                // If the worker dies meanwhile, the entries are too short to be opened.
                self.0.set_len(0)?;
                self.0.write_all_at(entries.bytes(), ENTRIES_AT)?;
                self.0.write_all_at(&digest.to_le_bytes(), DIGEST_AT)?;
            }
            self.0
                .write_all_at(&confirmed_ms.to_le_bytes(), CONFIRMED_AT)
        });
    }

    /// The entries, and the time in milliseconds at which they were last current.
    fn read(&self) -> Option<(Snapshot, u64)> {
        let (bytes, confirmed_ms) = self.locked(FlockOperation::NonBlockingLockShared, || {
            let confirmed_ms = self.number_at(CONFIRMED_AT)?;
            let length = self.0.metadata()?.len() - ENTRIES_AT;
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            self.0.read_exact_at(&mut bytes, ENTRIES_AT)?;
            Ok((bytes, confirmed_ms))
        })?;
        Some((Snapshot::open(Box::new(bytes))?, confirmed_ms))
    }
}
