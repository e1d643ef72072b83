//! Finds out whether a stale list has made usage exports incomplete. spec: use-14

use std::sync::Arc;

use gabion_rule::lists::{Followed, List, Snapshot};
use serde::{Deserialize, Serialize};

use super::copy::name_of;
use super::directory::{Directory, Lock, SharedFile};
use super::unix_ms;

/// A poll that takes longer leaves the list stale, even if it succeeds.
const SLOW_POLL_MS: u64 = 5_000;

/// The content of the file: since when the list has been stale, and the words of the Bloom filter.
#[derive(Serialize, Deserialize)]
struct Saved {
    since_ms: u64,
    filter: Vec<u64>,
}

/// Tracks whether one list is stale: its source fails or is refused, or a poll takes over 5 s.
///
/// A customer who was added to the source in that time is not yet known, so their hits may not be
/// billed. While a list may be stale, requests therefore add their keys to a Bloom filter,
/// `sought_keys`. If the next version adds or changes a key in that filter, usage exports report
/// that the hits of the stale time may be missing.
///
/// A file beside the list's copy passes the filter on to other processes, and through reloads and
/// restarts.
#[derive(Debug)]
pub(super) struct Staleness {
    list: Arc<List>,
    directory: Directory,
    /// The file's name without its extension, which also names its lock.
    stem: String,
    file: SharedFile,
    /// Since when the source has been failing or a poll has been running, in this process or in one
    /// that has written the file. `None` while the list is current.
    since_ms: Option<u64>,
    /// Whether the source has failed since then, rather than only being polled.
    has_failed: bool,
    /// The filter as the file has it. Empty if there is none.
    saved: Vec<u64>,
}

impl Staleness {
    pub(super) fn new(lookup: Followed<'_>) -> Self {
        let directory = Directory::new(lookup.source.copy_dir.as_deref());
        let stem = format!("{:016x}-stale", name_of(lookup));
        let mut staleness = Staleness {
            list: Arc::clone(lookup.list),
            file: directory.file(&stem, "sought"),
            directory,
            stem,
            since_ms: None,
            has_failed: false,
            saved: Vec::new(),
        };
        staleness.load();
        staleness
    }

    /// Starts to collect keys. It is called before each poll, since the thread is blocked by the
    /// time that a poll turns out to be slow.
    pub(super) fn begin_poll(&mut self) {
        self.since_ms.get_or_insert_with(unix_ms);
        self.list.sought_keys.open();
    }

    /// Marks the list as stale because its source fails, and saves the keys so far.
    pub(super) fn note_failure(&mut self) {
        self.has_failed = true;
        self.begin_poll();
        self.save();
    }

    /// For how long the list has been stale, if it is.
    fn stale_ms(&self) -> Option<u64> {
        let elapsed_ms = unix_ms().saturating_sub(self.since_ms?);
        (self.has_failed || elapsed_ms > SLOW_POLL_MS).then_some(elapsed_ms)
    }

    /// Discards the filter and the file, because the entries are those of the source again.
    pub(super) fn end(&mut self) {
        if self.since_ms.take().is_none() {
            return;
        }
        self.has_failed = false;
        self.list.sought_keys.close();
        if !std::mem::take(&mut self.saved).is_empty() {
            let _ = std::fs::remove_file(self.file.path()); // another process may have been first
        }
    }

    /// For how many seconds `old` has been stale, rounded up, if `new` adds or changes a key that
    /// was sought.
    pub(super) fn lapse_s(&mut self, old: &Snapshot, new: &Snapshot) -> Option<u64> {
        self.stale_ms()?;
        // Other processes' requests may have sought keys too.
        self.load();
        let sought_keys = &self.list.sought_keys;
        let mut sought = new.keys(0).filter(|(key, _)| sought_keys.may_have(key));
        let was_wrong = sought.any(|(key, _)| old.get(key) != new.get(key));
        was_wrong.then_some(self.stale_ms()? / 1_000 + 1)
    }

    /// Adds this process's keys to the file. A directory that cannot be written is reported when
    /// the entries are saved.
    pub(super) fn save(&mut self) {
        // A quick poll is not saved, and neither is a filter whose keys the file has already.
        if self.stale_ms().is_none() || self.list.sought_keys.is_within(&self.saved) {
            return;
        }
        // If another process is writing, a later call saves the keys.
        let Lock::Acquired(_held) = self.directory.lock(&self.stem) else {
            return;
        };
        self.load();
        let saved = Saved {
            since_ms: self.since_ms.unwrap_or_else(unix_ms),
            filter: self.list.sought_keys.to_words(),
        };
        if self.file.save_record(&saved).is_ok() {
            self.saved = saved.filter;
        }
    }

    /// Merges the file into this process's filter, if the file has changed.
    fn load(&mut self) {
        if !self.file.has_changed() || self.directory.check_owner().is_err() {
            return;
        }
        let Some(Saved { since_ms, filter }) = self.file.record_if_new() else {
            return;
        };
        self.since_ms = Some(self.since_ms.map_or(since_ms, |known| known.min(since_ms)));
        // The file is written only while the list is stale.
        self.has_failed = true;
        self.list.sought_keys.open();
        self.list.sought_keys.merge(&filter);
        self.saved = filter;
    }
}
