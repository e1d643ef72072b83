//! The load progress and the metrics of the state file. In nginx other processes read them, so they
//! are an array of 64-bit words that can live in shared memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::exports::StateLoss;

const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Storage for [`StateStatus::WORDS`] words that start at zero.
pub trait StatusWords: Send + Sync {
    /// Reads a word, with acquire ordering.
    fn get(&self, index: usize) -> u64;
    /// Writes a word, with release ordering.
    fn set(&self, index: usize, value: u64);
}

impl StatusWords for [AtomicU64; StateStatus::WORDS] {
    fn get(&self, index: usize) -> u64 {
        self[index].load(Ordering::Acquire)
    }

    fn set(&self, index: usize, value: u64) {
        self[index].store(value, Ordering::Release);
    }
}

/// The index of each word. The order is part of the nginx zone layout.
#[derive(Clone, Copy)]
pub(super) enum Word {
    /// 1 while requests and gossip wait for the file at a start.
    Loading,
    /// 1 if the process that this one replaces is still running.
    HasPredecessor,
    /// A [`StateFault`] while a rejected file exists or the last save has failed, and otherwise 0.
    Fault,
    /// The number of completed saves.
    Saves,
    /// When the file was last known to be current, in seconds since 1970.
    SavedAt,
    /// The size of the last saved file.
    Bytes,
    /// This word and the next five count errors by their cause. Here the file is damaged.
    Corrupt,
    /// It is not a state file, or its keys were hashed with another secret.
    Foreign,
    /// It has the format of a later release.
    Newer,
    /// It is dated too far in the future.
    Future,
    /// It could not be read, or the load timed out.
    Read,
    /// A save failed.
    Write,
    /// A [`Start`], or 0 without a state file and until the state thread has looked for it.
    Start,
    /// When the newest file that was loaded had been written, in seconds since 1970.
    LoadedUntil,
    /// When a save had last failed before the start, in seconds since 1970; 0 if none had, or if a
    /// later save succeeded.
    UnsavedUntil,
}

/// Why a member's counts may not survive a restart, or have not survived the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateFault {
    /// The file cannot be loaded.
    #[error(
        "the state file cannot be loaded, so its counts are missing; search the log for \
         state_load_failed"
    )]
    Rejected = 1,
    /// The last save has failed.
    #[error(
        "the state file cannot be saved, so a restart loses counts; search the log for \
         state_save_failed"
    )]
    Unwritable,
    /// The file has quotas under another counter secret.
    #[error(
        "the state file has quotas under another counter secret, so they have started again; the \
         file is kept, and state_load_failed in the log says how to get them back"
    )]
    OtherSecret,
}

/// What a member has found at its start.
#[derive(Clone, Copy)]
pub(super) enum Start {
    /// It has read a file.
    Loaded = 1,
    /// There was no sign of an earlier run, although such a run could have left a file.
    First,
    /// The file has gone, or no earlier run could have written it.
    Lost,
}

/// One Prometheus metric family.
#[derive(Debug)]
#[non_exhaustive]
pub struct StateMetric {
    /// Counters end in `_total`; the others are gauges.
    pub name: &'static str,
    /// The help text.
    pub help: &'static str,
    /// Each value with its `cause` label, if the family has one.
    pub series: Vec<(Option<&'static str>, u64)>,
}

/// A shared view of the state file's status. The default is private to this process.
#[derive(Clone)]
pub struct StateStatus(Arc<dyn StatusWords>);

impl Default for StateStatus {
    fn default() -> Self {
        Self(Arc::new([const { AtomicU64::new(0) }; Self::WORDS]))
    }
}

impl StateStatus {
    /// The number of words in use or reserved.
    pub const WORDS: usize = 15;

    /// A status that lives in `words`.
    pub fn new(words: Arc<dyn StatusWords>) -> Self {
        Self(words)
    }

    /// Declares that the table is empty, so requests and gossip should wait for the file.
    /// `has_predecessor`: the process being replaced still runs and has newer counts.
    pub fn expect_load(&self, has_predecessor: bool) {
        self.set(Word::HasPredecessor, has_predecessor.into());
        self.set(Word::Loading, 1);
    }

