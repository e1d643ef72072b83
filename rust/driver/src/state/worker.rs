//! The state thread, which merges the state file into each new node, and saves that node.
//!
//! A save happens after each load, once the pump has made its first pass over the table. After that
//! it happens at each interval, reload and shutdown, if anything has changed. A key reset waits for
//! the next interval like a hit, and SIGKILL loses the hits since the start of the last completed
//! save. The thread takes about 2,048 counts from the loop per turn, and [`store::replace`] makes
//! the save atomic. A save by an nginx leader that has been replaced lacks the latest hits, so it
//! does not advance `gabion_state_file_saved_timestamp_seconds`.
//!
//! Several processes may share a file, so a save first locks it and merges what the others have
//! saved (spec: state-6).
//!
//! No failure stops a member from serving. Each failure raises `gabion_state_file_errors_total`,
//! sets `gabion_state_file_failing` while it lasts, and is logged at most once a minute per cause.
//! The checksum is verified before anything is merged. A rejected file stays in place: saves go to
//! `FILE.recovery`, or to `FILE.recovery2` if that is rejected too, and move back once the rejected
//! file is removed. Only a file under another secret that has no quotas is moved aside (see
//! [`super::KeySecret`]). These are the causes:
//!
//! - `corrupt` (truncated, or a wrong checksum), `foreign` (not a state file, or under another
//!   secret) and `newer` (a higher version) are retried when the file changes.
//! - `clock` (dated over an hour ahead, with counts that are not *live*, because their rule is
//!   unknown or their time is not current; the live counts are merged), `read` (an I/O error, or
//!   the timeout at start-up) and `write` (an I/O error such as a full disk, after which the
//!   previous file stays) are retried at each interval.
//!
//! While processes share a file, each checks it at least once a second. In a binary upgrade of
//! nginx, the new workers wait up to 5 s for the old workers' answering save. Without gossip, the
//! two then exchange counts at each interval and when the old workers exit.
// defines: state-3, state-7, state-9

mod crashes;
mod worth;

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io::{self, ErrorKind::Interrupted};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use self::worth::{LASTING_S, RESTART_S};
use super::access::{Access, Moment, PumpState, Revision, StateLink};
use super::format::{Header, Rejection};
use super::handoff::Handoff;
use super::runs::Marker;
use super::status::{StateFault, Word};
use super::store::{self, Stamp};
use super::transfer::{self, POLL, pause_after};
use super::{Persistence, StateFile, StateStatus, expiry, secret};

/// How long a start waits for the process that it replaces to save its newer counts.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(5);
const LOG_EVERY: Duration = Duration::from_secs(60);
/// A file dated further ahead than this is rejected if the node did not accept all its counts,
/// since they may belong to time buckets that have yet to begin.
const FUTURE_MAX_S: u64 = 3_600;
/// Bounds the set of other writers, which starts afresh when it is full.
const WRITERS_MAX: usize = 4_096;
const SECOND_NS: u64 = 1_000_000_000;

/// Starts the thread. The receiver disconnects after the last save.
///
/// `cluster` is the cluster's tag, and files name `incarnation` as their writer. A standalone
/// member has no cluster, and writes the tag 0.
pub(crate) fn start(
    persistence: Persistence,
    cluster: u32,
    incarnation: u64,
) -> io::Result<(StateLink, mpsc::Receiver<()>)> {
    let (runs, nodes) = mpsc::channel();
    let (ending, ended) = mpsc::channel();
    let link = StateLink {
        runs,
        persistence: persistence.clone(),
    };
    let cluster = if persistence.standalone { 0 } else { cluster };
    let header = Header::new(&persistence.secret, cluster, incarnation);
    let thread = std::thread::Builder::new().name("gabion-state".to_owned());
    thread.spawn(move || {
        let _ending: mpsc::Sender<()> = ending;
        for node in &nodes {
            // After several quick reloads only the last node matters: it has the table's counts.
            let mut node = nodes.try_iter().last().unwrap_or(node);
            if let Some(file) = &persistence.file {
                Worker::new(&persistence, file, header, node).run(file.interval);
            } else if let Some(handoff) = &persistence.handoff {
                handoff.serve(&header, &mut node);
            }
        }
    })?;
    Ok((link, ended))
}

