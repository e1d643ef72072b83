//! Keeps the entries of one lookup current, and replaces them only by better ones.
//!
//! A refused version leaves the last good entries active. Only a lookup without a complete list
//! takes the good rows of a refused text, which are then marked as partial. spec: lkp-6, lkp-8

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use gabion_observe::events::Events;
use gabion_rule::RuleTable;
use gabion_rule::lists::{Followed, List, Snapshot, Status};
use gabion_support::sync::lock;

use super::copy::{Found, Record, Store};
use super::directory::Lock;
use super::feed::{Feed, Need};
use super::former::FormerFile;
use super::handoff::{Handoff, MemoryFile};
use super::log::Log;
use super::reader::{Reader, Reading, Refusal};
use super::staleness::Staleness;
use super::{Occasion, unix_ms};

/// How long after its start a member without a lookup's entries stays unready, even if its first
/// attempt to read the source has failed.
pub const GRACE: Duration = Duration::from_secs(15);
/// The pause before a source whose bytes could not be read is tried again.
const RETRY_MS: u64 = 30_000;
/// The same pause while the lookup has no entries.
const RETRY_MISSING_MS: u64 = 2_000;
/// How often the record on disk is updated while the source is unchanged.
const CONFIRM_MS: u64 = 60_000;
/// How long the status has a warning about a change.
const CHANGE_SHOWN_MS: u64 = 3_600_000;
/// How many earlier versions are recognised.
const EARLIER_MAX: usize = 32;
/// About how many keys [`lacks_half`] compares at most.
const SAMPLED_KEYS: u64 = 1_000;

/// Whether `new` lacks more than half of a sample of the keys of `old`. At least two must be lost,
/// so that replacing the only key of a list gives no warning.
fn lacks_half(old: &Snapshot, new: &Snapshot) -> bool {
    let step = usize::try_from(old.count() / SAMPLED_KEYS).unwrap_or(0) + 1;
    let mut kept = 0;
    let mut lost = 0;
    for (key, _) in old.keys(0).step_by(step) {
        match new.get(key) {
            Some(_) => kept += 1,
            None => lost += 1,
        }
    }
    lost > kept.max(1)
}

/// Loads each new version of one lookup's list, in one process.
///
/// The thread of a source calls [`Follower::step`] after each check of that source. Processes that
/// read a source alike, such as nginx's workers, share a [`Store`]: the holder of its lock parses
/// and saves the list, and the others map the saved copy.
pub(super) struct Follower {
    /// Parses the text, and checks the entries against the policy.
    reader: Reader,
    /// Where requests read the entries and the status.
    list: Arc<List>,
    store: Store,
    /// A file in memory for the entries that cannot be saved on disk, from which the workers of the
    /// next configuration get them. Only nginx has one.
    handoff_file: Option<MemoryFile>,
    /// Remembers the customers who leave the list. Set if usage exports bill by this lookup.
    former: Option<FormerFile>,
    /// The outcome of the last reading, by this process or another.
    record: Record,
    /// The digest of the entries on disk.
    saved: Option<u64>,
    /// When this follower was opened, for the grace period.
    started: Instant,
    /// The same time in milliseconds since 1970, to compare with the records of other processes.
    started_ms: u64,
    /// When the source last had the active entries. The record has that time too, but lags by up to
    /// [`CONFIRM_MS`] to spare the disk.
    current_ms: u64,
    /// Whether any process has read the source for this lookup since this one started.
    has_read: bool,
    /// Whether this lookup keeps the member from being ready. Once cleared, it stays clear.
    is_awaited: bool,
    /// Replaced entries. They are kept until no request holds them, so that this thread frees them
    /// and no request pays for that.
    retired: Vec<Arc<Snapshot>>,
    log: Log,
    events: Option<Arc<Events>>,
    /// Tracks which keys requests have looked up while the list was out of date. It is shared with
    /// [`crate::Followers`], which saves it at a reload or a shutdown, since this thread may be
    /// blocked in a poll then.
    pub(super) staleness: Arc<Mutex<Staleness>>,
}

