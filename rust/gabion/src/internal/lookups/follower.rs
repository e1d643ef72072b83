//! Follows one source: decides when to read it, and activates good copies. spec: lkp-3, lkp-6

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use gabion_rule::internal::lists::{List, Snapshot, Status};

use super::copy::{Lock, Record, Store};
use super::source::Reader;
use crate::internal::masking::masked_message;

/// How long a member without a copy is not ready, once it has tried the source.
const GRACE: Duration = Duration::from_secs(15);
/// The longest time until a failed source is tried again.
const RETRY_MS: u64 = 30_000;
/// The same while there is no copy.
const RETRY_MISSING_MS: u64 = 2_000;
/// How often it is recorded that a file is unchanged.
const CONFIRM_MS: u64 = 60_000;
const LOG_EVERY: Duration = Duration::from_secs(60);

fn unix_ms() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_millis().try_into().unwrap_or(u64::MAX)
}

pub(super) struct Follower {
    reader: Reader,
    list: Arc<List>,
    store: Store,
    record: Record,
    /// The digest of the copy on disk.
    saved: Option<u64>,
    /// The fingerprint of the file at the last step.
    seen: Option<String>,
    started: Instant,
    started_unix_ms: u64,
    awaits: bool,
    /// Replaced copies, which are freed here so that no request has to.
    retired: Vec<Arc<Snapshot>>,
    /// The last failure that was logged, and when.
    logged: Option<(String, Instant)>,
    logged_missing: Option<Instant>,
    has_logged_store: bool,
}

impl Follower {
    pub(super) fn new(reader: Reader, list: Arc<List>) -> Follower {
        Follower {
            store: Store::new(reader.source.copy_dir.as_deref(), reader.identity),
            seen: reader.file_version(),
            reader,
            list,
            record: Record::default(),
            saved: None,
            started: Instant::now(),
            started_unix_ms: unix_ms(),
            awaits: false,
            retired: Vec::new(),
            logged: None,
            logged_missing: None,
            has_logged_store: false,
        }
    }

    pub(super) fn await_first_copy(&mut self) {
        self.awaits = true;
        self.publish(Instant::now());
    }

    /// Takes the copy on disk.
    pub(super) fn open(&mut self) {
        let confirmed_s = self.list.status().confirmed_unix_s;
        self.record.confirmed_ms = confirmed_s.unwrap_or(0) * 1_000;
        self.adopt();
        self.publish(Instant::now());
        if self.awaits && self.list.is_missing() && self.seen.is_none() {
            tracing::info!(
                event = "lookup_awaited",
                "lookup {} has no copy yet; this member is not ready while it downloads {}",
                self.reader.name,
                masked_message(&self.reader.source.shown())
            );
        }
    }

    /// Whether a start has nothing more to wait for.
    pub(super) fn is_settled(&self) -> bool {
        let is_usable = self.seen.as_ref().is_none_or(|seen| self.has(seen));
        self.was_tried() || is_usable && !self.list.is_missing()
    }

    fn was_tried(&self) -> bool {
        self.record.attempted_ms >= self.started_unix_ms
    }

    fn digest(&self) -> Option<u64> {
        self.list.snapshot().map(|snapshot| snapshot.digest())
    }

    /// Whether the active entries are those of a version of the source.
    fn has(&self, version: &str) -> bool {
        self.record.version == version && self.digest() == Some(self.record.digest)
    }

    pub(super) fn step(&mut self, now: Instant) {
        self.adopt();
        let before = std::mem::replace(&mut self.seen, self.reader.file_version());
        // A file is read once two looks agree, so that it is not read while it is written.
        if self.seen == before && self.is_due() {
            match self.store.lock() {
                Lock::Acquired(lock) => self.refresh(Ok(lock), now),
                Lock::Unavailable(error) => self.refresh(Err(error), now),
                Lock::Busy => {}
            }
        }
        self.retired.retain(|old| Arc::strong_count(old) > 1);
        self.publish(now);
    }

    /// Reads the source, unless another process just has. Only the lock's holder saves the result.
    fn refresh(&mut self, lock: io::Result<File>, now: Instant) {
        self.adopt();
        if !self.is_due() {
            return;
        }
        self.attempt(now);
        let saved = match lock {
            Ok(_held) => self.save(),
            Err(error) => Err(error),
        };
        if let Err(error) = saved {
            self.log_store(&error);
        }
    }

    fn is_due(&self) -> bool {
        // A record from the future, after a step of the clock, is as good as an old one.
        let since_ms = unix_ms().abs_diff(self.record.attempted_ms);
        let retry_ms = if self.list.is_missing() {
            RETRY_MISSING_MS
        } else {
            RETRY_MS
        };
        let every_ms = self.reader.source.every_ns().unwrap_or(u64::MAX) / 1_000_000;
        match (&self.seen, &self.record.failure) {
            (Some(seen), Some((tried, _))) if seen != tried => true,
            (_, Some(_)) => !self.was_tried() || since_ms >= retry_ms.min(every_ms),
            (Some(seen), None) => !self.has(seen) || since_ms >= CONFIRM_MS,
            (None, None) => !self.was_tried() || self.list.is_missing() || since_ms >= every_ms,
        }
    }

