//! Keeps the entries of one lookup, and replaces them only by better ones. spec: lkp-6, lkp-8

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use gabion_observe::events::Events;
use gabion_rule::blocked_proxies::BlockList;
use gabion_rule::lists::{Followed, List, Snapshot, Status};
use gabion_support::sync::lock;

use super::copy::{Found, Record, Store};
use super::directory::Lock;
use super::feed::Feed;
use super::former::FormerFile;
use super::handoff::Spare;
use super::log::{self, Log};
use super::poller::Need;
use super::reader::{Reader, Reading, Refusal};
use super::staleness::Staleness;
use super::{Occasion, unix_ms};

/// How long a member without a copy is not ready, once it has tried the source.
pub const GRACE: Duration = Duration::from_secs(15);
/// The time until a source that could not be read is tried again, with entries and without.
const RETRY_MS: u64 = 30_000;
const RETRY_MISSING_MS: u64 = 2_000;
/// How often it is recorded that a source is unchanged.
const CONFIRM_MS: u64 = 60_000;
/// How long the status has a warning about a change.
const CHANGE_SHOWN_MS: u64 = 3_600_000;
/// How many earlier versions are recognised.
const EARLIER_MAX: usize = 32;
const SAMPLED_KEYS: u64 = 1_000;

/// Whether `new` lacks several keys of `old`, and more than half, by a sample of those.
fn lacks_half(old: &Snapshot, new: &Snapshot) -> bool {
    let step = usize::try_from(old.count() / SAMPLED_KEYS).unwrap_or(0) + 1;
    let (mut kept, mut lost) = (0, 0);
    for (key, _) in old.keys(0).step_by(step) {
        match new.get(key) {
            Some(_) => kept += 1,
            None => lost += 1,
        }
    }
    lost > kept.max(1)
}

pub(super) struct Follower {
    reader: Reader,
    list: Arc<List>,
    store: Store,
    spare: Option<Spare>,
    former: Option<FormerFile>,
    record: Record,
    /// The digest of the entries on disk.
    saved: Option<u64>,
    started: Instant,
    started_ms: u64,
    /// When the source last had the entries in use. The record lags, to spare the disk.
    current_ms: u64,
    /// Whether any process has read the source for this lookup since this one started.
    has_read: bool,
    awaits: bool,
    /// Replaced entries, which are freed here so that no request has to.
    retired: Vec<Arc<Snapshot>>,
    log: Log,
    events: Option<Arc<Events>>,
    /// Set if a rule denies the addresses in the list.
    pub(super) block_list: Option<BlockList>,
    /// Its revision at the last look.
    block_list_revision: u64,
    /// Its warning at that time.
    blocked_proxy: Option<String>,
    /// Shared with whoever ends the following, since this thread may be held up by a poll.
    pub(super) staleness: Arc<Mutex<Staleness>>,
}

impl Follower {
    /// Starts with the entries that the lookup has inherited, or with better ones from the disk.
    pub(super) fn open(
        lookup: Followed<'_>,
        reader: Reader,
        spare: Option<Spare>,
        former: Option<FormerFile>,
        occasion: Occasion,
        events: Option<Arc<Events>>,
    ) -> Follower {
        let mut follower = Follower {
            log: Log::new(lookup, events.clone()),
            events,
            block_list: None,
            block_list_revision: 0,
            blocked_proxy: None,
            staleness: Arc::new(Mutex::new(Staleness::new(lookup))),
            store: Store::new(lookup, reader.fingerprint()),
            reader,
            list: Arc::clone(lookup.list),
            spare,
            former,
            record: Record::default(),
            saved: None,
            started: Instant::now(),
            started_ms: unix_ms(),
            current_ms: 0,
            has_read: false,
            awaits: occasion == Occasion::Start,
            retired: Vec::new(),
        };
        follower.take_from_disk();
        if follower.list.is_missing() {
            follower.log.awaited(occasion);
        }
        follower.publish(follower.record.confirmed_ms, None);
        follower
    }