    /// Blocks until the expected load has reached the table or failed, for at most 30 seconds.
    ///
    /// At start-up, requests and gossip wait for this, or they would see empty quotas. Connections
    /// wait in the listen queue meanwhile. After a reload or a change of nginx's leader (the worker
    /// that runs gossip) the table is intact, so no load is expected: the file is merged in the
    /// background, always before the next save.
    // defines: state-4
    pub fn wait_until_loaded(&self) {
        let started = Instant::now();
        while self.is_loading() {
            if started.elapsed() > LOAD_TIMEOUT {
                tracing::warn!(
                    event = "state_load_timed_out",
                    "state file: still loading after {} s; serving with incomplete counts until it \
                     is done",
                    LOAD_TIMEOUT.as_secs()
                );
                self.increment(Word::Read);
                self.set(Word::Loading, 0);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// The metrics of the state file, for the metrics pages.
    pub fn metrics(&self) -> [StateMetric; 5] {
        let causes = [
            ("corrupt", Word::Corrupt),
            ("foreign", Word::Foreign),
            ("newer", Word::Newer),
            ("clock", Word::Future),
            ("read", Word::Read),
            ("write", Word::Write),
        ];
        [
            StateMetric {
                name: "gabion_state_file_errors_total",
                help: "Failed attempts to load or save the state file, by cause",
                series: causes
                    .map(|(cause, word)| (Some(cause), self.get(word)))
                    .into(),
            },
            StateMetric {
                name: "gabion_state_file_failing",
                help: "1 while a rejected state file exists or the last save failed",
                series: vec![(None, self.fault().is_some().into())],
            },
            self.unlabelled_metric(
                "gabion_state_file_saves_total",
                "Completed saves of the state file",
                Word::Saves,
            ),
            self.unlabelled_metric(
                "gabion_state_file_saved_timestamp_seconds",
                "Unix time at which the state file was last known to be current",
                Word::SavedAt,
            ),
            self.unlabelled_metric(
                "gabion_state_file_bytes",
                "Size of the last saved state file",
                Word::Bytes,
            ),
        ]
    }

    fn unlabelled_metric(&self, name: &'static str, help: &'static str, word: Word) -> StateMetric {
        StateMetric {
            name,
            help,
            series: vec![(None, self.get(word))],
        }
    }

    /// Whether a state file was there, and has been read.
    pub fn has_loaded(&self) -> bool {
        self.get(Word::Start) == Start::Loaded as u64
    }

    /// Whether this member may have run before and lost its counts, for lack of a usable file.
    pub fn may_have_lost_counts(&self) -> bool {
        let is_usable = self.has_loaded() || self.get(Word::Start) == Start::First as u64;
        !is_usable || self.has_failed_to_load()
    }

    /// Whether the state thread has found out what the start had.
    pub(crate) fn has_looked(&self) -> bool {
        self.get(Word::Start) != 0
    }

    /// What is wrong with the state file now.
    pub fn fault(&self) -> Option<StateFault> {
        let all = [
            StateFault::Rejected,
            StateFault::Unwritable,
            StateFault::OtherSecret,
        ];
        let word = self.get(Word::Fault);
        all.into_iter().find(|fault| *fault as u64 == word)
    }

    /// Whether a state file was rejected or could not be read. A file that is dated in the future
    /// does not count here. Its live counts have been merged.
    pub fn has_failed_to_load(&self) -> bool {
        let causes = [Word::Corrupt, Word::Foreign, Word::Newer, Word::Read];
        causes.into_iter().any(|cause| self.get(cause) > 0)
    }

    /// What the file could not restore, for usage exports. If a save failed after the loaded file
    /// was written, the hits between those two times are missing.
    pub(crate) fn loss(&self) -> StateLoss {
        let span = self.get(Word::LoadedUntil)..=self.get(Word::UnsavedUntil);
        StateLoss {
            has_no_counts: self.may_have_lost_counts(),
            unsaved_s: (*span.end() > 0 && !span.is_empty()).then_some(span),
        }
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.get(Word::Loading) != 0
    }

    pub(super) fn get(&self, word: Word) -> u64 {
        self.0.get(word as usize)
    }

    pub(super) fn set(&self, word: Word, value: u64) {
        self.0.set(word as usize, value);
    }

    /// Adds 1. This is a read and a write, so concurrent increments can be lost.
    pub(super) fn increment(&self, word: Word) {
        self.set(word, self.get(word) + 1);
    }
}
