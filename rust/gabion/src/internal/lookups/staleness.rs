//! Keeps the keys that requests have sought in a stale list, until the next version shows whether
//! they were missing from it. A file passes them on through reloads and restarts. spec: use-14

use std::sync::Arc;

use gabion_rule::internal::lists::{Followed, List, Snapshot};
use serde::{Deserialize, Serialize};

use super::copy::name_of;
use super::directory::{Directory, Lock, Watched};
use super::unix_ms;

#[derive(Serialize, Deserialize)]
struct Saved {
    since_ms: u64,
    filter: Vec<u64>,
}

#[derive(Debug)]
pub(super) struct Staleness {
    list: Arc<List>,
    directory: Directory,
    stem: String,
    file: Watched,
    /// Since when the source has failed, here or in a process that has left the file.
    since_ms: Option<u64>,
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
            saved: Vec::new(),
        };
        staleness.load();
        staleness
    }

    /// The source fails.
    pub(super) fn go_on(&mut self) {
        self.since_ms.get_or_insert_with(unix_ms);
        self.list.unknown_keys.open();
        self.save();
    }

    /// The entries are those of the source.
    pub(super) fn end(&mut self) {
        if self.since_ms.take().is_none() {
            return;
        }
        self.list.unknown_keys.close();
        if !std::mem::take(&mut self.saved).is_empty() {
            let _ = std::fs::remove_file(self.file.path()); // another process may have been first
        }
    }

    /// For how many seconds `old` has been stale, if it has missed a key that `new` brings.
    pub(super) fn lapse_s(&mut self, old: &Snapshot, new: &Snapshot) -> Option<u64> {
        if self.since_ms.is_some() {
            self.load();
        }
        let stale_ms = unix_ms().saturating_sub(self.since_ms?);
        let mut sought = new
            .keys(0)
            .filter(|(key, _)| self.list.unknown_keys.may_have(key));
        let has_missed = sought.any(|(key, _)| old.get(key).is_none());
        has_missed.then_some(stale_ms / 1_000 + 1)
    }

    /// Adds this process's keys to the file. A directory that cannot be written is reported when
    /// the entries are saved.
    pub(super) fn save(&mut self) {
        if self.since_ms.is_none() || self.list.unknown_keys.is_within(&self.saved) {
            return;
        }
        let Lock::Acquired(_held) = self.directory.lock(&self.stem) else {
            return;
        };
        self.load();
        let saved = Saved {
            since_ms: self.since_ms.unwrap_or_else(unix_ms),
            filter: self.list.unknown_keys.to_words(),
        };
        if self.file.save_record(&saved).is_ok() {
            self.saved = saved.filter;
        }
    }

    fn load(&mut self) {
        if !self.file.has_changed() || self.directory.check_owner().is_err() {
            return;
        }
        let Some(Saved { since_ms, filter }) = self.file.record_if_new() else {
            return;
        };
        self.since_ms = Some(self.since_ms.map_or(since_ms, |own| own.min(since_ms)));
        self.list.unknown_keys.open();
        self.list.unknown_keys.merge(&filter);
        self.saved = filter;
    }
}