/// The state file or one of its recovery files, as last seen.
struct Candidate {
    path: PathBuf,
    /// The file's inode, time of change and size; `None` if it is absent, or must be read again.
    stamp: Option<Stamp>,
    /// Why it could not be loaded. A save never overwrites such a file.
    rejection: Option<Rejection>,
}

impl Candidate {
    fn unseen(path: PathBuf) -> Self {
        Candidate {
            path,
            stamp: None,
            rejection: None,
        }
    }
}

/// Serves one node, from a start or reload until the next reload or the shutdown.
struct Worker {
    node: Access,
    /// The header that this member writes.
    header: Header,
    status: StateStatus,
    /// The state file and its two recovery files, in the order in which a save tries them.
    files: [Candidate; 3],
    /// The node's revision that is on disk, by which a save without changes is skipped. `None`
    /// forces the next save.
    saved: Option<Revision>,
    /// Whether no setting names the file, so that it is written only if that is worth it.
    is_default: bool,
    /// Whether the next save must write, because another process waits for the file.
    is_awaited: bool,
    /// Shows a later start whether this run has crashed. `None` while there is no file.
    marker: Option<Marker>,
    /// The markers of crashed runs, which stay until the file has the notes about them.
    dead_markers: BTreeSet<PathBuf>,
    /// Carries the counts over a reload if the last save fails.
    handoff: Option<Handoff>,
    /// Whether this worker has completed a save.
    has_saved: bool,
    save_failed: bool,
    /// Whether the member has no gossip, so that only the file brings other writers' counts.
    standalone: bool,
    /// The other processes whose files were merged.
    other_writers: BTreeSet<u64>,
    /// How many files have been merged, so that a start can wait for one more.
    merges: u64,
    /// When each cause of errors was last logged, by its `Word`.
    logged: [Option<Instant>; StateStatus::WORDS],
}

impl Worker {
    fn new(persistence: &Persistence, file: &StateFile, header: Header, node: Access) -> Self {
        Self {
            node,
            header,
            status: persistence.status.clone(),
            files: store::candidates(&file.path).map(Candidate::unseen),
            is_default: file.is_default,
            is_awaited: false,
            marker: None,
            dead_markers: BTreeSet::new(),
            handoff: persistence.handoff.clone(),
            saved: None,
            has_saved: false,
            save_failed: false,
            standalone: persistence.standalone,
            other_writers: BTreeSet::new(),
            merges: 0,
            logged: Default::default(),
        }
    }

    /// Loads the file, saves at each interval, and saves once more when the gossip loop ends.
    fn run(&mut self, interval: Duration) {
        // If the loop ends meanwhile, the next worker loads again.
        if self.load().is_ok() {
            self.status.set(Word::Loading, 0);
        }
        // The first save is due at once. `ends_within` sleeps, and is true once the loop has ended.
        let started = Instant::now();
        let mut due = started;
        loop {
            let until_due = due.saturating_duration_since(Instant::now());
            let pause = pause_after(started.elapsed()).min(until_due);
            if self.node.ends_within(pause) {
                break;
            }
            if let Some(handoff) = &self.handoff {
                handoff.take_over(&self.header, &mut self.node);
            }
            // A new writer may be this process's successor, which waits for a save with this
            // process's newer counts. So save at once, even if nothing has changed.
            if self.finds_new_writer() || self.is_requested() {
                self.is_awaited = true;
                due = Instant::now();
            }
            if Instant::now() >= due {
                due = Instant::now() + interval;
                let _ = self.note_crashes();
                self.save(LASTING_S);
            } else if !self.has_saved && !self.save_failed {
                // The first quota is saved without delay, so that a check of the configuration
                // finds it, and a crash leaves a marker.
                self.save(LASTING_S);
            }
        }
        self.finish();
    }