impl Follower {
    /// Starts with the entries that the lookup has inherited from the policy before a reload, or
    /// with better ones from the disk.
    pub(super) fn open(
        rules: &RuleTable,
        lookup: Followed<'_>,
        occasion: Occasion,
        handoff: Option<&Handoff>,
        events: Option<&Arc<Events>>,
    ) -> Follower {
        let reader = Reader::new(rules, lookup);
        let former = events.and_then(|events| FormerFile::open(rules, lookup, events.names()));
        let mut follower = Follower {
            log: Log::new(lookup, events.cloned()),
            events: events.cloned(),
            staleness: Arc::new(Mutex::new(Staleness::new(lookup))),
            store: Store::new(lookup, reader.fingerprint()),
            reader,
            list: Arc::clone(lookup.list),
            handoff_file: handoff.and_then(|handoff| handoff.file_of(lookup.name)),
            former,
            record: Record::default(),
            saved: None,
            started: Instant::now(),
            started_ms: unix_ms(),
            current_ms: 0,
            has_read: false,
            is_awaited: occasion == Occasion::Start,
            retired: Vec::new(),
        };
        follower.take_from_disk();
        if follower.list.is_missing() {
            follower.log.awaited(occasion);
        }
        follower.publish(follower.record.confirmed_ms, None);
        follower
    }

    /// Activates the best copy on disk, unless the entries from before the reload are better.
    ///
    /// The copy is the store's own, or one that was saved under other settings. `prefault` reads
    /// its pages in, so that no request waits for the disk.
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

    /// Whether entries on disk are at least as good as the inherited ones: complete entries beat
    /// partial ones, and then the later ones win. Equal entries are taken from the disk, where
    /// processes share their memory.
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

    /// What the lookup lacks, which decides how soon a URL is polled again.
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
    ///
    /// That is so once the entries are current, or the feed has made its first attempt and has
    /// nothing left to read.
    pub(super) fn is_settled(&self, feed: &Feed) -> bool {
        self.is_current(feed) || feed.is_tried() && !self.is_due(feed)
    }

    fn has_whole_list(&self) -> bool {
        self.list
            .snapshot()
            .is_some_and(|entries| !entries.is_partial())
    }

    /// Whether the active entries are those of the feed's present version.
    fn is_current(&self, feed: &Feed) -> bool {
        let record = &self.record;
        let digest = self.list.snapshot().map(|entries| entries.digest());
        feed.version() == Some(&record.version)
            && record.error.is_none()
            && digest == Some(record.digest)
    }

    /// Brings the entries and the status up to date with the feed and the disk.
    pub(super) fn step(&mut self, feed: &mut Feed, now: Instant) {
        // A request has found no entry while the list was missing or partial, so its hit may be
        // missing from usage exports. spec: use-14
        if self.list.take_miss()
            && let Some(events) = &self.events
        {
            events.history().rules.note_miss(self.name(), 0);
        }
        self.adopt();
        if self.is_due(feed) {
            match self.store.lock() {
                Lock::Acquired(lock) => self.refresh(feed, Ok(lock)),
                Lock::Unavailable(error) => self.refresh(feed, Err(error)),
                // Another process is reading the source. A later step adopts its result.
                Lock::Busy => {}
            }
        }
        // Old entries are freed once no request holds them any more.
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
        self.is_awaited &= if self.list.is_missing() {
            // Without entries, a member waits for the first attempt and for the grace period.
            !is_settled || is_early
        } else {
            // With a copy, a member waits for what is at hand, but not for a server.
            !is_settled && self.is_due(feed)
        };
        let is_current = self.is_current(feed);
        let confirmed_ms = if is_current {
            self.current_ms = feed.confirmed_ms();
            self.current_ms
        } else {
            self.record.confirmed_ms.max(self.current_ms)
        };
        // The list is stale while its source fails or is refused. It is current again only when no
        // poll is pending.
        if failure.is_some() || self.record.error.is_some() {
            lock(&self.staleness).note_failure();
        } else if is_current && !feed.is_poll_due(self.need()) {
            lock(&self.staleness).end();
        }
        self.publish(confirmed_ms, failure);
        if self.list.is_missing() && is_settled && !self.is_awaited {
            self.log.missing(self.list.status().error.as_deref());
        }
    }

    /// Takes what another process has finished saving, between two steps.
    ///
    /// While the lock is busy, the other process is not finished, and the next step adopts its
    /// result.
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

    /// Whether the source must be read, or the files on disk written again.
    fn is_due(&self, feed: &Feed) -> bool {
        let record = &self.record;
        let Some(version) = feed.version() else {
            return false;
        };
        if self.is_current(feed) {
            // There is nothing to parse, but the copy may need to be restored or confirmed.
            let is_deleted = self.saved.is_some() && !self.store.has_copy();
            return is_deleted || feed.confirmed_ms().abs_diff(record.confirmed_ms) >= CONFIRM_MS;
        }
        // Whether the feed's version was last confirmed before the active entries were.
        let is_older = feed.confirmed_ms() < record.confirmed_ms;
        // A reload may have gone back to an earlier URL, whose saved body is from long ago. That
        // body must not replace newer entries before the server has confirmed it.
        if feed.is_leftover() && is_older && self.has_whole_list() {
            return false;
        }
        // The source is read if its version is new, or if it is good but its entries are not the
        // active ones. A refusal from before this follower started also gets one more attempt.
        if record.version != version || record.error.is_none() || !self.has_read {
            return true;
        }
        // This version has been refused since the start. Parsing it again would give the same
        // error, so it is retried only if its bytes could not be read.
        let retry_ms = if self.list.is_missing() {
            RETRY_MISSING_MS
        } else {
            RETRY_MS
        };
        record.is_unread && unix_ms().abs_diff(record.attempted_ms) >= retry_ms
    }