    fn take_from_disk(&mut self) {
        let (record, entries) = self.store.updates();
        self.record = record.unwrap_or_default();
        let own = entries.map(|entries| Found {
            entries,
            record: self.record.clone(),
            is_own: true,
        });
        let inherited = self.list.status();
        let inherited_ms = inherited.confirmed_unix_s.unwrap_or(0) * 1_000;
        match self.store.best(own, |entries| self.reader.passes(entries)) {
            Some(found) if self.prefers(&found, inherited_ms) => {
                self.record.confirmed_ms = found.record.confirmed_ms.max(inherited_ms);
                self.record.earlier = found.record.earlier;
                if found.is_own {
                    self.saved = Some(found.entries.digest());
                }
                found.entries.prefault();
                self.activate(found.entries);
            }
            _ => {
                self.record.confirmed_ms = inherited_ms;
                self.record.earlier.clone_from(&inherited.earlier);
            }
        }
    }

    /// Whether entries on disk are at least as good as those that were inherited.
    fn prefers(&self, found: &Found, inherited_ms: u64) -> bool {
        let Some(inherited) = self.list.snapshot() else {
            return true;
        };
        if found.entries.is_partial() != inherited.is_partial() {
            return inherited.is_partial();
        }
        // The inherited time is rounded down to a second.
        found.entries.digest() == inherited.digest()
            || found.record.confirmed_ms >= inherited_ms + 1_000
    }

    pub(super) fn name(&self) -> &str {
        self.reader.name()
    }

    pub(super) fn need(&self) -> Need {
        if self.list.is_missing() {
            Need::Entries
        } else if self.record.error.is_some() {
            Need::GoodVersion
        } else {
            Need::Nothing
        }
    }

    /// Whether a start or a reload has nothing more to wait for.
    pub(super) fn is_settled(&self, feed: &Feed) -> bool {
        let is_current = feed.version().is_some_and(|version| self.has(version));
        is_current || feed.is_tried() && !self.is_due(feed)
    }

    fn has_whole_list(&self) -> bool {
        self.list.snapshot().is_some_and(|own| !own.is_partial())
    }

    /// Whether the active entries are those of a version of the source.
    fn has(&self, version: &str) -> bool {
        let record = &self.record;
        let digest = self.list.snapshot().map(|entries| entries.digest());
        record.version == version && record.error.is_none() && digest == Some(record.digest)
    }

    pub(super) fn step(&mut self, feed: &mut Feed, now: Instant) {
        if let (Some(events), true) = (&self.events, self.list.take_miss()) {
            events.history().rules.note_miss(self.name(), 0);
        }
        self.adopt();
        if self.is_due(feed) {
            match self.store.lock() {
                Lock::Acquired(lock) => self.refresh(feed, Ok(lock)),
                Lock::Unavailable(error) => self.refresh(feed, Err(error)),
                Lock::Busy => {}
            }
        }
        self.retired.retain(|old| Arc::strong_count(old) > 1);
        let failure = feed.failure().map(|why| self.reader.about_source(why));
        if feed.has_just_polled() {
            match &failure {
                Some(why) => self.log.failed(why, &self.list),
                None if self.record.error.is_none() => self.log.recovered(),
                None => {}
            }
        }
        let is_settled = self.is_settled(feed);
        let is_early = now.saturating_duration_since(self.started) < GRACE;
        self.awaits &= if self.list.is_missing() {
            !is_settled || is_early
        } else {
            // With a copy, a member waits for what is at hand, but not for a server.
            !is_settled && self.is_due(feed)
        };
        let is_current = feed.version().is_some_and(|version| self.has(version));
        let confirmed_ms = if is_current {
            self.current_ms = feed.confirmed_ms();
            self.current_ms
        } else {
            self.record.confirmed_ms.max(self.current_ms)
        };
        if failure.is_some() || self.record.error.is_some() {
            lock(&self.staleness).go_on();
        } else if is_current && !feed.is_poll_due(self.need()) {
            lock(&self.staleness).end();
        }
        self.check_proxies();
        self.publish(confirmed_ms, failure);
        if self.list.is_missing() && is_settled && !self.awaits {
            self.log.missing(self.list.status().error.as_deref());
        }
    }