    /// Saves for the last time, and says that this run has not crashed.
    fn finish(&mut self) {
        self.is_awaited |= self.has_leases();
        let is_saved = self.save(RESTART_S);
        if self.save_failed
            && let Some(handoff) = &self.handoff
        {
            handoff.leave(&self.header, &mut self.node);
        }
        // The lock file records a failed save, which a peer may make up for. After a panic of the
        // gossip loop the marker stays, until the next worker has saved the table's counts.
        let is_recorded = self.save_failed && store::unsaved_s(&self.files[0].path).is_some();
        if (is_saved || is_recorded)
            && let Some(marker) = self.marker.take()
        {
            marker.remove();
        }
    }

    /// Merges what other processes have saved, and returns whether one of them is new.
    ///
    /// Gossip already brings the counts of a known writer. So a member with gossip only reads the
    /// header of such a writer's file, and leaves the merge to the next save.
    fn finds_new_writer(&mut self) -> bool {
        let known = self.other_writers.len();
        if self.standalone
            || known == 0
            || !store::header(&self.files[0].path)
                .is_some_and(|header| self.other_writers.contains(&header.writer))
        {
            let _ = self.merge_changed_files(); // a save repeats this and reports its error
        }
        self.other_writers.len() != known
    }

    /// Merges the files into the node and, at start-up, waits until the counts are in the table. If
    /// the process being replaced still runs, a save prompts it to answer with its newer counts,
    /// which are awaited for at most [`PREDECESSOR_TIMEOUT`].
    fn load(&mut self) -> io::Result<()> {
        let moment = self.node.call(|_, moment| moment)?;
        if self.is_default {
            expiry::sweep(&self.files[0].path, moment.now.cluster.as_secs());
        }
        let _ = self.merge_changed_files();
        self.examine_start(moment)?;
        // The previous run may have failed to save its last hits, which usage exports report.
        if self.status.is_loading() {
            let unsaved_s = store::unsaved_s(&self.files[0].path);
            self.status.set(Word::UnsavedUntil, unsaved_s.unwrap_or(0));
        }
        let has_predecessor =
            self.status.is_loading() && self.status.get(Word::HasPredecessor) != 0;
        // There is no wait unless a file was merged. Any further merge is taken as the answer.
        if has_predecessor && self.merges > 0 {
            self.is_awaited = true;
            self.save(LASTING_S);
            let merges = self.merges;
            let started = Instant::now();
            while self.merges == merges
                && !self.save_failed
                && started.elapsed() < PREDECESSOR_TIMEOUT
            {
                std::thread::sleep(POLL / 10);
                let _ = self.merge_changed_files();
            }
        }
        if let Some(handoff) = &self.handoff {
            handoff.take_over(&self.header, &mut self.node);
        }
        // The node has all saved counts now, so it may compact those of departed members again.
        self.node.call(|node, _| node.set_restoring(false))?;
        // Each call waits for an iteration of the gossip loop, so this does not spin.
        loop {
            match self.node.call(|_, moment| moment.pump)? {
                // The next save must include the rows that an earlier driver left unsaved.
                PumpState::Starting => {}
                // At a start, requests wait until the pump has moved the counts into the table.
                PumpState::Busy if self.status.is_loading() => {}
                _ => return Ok(()),
            }
        }
    }

    /// Merges each file that has changed since it was last seen, and notes whether it was rejected.
    fn merge_changed_files(&mut self) -> io::Result<()> {
        for at in 0..self.files.len() {
            let stamp = Stamp::of(&self.files[at].path)?;
            if stamp == self.files[at].stamp {
                continue;
            }
            let path = self.files[at].path.clone();
            let merged = if stamp.is_some() {
                self.merge(&path)
            } else {
                Ok(())
            };
            let rejection = match merged {
                // `Interrupted` means that the gossip loop has ended, which is no fault of the
                // file.
                Err(Rejection::Unreadable(error)) if error.kind() == Interrupted => {
                    return Err(error);
                }
                Err(Rejection::OtherSecret) if secret::has_quotas(&path) => {
                    Some(Rejection::QuotasUnderOtherSecret)
                }
                Err(rejection) => Some(rejection),
                Ok(()) => None,
            };
            if let Some(rejection) = &rejection {
                self.report_rejection(&path, rejection);
            }
            // A file has gone, or is or was rejected. The counts may now be missing from the disk
            // or belong in another file, so the next save must not be skipped.
            if stamp.is_none() || rejection.is_some() || self.files[at].rejection.is_some() {
                self.saved = None;
            }
            self.files[at] = Candidate {
                path,
                stamp,
                rejection,
            };
            self.update_health();
        }
        Ok(())
    }