    /// Reads the source, unless another process just has. `lock` is the store's lock, or the reason
    /// why it is unavailable. If the lock is unavailable or the save fails, the entries go to the
    /// handoff file instead of the disk.
    fn refresh(&mut self, feed: &mut Feed, lock: io::Result<File>) {
        self.adopt();
        if !self.is_due(feed) || !self.attempt(feed) {
            return;
        }
        let saved = lock.and_then(|_held| self.save());
        if saved.is_err() {
            self.saved = None;
            if let (Some(file), Some(entries)) = (&self.handoff_file, self.list.snapshot()) {
                file.keep(&entries, self.record.confirmed_ms);
            }
        }
        self.log.saved(saved, self.store.directory());
    }

    /// Takes what this or another process has saved.
    fn adopt(&mut self) {
        let (record, entries) = self.store.updates();
        if let Some(entries) = entries {
            self.saved = Some(entries.digest());
            // Another process may have only good rows. Those never replace a complete list.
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

    /// Records that usage exports may lack hits, if the new entries add or change a key that
    /// requests looked up while the list was out of date. spec: use-14
    fn note_late_keys(&self, entries: &Snapshot) {
        let (Some(events), Some(old)) = (&self.events, self.list.snapshot()) else {
            return;
        };
        if let Some(stale_s) = lock(&self.staleness).lapse_s(&old, entries) {
            events.history().rules.note_miss(self.name(), stale_s);
        }
    }

    /// Makes requests read these entries, after recording what the change means for usage exports.
    fn activate(&mut self, entries: Snapshot) {
        self.note_late_keys(&entries);
        if let Some(former) = &self.former
            && let Some(old) = self.list.snapshot()
        {
            former.note_change(&old, &entries);
        }
        self.retired.extend(self.list.snapshot());
        self.list.replace(Arc::new(entries));
    }

    /// Parses the feed's present version, and accepts or refuses it. Returns `false` if the feed
    /// has lost the bytes, so that there is nothing to record.
    fn attempt(&mut self, feed: &mut Feed) -> bool {
        let started = Instant::now();
        let version = feed.version().unwrap_or_default().to_owned();
        let confirmed_ms = feed.confirmed_ms();
        if self.is_current(feed) {
            // Nothing is parsed. The caller only saves the new time, or restores a deleted copy.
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

    /// Refuses a table that has lost the column of its keys. That is the case if the last table had
    /// its keys in a column named like `from`, and one of its other columns would now give them.
    /// After `user,org,plan`, the header `org,plan` would otherwise turn organisations into users.
    /// spec: lkp-5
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

    /// Records a good reading, and activates its entries if they differ from the active ones.
    fn accept(&mut self, reading: Reading, started: Instant) {
        let Reading { entries, account } = reading;
        // Partial entries count as none: they are always replaced, and are no basis for a warning.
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

    /// Warns about a change that suggests a wrong list.
    ///
    /// A list that is well formed takes effect even if it is wrong, such as a truncated export or
    /// the answer of a stale cache. So new entries get a warning if they:
    ///
    /// - have at most half as many keys as the last entries;
    /// - lack more than half of a sample of the last entries' keys; or
    /// - have the digest of one of the 32 versions before.
    ///
    /// The status shows the warning for an hour, or until the next change.
    // defines: lkp-9
    fn note_change(&mut self, old: &Snapshot, new: &Snapshot) {
        let earlier = &mut self.record.earlier;
        let had = old.count();
        let has = new.count();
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

    /// Records why a version is refused. Its good rows are used only for lack of a complete list.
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
        // The copies under earlier settings are a fallback, so they go only while this one is good.
        if self.record.error.is_none() {
            self.store.sweep();
        }
        Ok(())
    }

    /// Sets the status that the admin API and the readiness check read. `failure` is the error of
    /// the last poll.
    fn publish(&self, confirmed_ms: u64, failure: Option<String>) {
        let record = &self.record;
        let mut warnings = record.warnings.clone();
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
            is_awaited: self.is_awaited,
            is_final: false,
        });
    }
}