    /// Warns at each change of the lists after which this one covers a trusted proxy.
    fn check_proxies(&mut self) {
        let Some(block_list) = &self.block_list else {
            return;
        };
        let revision = block_list.revision();
        if std::mem::replace(&mut self.block_list_revision, revision) != revision {
            self.blocked_proxy = block_list.warning();
            if let Some(warning) = &self.blocked_proxy {
                log::blocks_proxy(self.name(), warning);
            }
        }
    }

    /// Takes what another process has finished saving, between two steps.
    pub(super) fn take_copy(&mut self) {
        if matches!(self.store.lock(), Lock::Busy) {
            return;
        }
        let before = self.saved;
        self.adopt();
        if self.saved != before {
            self.publish(self.record.confirmed_ms.max(self.current_ms), None);
        }
    }

    fn is_due(&self, feed: &Feed) -> bool {
        let record = &self.record;
        let Some(version) = feed.version() else {
            return false;
        };
        if self.has(version) {
            let is_deleted = self.saved.is_some() && !self.store.has_copy();
            return is_deleted || feed.confirmed_ms().abs_diff(record.confirmed_ms) >= CONFIRM_MS;
        }
        // The source of an earlier configuration may have come back, with a body from long ago.
        let is_older = feed.confirmed_ms() < record.confirmed_ms;
        if feed.is_leftover() && is_older && self.has_whole_list() {
            return false;
        }
        if record.version != version || record.error.is_none() || !self.has_read {
            return true;
        }
        let retry_ms = if self.list.is_missing() {
            RETRY_MISSING_MS
        } else {
            RETRY_MS
        };
        record.is_unread && unix_ms().abs_diff(record.attempted_ms) >= retry_ms
    }

    /// Reads the source, unless another process just has. Only the lock's holder saves the result.
    fn refresh(&mut self, feed: &mut Feed, lock: io::Result<File>) {
        self.adopt();
        if !self.is_due(feed) || !self.attempt(feed) {
            return;
        }
        let saved = lock.and_then(|_held| self.save());
        if saved.is_err() {
            self.saved = None;
            if let (Some(spare), Some(entries)) = (&self.spare, self.list.snapshot()) {
                spare.keep(&entries, self.record.confirmed_ms);
            }
        }
        self.log.saved(saved, self.store.directory());
    }

    /// Takes what this or another process has saved.
    fn adopt(&mut self) {
        let (record, entries) = self.store.updates();
        if let Some(entries) = entries {
            self.saved = Some(entries.digest());
            if !entries.is_partial() || !self.has_whole_list() {
                entries.prefault();
                self.activate(entries);
            }
        }
        if let Some(record) = record {
            self.has_read |= record.attempted_ms >= self.started_ms;
            self.record = record;
        }
    }

    /// Reports a lapse if these entries correct a key that was in use meanwhile. spec: use-14
    fn note_late_keys(&self, entries: &Snapshot) {
        let (Some(events), Some(old)) = (&self.events, self.list.snapshot()) else {
            return;
        };
        if let Some(stale_s) = lock(&self.staleness).lapse_s(&old, entries) {
            events.history().rules.note_miss(self.name(), stale_s);
        }
    }

    fn activate(&mut self, entries: Snapshot) {
        self.note_late_keys(&entries);
        if let (Some(former), Some(old)) = (&self.former, self.list.snapshot()) {
            former.note_change(&old, &entries);
        }
        self.retired.extend(self.list.snapshot());
        self.list.replace(Arc::new(entries));
    }