    fn merge(&mut self, path: &Path) -> Result<(), Rejection> {
        let started = Instant::now();
        let file = store::open(path)?;
        let is_start = self.status.is_loading();
        let (header, counts, live) = transfer::read(&file, &self.header, is_start, &mut self.node)?;
        let now = self.node.call(|_, moment| moment.now.cluster)?;
        let ahead_s = header.written_at.nanos_since(now) / SECOND_NS;
        if live < counts && ahead_s > FUTURE_MAX_S {
            return Err(Rejection::Future(ahead_s));
        }
        if header.writer != self.header.writer {
            if self.other_writers.len() == WRITERS_MAX {
                self.other_writers.clear();
            }
            self.other_writers.insert(header.writer);
        }
        self.merges += 1;
        if self.status.is_loading() {
            let known_s = self.status.get(Word::LoadedUntil);
            self.status
                .set(Word::LoadedUntil, known_s.max(header.written_at.as_secs()));
            tracing::info!(
                event = "state_loaded",
                "state file {}: loaded {live} counts in {} ms; {} more had expired or have no rule",
                path.display(),
                started.elapsed().as_millis(),
                counts - live,
            );
        }
        Ok(())
    }

    /// Saves if anything has changed, and logs a failure or the recovery from one. A default file
    /// is written only if something in it lasts for `least_s`. Returns whether there was no error.
    fn save(&mut self, least_s: u64) -> bool {
        for file in &mut self.files {
            // These can clear up while the file stays the same.
            if let Some(Rejection::Unreadable(_) | Rejection::Future(_)) = file.rejection {
                file.stamp = None;
                file.rejection = None;
                self.saved = None;
            }
        }
        let path = self.files[0].path.clone();
        match self.save_if_changed(least_s) {
            Ok(moment) => {
                if std::mem::take(&mut self.save_failed) {
                    tracing::info!(
                        event = "state_save_recovered",
                        "state file {}: saving works again",
                        path.display()
                    );
                }
                self.update_health();
                // In the other states the node lacks some of the table's hits, so the file is not
                // current.
                if let PumpState::Busy | PumpState::Idle = moment.pump {
                    self.status.set(Word::SavedAt, moment.wall_ns / SECOND_NS);
                    if self.saved == Some(moment.revision) {
                        self.record_progress(moment);
                    }
                }
                return true;
            }
            // The gossip loop ended during the save, which is no failure of the disk.
            Err(error) if error.kind() == Interrupted => {}
            Err(error) => {
                self.save_failed = true;
                self.update_health();
                let advice = "Any previous file is kept and requests are served. Check that the \
                              directory has free space and is writable by this process's user, or \
                              name another state file, or turn it off";
                self.report(
                    Word::Write,
                    &path,
                    format_args!("cannot be saved: {error}. {advice}"),
                );
            }
        }
        false
    }

