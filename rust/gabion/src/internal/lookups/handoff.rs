//! Passes entries from forked workers to those of the next configuration, without a disk.
//! spec: lkp-8
//!
//! The parent makes a file in memory for each lookup. A worker writes there only what it cannot
//! save on disk: the entries' digest, the time at which they were last current, and the entries.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use gabion_rule::internal::lists::{followed, Snapshot, Status};
use gabion_rule::RuleTable;
use rustix::fs::{fcntl_lock, memfd_create, FlockOperation, MemfdFlags};

const CONFIRMED_AT: u64 = 8;
const ENTRIES_AT: u64 = 16;
/// A worker that is paused while it writes must not hold up its parent for long.
const LOCK_ATTEMPTS: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// The files of one configuration.
#[derive(Debug, Default)]
pub struct Handoff(BTreeMap<String, Spare>);

impl Handoff {
    /// # Errors
    /// The system refuses a file.
    pub fn new(rules: &RuleTable) -> io::Result<Handoff> {
        let mut all = BTreeMap::new();
        for lookup in followed(rules.attributes().attributes()) {
            let file = memfd_create("gabion-lookup", MemfdFlags::CLOEXEC)?;
            all.insert(lookup.name.to_owned(), Spare(Arc::new(file.into())));
        }
        Ok(Handoff(all))
    }

    /// Gives this process's lookups what workers have left for them.
    pub fn restore(&self, rules: &RuleTable) {
        for lookup in followed(rules.attributes().attributes()) {
            let spare = self.0.get(lookup.name);
            if let Some((entries, confirmed_ms)) = spare.and_then(Spare::read) {
                lookup.list.replace(entries.into());
                lookup.list.set_status(Status {
                    confirmed_unix_s: Some(confirmed_ms / 1_000),
                    ..Status::default()
                });
            }
        }
    }

    pub(super) fn spare_of(&self, lookup: &str) -> Option<Spare> {
        self.0.get(lookup).cloned()
    }
}

/// The file of one lookup.
#[derive(Clone, Debug)]
pub(super) struct Spare(Arc<File>);

impl Spare {
    /// Runs `body` under a lock that belongs to the process, since forks share the open file.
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

    pub(super) fn keep(&self, entries: &Snapshot, confirmed_ms: u64) {
        // The good rows of a faulty list can have the digest of the mended one.
        let digest = entries.digest() ^ u64::from(entries.is_partial());
        self.locked(FlockOperation::NonBlockingLockExclusive, || {
            if self.number_at(0).ok() != Some(digest) {
                // If the worker dies meanwhile, the entries are too short to be opened.
                self.0.set_len(0)?;
                self.0.write_all_at(entries.bytes(), ENTRIES_AT)?;
                self.0.write_all_at(&digest.to_le_bytes(), 0)?;
            }
            self.0
                .write_all_at(&confirmed_ms.to_le_bytes(), CONFIRMED_AT)
        });
    }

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