    /// Returns whether there was anything to read.
    fn attempt(&mut self, feed: &mut Feed) -> bool {
        let started = Instant::now();
        let version = feed.version().unwrap_or_default().to_owned();
        let confirmed_ms = feed.confirmed_ms();
        if self.has(&version) {
            self.record.confirmed_ms = confirmed_ms;
            return true;
        }
        let Some(text) = feed.text() else {
            return false;
        };
        self.record.is_unread = text.is_err();
        let result = match text {
            Ok(text) => self.reader.read(text).and_then(|new| self.check_keys(new)),
            Err(why) => Err(self.reader.about_source(why).into()),
        };
        self.has_read = true;
        self.record.version = version;
        self.record.attempted_ms = unix_ms();
        match result {
            Ok(reading) => {
                self.record.confirmed_ms = confirmed_ms;
                self.accept(reading, started);
            }
            Err(refusal) => self.refuse(refusal),
        }
        true
    }

    /// Refuses a table that has lost the column of its keys, so that another would give them.
    fn check_keys(&self, new: Reading) -> Result<Reading, Refusal> {
        let key_column = match &new.account.guessed_key_column {
            Some(name) if self.record.other_columns.contains(name) => name,
            _ => return Ok(new),
        };
        let why = format!(
            "it has lost the column of its keys; if they are in {key_column} now, set key_column"
        );
        Err(self.reader.about_source(&why).into())
    }

    fn accept(&mut self, reading: Reading, started: Instant) {
        let Reading { entries, account } = reading;
        let before = self.list.snapshot().filter(|old| !old.is_partial());
        let is_new = before
            .as_ref()
            .is_none_or(|old| old.digest() != entries.digest());
        let has_failed = self.record.error.take().is_some();
        if is_new || has_failed || self.record.warnings != account.warnings {
            self.log.loaded(entries.count(), &account, started);
        }
        self.record.digest = entries.digest();
        self.record.warnings = account.warnings;
        self.record.other_columns = account.other_columns;
        if !is_new {
            return;
        }
        if let Some(before) = before {
            self.note_change(&before, &entries);
        }
        self.saved = None;
        self.activate(entries);
    }

    /// A list that is complete but wrong takes effect, so a change that suggests one is reported.
    /// spec: lkp-9
    fn note_change(&mut self, old: &Snapshot, new: &Snapshot) {
        let earlier = &mut self.record.earlier;
        let (had, has) = (old.count(), new.count());
        let warning = if has < had && has <= had / 2 {
            Some(self.log.shrank(had, has))
        } else if lacks_half(old, new) {
            Some(self.log.replaced())
        } else if earlier.contains(&new.digest()) {
            Some(self.log.reverted())
        } else {
            None
        };
        self.record.change = warning.map(|text| (text, unix_ms()));
        earlier.retain(|digest| *digest != old.digest());
        earlier.push(old.digest());
        if earlier.len() > EARLIER_MAX {
            earlier.remove(0);
        }
    }

    fn refuse(&mut self, Refusal { why, good_rows }: Refusal) {
        if let Some(entries) = good_rows
            && !self.has_whole_list()
        {
            self.activate(*entries);
        }
        self.log.failed(&why, &self.list);
        self.record.error = Some(why);
    }

    /// Saves the active entries, and exchanges them for the mapped file that processes share.
    fn save(&mut self) -> io::Result<()> {
        if let Some(entries) = self.list.snapshot()
            && (self.saved != Some(entries.digest()) || !self.store.has_copy())
        {
            self.store.save_copy(&entries)?;
        }
        self.store.save_record(&self.record)?;
        self.adopt();
        if self.record.error.is_none() {
            self.store.sweep();
        }
        Ok(())
    }

    /// `failure` is that of the last poll.
    fn publish(&self, confirmed_ms: u64, failure: Option<String>) {
        let record = &self.record;
        let mut warnings = record.warnings.clone();
        warnings.extend(self.blocked_proxy.clone());
        if let Some((text, at_ms)) = &record.change
            && unix_ms().abs_diff(*at_ms) < CHANGE_SHOWN_MS
        {
            warnings.push(text.clone());
        }
        let is_confirmed = confirmed_ms > 0 && !self.list.is_missing();
        self.list.set_status(Status {
            confirmed_unix_s: is_confirmed.then_some(confirmed_ms / 1_000),
            error: failure.or_else(|| record.error.clone()),
            warnings,
            earlier: record.earlier.clone(),
            is_awaited: self.awaits,
            is_final: false,
        });
    }
}