    /// Returns the moment up to which the file now has all counts that are worth saving.
    fn save_if_changed(&mut self, least_s: u64) -> io::Result<Moment> {
        let moment = self.node.call(|_, moment| moment)?;
        let is_current = self.saved == Some(moment.revision) && !self.is_awaited;
        if is_current || !self.is_worth_saving(least_s, moment)? {
            return Ok(moment);
        }
        self.is_awaited = false;
        self.saved = None;
        let path = self.files[0].path.clone();
        let lock = store::lock(&path)?;
        self.merge_changed_files()?;
        if !self.has_saved {
            self.set_other_secrets_aside()?;
        }
        let marked = self.mark_run(moment);
        let least_until_s = self.least_until_s(moment);
        let mut usable = self
            .files
            .iter_mut()
            .filter(|file| file.rejection.is_none());
        let target = usable
            .next()
            .ok_or_else(|| io::Error::other("its recovery files are rejected too"))?;
        self.header.written_at = moment.now.cluster;
        let written = marked.and_then(|()| {
            store::replace(&target.path, |file| {
                transfer::write(file, &self.header, least_until_s, &mut self.node)?;
                if self.is_default {
                    store::give_to_directory_owner(file, &path);
                }
                Ok(())
            })
        });
        if written
            .as_ref()
            .is_err_and(|error| error.kind() != Interrupted)
        {
            // The lock file records the failure, so that the next start knows that hits are
            // missing.
            let _ = store::mark_unsaved(&lock, moment.now.cluster.as_secs());
        }
        written?;
        store::mark_saved(&lock);
        target.stamp = Stamp::of(&target.path)?;
        // The later recovery files were merged above, so the new file has all their counts.
        for superseded in usable.filter(|file| file.stamp.is_some()) {
            fs::remove_file(&superseded.path)?;
            superseded.stamp = None;
        }
        self.saved = Some(moment.revision);
        self.has_saved = true;
        self.status
            .set(Word::Bytes, target.stamp.map_or(0, |stamp| stamp.bytes));
        self.status.increment(Word::Saves);
        Ok(moment)
    }

    /// Renames files that were written under a different secret. Called only before the first save,
    /// so that two live processes do not keep displacing each other.
    fn set_other_secrets_aside(&mut self) -> io::Result<()> {
        for file in &mut self.files {
            if let Some(Rejection::OtherSecret) = file.rejection {
                let aside = store::set_aside(&file.path)?;
                tracing::warn!(
                    event = "state_set_aside",
                    "state file {} was moved to {}",
                    file.path.display(),
                    aside.display()
                );
                file.stamp = None;
                file.rejection = None;
            }
        }
        Ok(())
    }

    fn update_health(&self) {
        let rejection = &self.files[0].rejection;
        let fault = if let Some(Rejection::QuotasUnderOtherSecret) = rejection {
            StateFault::OtherSecret as u64
        } else if self.save_failed {
            StateFault::Unwritable as u64
        } else if rejection.is_some() {
            StateFault::Rejected as u64
        } else {
            0
        };
        self.status.set(Word::Fault, fault);
    }

    /// Counts and logs a file that cannot be loaded, with advice for its cause.
    fn report_rejection(&mut self, path: &Path, rejection: &Rejection) {
        let cause = match rejection {
            Rejection::Corrupt => Word::Corrupt,
            Rejection::Foreign | Rejection::OtherSecret | Rejection::QuotasUnderOtherSecret => {
                Word::Foreign
            }
            Rejection::Newer(_) => Word::Newer,
            Rejection::Future(_) => Word::Future,
            Rejection::Unreadable(_) => Word::Read,
        };
        let remedy;
        let advice = match rejection {
            Rejection::QuotasUnderOtherSecret => {
                remedy = format!(
                    "The file is kept, and requests are counted from zero. {}",
                    secret::remedy(path, "the key secret file")
                );
                &remedy
            }
            Rejection::OtherSecret if !self.has_saved => "It has no quotas, and is moved aside",
            _ if !path.is_file() => "Nothing is saved until the setting names a regular file",
            _ => {
                "The file is kept and requests are served. Until it is removed or replaced, counts \
                 are saved in a .recovery file beside it"
            }
        };
        self.report(
            cause,
            path,
            format_args!("cannot be loaded: {rejection}. {advice}"),
        );
    }

    fn report(&mut self, cause: Word, path: &Path, problem: fmt::Arguments<'_>) {
        self.status.increment(cause);
        let logged = &mut self.logged[cause as usize];
        if logged.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            *logged = Some(Instant::now());
            let event = match cause {
                Word::Write => "state_save_failed",
                _ => "state_load_failed",
            };
            tracing::error!(event, "state file {} {problem}", path.display());
        }
    }
}