    /// Takes what this or another process has saved.
    fn adopt(&mut self) {
        let (record, copy) = self.store.updates();
        if let Some(copy) = copy {
            copy.prefault();
            self.saved = Some(copy.digest());
            self.activate(copy);
        }
        if let Some(record) = record {
            self.record = record;
        }
    }

    fn activate(&mut self, snapshot: Snapshot) {
        self.retired.extend(self.list.snapshot());
        self.list.replace(Arc::new(snapshot));
    }

    fn attempt(&mut self, now: Instant) {
        let known = Some(&*self.record.version).filter(|version| self.has(version));
        let loaded = match self.seen.as_deref() {
            Some(seen) if Some(seen) == known => Ok(None),
            _ => self.reader.load(known),
        };
        self.record.attempted_ms = unix_ms();
        match loaded {
            Ok(loaded) => {
                let had_failed = self.record.failure.take().is_some();
                self.record.confirmed_ms = self.record.attempted_ms;
                self.logged = None;
                let is_new = match loaded {
                    Some((snapshot, version)) => self.take(snapshot, version),
                    None => false,
                };
                if is_new || had_failed {
                    self.log_loaded(now);
                }
            }
            Err(why) => {
                self.log_failure(&why, now);
                self.record.failure = Some((self.seen.clone().unwrap_or_default(), why));
            }
        }
    }

    /// Returns whether the entries have changed.
    fn take(&mut self, snapshot: Snapshot, version: String) -> bool {
        self.record.digest = snapshot.digest();
        self.record.version = version;
        let is_new = self.digest() != Some(snapshot.digest());
        if is_new {
            self.activate(snapshot);
        }
        is_new
    }

    /// Saves the active entries, and exchanges them for the mapped file that processes share.
    fn save(&mut self) -> io::Result<()> {
        if let Some(snapshot) = self.list.snapshot() {
            let is_saved = self.saved == Some(snapshot.digest()) && self.store.has_copy();
            if !is_saved {
                self.store.save_copy(&snapshot)?;
            }
        }
        self.store.save_record(&self.record)?;
        self.adopt();
        self.has_logged_store = false;
        Ok(())
    }

    fn publish(&mut self, now: Instant) {
        let is_missing = self.list.is_missing();
        let record = &self.record;
        let is_unchanged = self.seen.as_ref().is_some_and(|seen| self.has(seen));
        let confirmed_ms = if is_unchanged && record.failure.is_none() {
            unix_ms()
        } else {
            record.confirmed_ms
        };
        let is_early = now.saturating_duration_since(self.started) < GRACE;
        self.awaits &= !self.is_settled() || is_missing && is_early;
        let status = Status {
            confirmed_unix_s: Some(confirmed_ms / 1_000).filter(|s| *s > 0 && !is_missing),
            error: record.failure.as_ref().map(|(_, why)| why.clone()),
            is_awaited: self.awaits,
            is_final: false,
        };
        let is_log_due = self.logged_missing.is_none_or(|at| now >= at + LOG_EVERY);
        if is_missing && !self.awaits && self.was_tried() && is_log_due {
            self.logged_missing = Some(now);
            tracing::error!(
                event = "lookup_missing",
                "lookup {} has never been loaded, so the rules that depend on it limit nobody: {}",
                self.reader.name,
                status.error.as_deref().unwrap_or("its copy cannot be read")
            );
        }
        self.list.set_status(status);
    }

    fn log_loaded(&self, since: Instant) {
        tracing::info!(
            event = "lookup_loaded",
            "lookup {}: loaded {} keys from {} in {} ms",
            self.reader.name,
            self.list.snapshot().map_or(0, |snapshot| snapshot.count()),
            masked_message(&self.reader.source.shown()),
            since.elapsed().as_millis()
        );
    }

    fn log_failure(&mut self, why: &str, now: Instant) {
        if let Some((last, at)) = &self.logged {
            if last == why && now < *at + LOG_EVERY {
                return;
            }
        }
        self.logged = Some((why.to_owned(), now));
        let effect = if self.list.is_missing() {
            "there is no copy yet"
        } else {
            "the last good copy stays active"
        };
        let name = &self.reader.name;
        tracing::error!(event = "lookup_failed", "lookup {name}: {why} ({effect})");
    }

    fn log_store(&mut self, error: &io::Error) {
        if !self.has_logged_store {
            self.has_logged_store = true;
            tracing::warn!(
                event = "lookup_copy_failed",
                "lookup {}: no copy can be kept in {}: {error}. Each process loads its own, and a \
                 restart needs the source; set copy_dir to a directory that this user can write",
                self.reader.name,
                self.store.directory().display()
            );
        }
    }
}
