//! A shared memory zone: a header and statistics, followed by the counter table.
//!
//! The words before the table outlive workers, and any reload that keeps the zone. Each word is an
//! atomic, so a worker killed at any point blocks no other. Memory with an unknown layout is
//! rejected and left untouched.
//!
//! ```text
//! header       HEADER_WORDS words, at the AT_ positions below
//! statistics   one block per rule in each shard; workers use different shards to avoid contention
//! control      per rule, its reset generation and the settings of its flags
//! delays       per rule, the requests that it delayed
//! board        the gossip status, as JSON
//! table        the counters
//! ```

use std::sync::{Arc, OnceLock};

use gabion_pipeline::activity::LAST_MATCH;
use gabion_pipeline::stats::{Cause, Counter, RuleCounts, Tally};
use gabion_rule::{ClusterTime, ControlState, Monotonic};
use gabion_table::{Mem, Table, TableStats};

use crate::limits::LOG_EVERY_S;
use crate::memory::board::Board;

mod activity;
mod instance;
mod layout;
mod state;

pub(crate) use layout::Layout;
use layout::{CONTROL_WORDS, DRY_RUN_DELAYS};
pub(crate) use state::annex_bytes;

const MAGIC: u64 = u64::from_le_bytes(*b"gabionzn");
/// Raise it when the meaning of any word changes.
const VERSION: u64 = 7;
/// Words before the statistics.
pub(crate) const HEADER_WORDS: usize = 64;
const AT_MAGIC: usize = 0;
const AT_VERSION: usize = 1;
const AT_INCARNATION: usize = 2;
const AT_NODE: usize = 3;
/// Cluster time minus monotonic time, in nanoseconds, as the bits of an `i64`.
const AT_OFFSET: usize = 4;
/// This word, the session, the leader's pid, the takeovers and `AT_READY` are used here only if no
/// instance zone is attached. Otherwise that zone has them, at the same positions.
pub(crate) const AT_LEASE: usize = 5;
const AT_SESSION: usize = 6;
/// The secret under which counter keys are hashed.
const AT_SECRET: usize = 7; // and 8
const AT_LEADER_PID: usize = 9;
/// How many times the lease was acquired.
const AT_TAKEOVERS: usize = 10;
const AT_TABLE_WORDS: usize = 11;
/// The version and length of the text on the board.
const AT_BOARD: usize = 12;
/// Set once a reload has replaced the zone. See `Zone::retire`.
const AT_RETIRED: usize = 13;
/// The count of `Cause::UntrustedForwarded`, which is not among `AT_CAUSES`.
const AT_UNTRUSTED: usize = 14;
/// The table's evictions as of the last report: rows, their hits, and the rows that had no quota
/// left.
const AT_EVICTIONS: usize = 15; // to 17
/// Monotonic time before which evictions are not reported again, ns.
const AT_NEXT_REPORT: usize = 18;
/// The number of copies of the statistics.
const AT_SHARDS: usize = 19;
/// The incarnation that has caught up with its peers.
const AT_READY: usize = 21;
/// When the status was last read, in monotonic nanoseconds.
const AT_STATUS_READ: usize = 22;
/// One counter for each [`Cause`].
const AT_CAUSES: usize = 24; // to 43
/// The zone's requests as of the last save of the state file by a leaving worker.
pub(crate) const AT_SAVED_REQUESTS: usize = 44;
/// The progress of loading and saving the state file.
pub(crate) const AT_STATE_STATUS: usize = 45; // to 59
/// Requests allowed, denied and without a rule, on a cache line that decisions do not read.
const AT_ALLOWED: usize = 60;
const AT_DENIED: usize = 61;
const AT_UNMATCHED: usize = 62;

/// The number of flags that one rule can use: its own, and that of its `charge`.
pub(crate) const FLAGS_OF_RULE: usize = 2;

/// What happened to a rule in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stat {
    /// Counted and admitted.
    Passed,
    /// Denied the request.
    Rejected,
    /// Would have denied it.
    RejectedDryRun,
    /// Skipped by its condition.
    Exempted,
    /// Skipped because a value was empty.
    EmptyKey,
    /// Skipped because a value was too long.
    KeyTooLong,
    /// Admitted uncounted, for example because the table is full or the clock is implausible.
    FailOpen,
    /// Skipped by its `if_flag` or `unless_flag`.
    FlagOff,
    /// Skipped because its condition could not be evaluated.
    PredicateFailed,
    /// Skipped because another matching rule replaces its limiter.
    Replaced,
    /// Skipped because an earlier matching rule has `last`.
    AfterLast,
    /// Always 0. The status and the metrics still list it.
    Skipped,
    /// Counted once the response was known.
    Charged,
}

/// Every [`Stat`] with its name, in storage order.
pub(crate) const STATS: [(Stat, &str); 13] = [
    (Stat::Passed, "passed"),
    (Stat::Rejected, "rejected"),
    (Stat::RejectedDryRun, "rejected_dry_run"),
    (Stat::Exempted, "exempted"),
    (Stat::EmptyKey, "empty_key"),
    (Stat::KeyTooLong, "key_too_long"),
    (Stat::FailOpen, "fail_open"),
    (Stat::FlagOff, "flag_off"),
    (Stat::PredicateFailed, "predicate_failed"),
    (Stat::Replaced, "replaced"),
    (Stat::AfterLast, "after_last"),
    (Stat::Skipped, "skipped"),
    (Stat::Charged, "charged"),
];

/// The member's identity and clock, which a zone keeps across workers and reloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kept {
    /// Identifies this member's counts; changes only when rows are lost.
    pub incarnation: u64,
    /// Node id, when the configuration gives none.
    pub node: u64,
    /// Cluster time minus monotonic time, ns.
    pub offset_ns: i64,
    /// The counter secret, used when none is shared with other members.
    pub secret: [u8; 16],
    /// The number of the latest driver. Each new driver has a higher one, so peers can tell them
    /// apart.
    pub session: u32,
}

/// Why a zone's memory was rejected. It is left untouched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ZoneError {
    /// The memory was not written by this module.
    #[error("the zone's memory was not written by this module; restart nginx")]
    NotAZone,
    /// Written by an incompatible release.
    #[error("the zone has layout {found}, but this release needs {ours}; restart nginx")]
    OtherVersion {
        /// The layout version in the memory.
        found: u64,
        /// The layout version that this release writes.
        ours: u64,
    },
}

/// The header and statistics of a zone, and its table.
#[derive(Debug)]
pub(crate) struct Zone<M: Mem> {
    /// All words before the table.
    head: M,
    layout: Layout,
    /// Separate memory for a gossip status that does not fit the board.
    annex: OnceLock<M>,
    /// The memory that all zones share and that every reload keeps, with the gossip lease.
    instance: OnceLock<M>,
    /// The counters.
    pub table: Arc<Table<M>>,
}

impl<M: Mem> Zone<M> {
    /// Initialises a zone in zeroed memory. `head` is the [`Layout::words_before_table`] words
    /// before the already formatted `table`.
    pub(crate) fn format(head: M, table: Table<M>, layout: Layout, kept: &Kept) -> Self {
        for word in 0..HEADER_WORDS {
            head.swap(word, 0);
        }
        for rule in 0..layout.rules {
            let at = layout.control_state(rule);
            for word in at..at + CONTROL_WORDS {
                head.swap(word, 0);
            }
        }
        let zone = Zone::new(head, table, layout);
        zone.store(AT_SHARDS, layout.shards as u64);
        zone.store(AT_TABLE_WORDS, zone.table.mem().len() as u64);
        zone.store(AT_VERSION, VERSION);
        zone.store(AT_INCARNATION, kept.incarnation);
        zone.store(AT_NODE, kept.node);
        zone.set_offset(kept.offset_ns);
        let (high, low) = kept.secret.split_at(8);
        zone.store(AT_SECRET, from_big_endian(high));
        zone.store(AT_SECRET + 1, from_big_endian(low));
        zone.store(AT_SESSION, u64::from(kept.session));
        zone.store(AT_MAGIC, MAGIC); // last, so that a partly initialised zone is rejected
        zone
    }

    /// Checks that `head` starts a zone with a supported layout.
    ///
    /// # Errors
    /// [`ZoneError`]; the memory was not touched.
    pub(crate) fn check(head: &M) -> Result<(), ZoneError> {
        if head.load(AT_MAGIC) != MAGIC {
            return Err(ZoneError::NotAZone);
        }
        match head.load(AT_VERSION) {
            VERSION => Ok(()),
            found => Err(ZoneError::OtherVersion {
                found,
                ours: VERSION,
            }),
        }
    }

    /// The size in words of an existing zone's table. Call [`Zone::check`] first.
    pub(crate) fn table_words(head: &M) -> usize {
        usize::try_from(head.load(AT_TABLE_WORDS)).unwrap_or(usize::MAX)
    }

    /// Opens an existing zone. Call [`Zone::check`] first.
    pub(crate) fn attach(head: M, table: Table<M>, rules: usize) -> Self {
        let layout = Layout::read(&head, rules);
        Zone::new(head, table, layout)
    }

    fn new(head: M, table: Table<M>, layout: Layout) -> Self {
        Zone {
            annex: OnceLock::new(),
            instance: OnceLock::new(),
            head,
            layout,
            table: Arc::new(table),
        }
    }

    fn store(&self, at: usize, value: u64) {
        self.head.swap(at, value);
    }

    /// Reads the member's identity and clock offset.
    pub(crate) fn kept(&self) -> Kept {
        let high = u128::from(self.head.load(AT_SECRET));
        let low = u128::from(self.head.load(AT_SECRET + 1));
        Kept {
            incarnation: self.head.load(AT_INCARNATION),
            node: self.head.load(AT_NODE),
            offset_ns: self.offset_ns(),
            secret: (high << 64 | low).to_be_bytes(),
            session: self.session(),
        }
    }

    /// Cluster time minus monotonic time, ns.
    pub(crate) fn offset_ns(&self) -> i64 {
        i64::from_ne_bytes(self.head.load(AT_OFFSET).to_ne_bytes())
    }

    /// The cluster time at a reading of this host's monotonic clock.
    #[inline(always)]
    pub(crate) fn cluster_time(&self, mono: Monotonic) -> ClusterTime {
        ClusterTime::from_nanos(mono.as_nanos().saturating_add_signed(self.offset_ns()))
    }

    /// Stores the clock offset. Called by the driver.
    pub(crate) fn set_offset(&self, offset_ns: i64) {
        self.store(AT_OFFSET, u64::from_ne_bytes(offset_ns.to_ne_bytes()));
    }

    /// Marks that a reload has replaced this zone with other memory.
    pub(crate) fn retire(&self) {
        self.store(AT_RETIRED, 1);
    }

    /// Whether the zone was replaced, so new workers do not see what is counted here.
    #[inline]
    pub(crate) fn is_retired(&self) -> bool {
        self.head.load(AT_RETIRED) != 0
    }

    /// The buffer in which the gossip status is published.
    pub(crate) fn board(&self) -> Board {
        Board {
            pointer: AT_BOARD,
            start: self.layout.board(),
            end: self.head.len(),
        }
    }

    /// The header, the statistics and the board.
    pub(crate) fn head(&self) -> &M {
        &self.head
    }

    /// A rule's reset generation, which is hashed into its keys, so that raising it resets all its
    /// counters. Takes one load.
    #[inline(always)]
    pub(crate) fn reset_generation(&self, rule: usize) -> u32 {
        self.control_state(rule, 0, None).generation()
    }

    /// The reset generation and flag setting for one of a rule's two flags. Each flag has
    /// two words: the setting, then the hash of the flag that it belongs to. `flag` is the hash of
    /// the flag that has this index in this configuration. Takes one load, or two with a flag.
    #[inline(always)]
    pub(crate) fn control_state(
        &self,
        rule: usize,
        flag_index: usize,
        flag: Option<u64>,
    ) -> ControlState {
        if rule >= self.layout.rules || flag_index >= FLAGS_OF_RULE {
            return ControlState::default();
        }
        let at = self.layout.control_state(rule) + 2 * flag_index;
        let state = ControlState::from_word(self.head.load(at));
        match flag {
            // The setting belongs to a flag that the rule had in an earlier configuration.
            Some(flag) if self.head.load(at + 1) != flag => state.with_share(None),
            _ => state,
        }
    }

    /// Updates the words of one flag. Called by the driver and during initialisation. It uses
    /// compare-and-swap because a previous driver may still be running, and reset generations must
    /// only rise.
    pub(crate) fn change_control_state(
        &self,
        rule: usize,
        flag_index: usize,
        flag: Option<u64>,
        change: &dyn Fn(ControlState) -> ControlState,
    ) {
        if rule >= self.layout.rules || flag_index >= FLAGS_OF_RULE {
            return;
        }
        let at = self.layout.control_state(rule) + 2 * flag_index;
        loop {
            let before = self.head.load(at);
            let after = change(self.control_state(rule, flag_index, flag)).word();
            if self.head.cas(at, before, after).is_ok() {
                break;
            }
        }
        // A decision between the two writes may briefly use the default instead of this setting.
        self.store(at + 1, flag.unwrap_or(0));
    }

    /// Counts a cause.
    pub(crate) fn note_event(&self, cause: Cause) {
        self.head.fetch_add(word_of(cause), 1);
    }

    /// How often a cause was counted.
    pub(crate) fn events(&self, cause: Cause) -> u64 {
        self.head.load(word_of(cause))
    }

    /// Counts a request. One that `matched` no rule has its own count, and `add_to` reports it as
    /// allowed.
    #[inline]
    pub(crate) fn note_request(&self, denied: bool, matched: bool) {
        let at = if !matched {
            AT_UNMATCHED
        } else if denied {
            AT_DENIED
        } else {
            AT_ALLOWED
        };
        self.head.fetch_add(at, 1);
    }

    /// Adds this zone's requests and causes to `tally`. A request is counted in one zone only.
    pub(crate) fn add_to(&self, tally: &Tally) {
        let allowed = self.head.load(AT_ALLOWED);
        let denied = self.head.load(AT_DENIED);
        let unmatched = self.head.load(AT_UNMATCHED);
        tally.allowed.add(allowed + unmatched);
        tally.denied.add(denied);
        tally.unmatched.add(unmatched);
        // Each request is reported as one descriptor.
        tally.descriptors.add(allowed + denied + unmatched);
        for cause in Cause::ALL {
            tally.cause(cause, self.events(cause));
        }
    }

    /// Whether live keys were evicted since the last [`Zone::take_evictions`].
    #[inline]
    pub(crate) fn has_unreported_evictions(&self) -> bool {
        self.head.load(AT_EVICTIONS) != self.table.evicted_rows()
    }

    /// The rows, hits and exhausted rows evicted since the last report. Among all workers, one
    /// caller gets them every [`LOG_EVERY_S`] seconds.
    pub(crate) fn take_evictions(&self, now: Monotonic) -> Option<[u64; 3]> {
        let due = Monotonic::from_nanos(self.head.load(AT_NEXT_REPORT));
        let next = now + LOG_EVERY_S * 1_000_000_000;
        if now < due {
            return None;
        }
        // The worker that moves the time forward makes the report.
        self.head
            .cas(AT_NEXT_REPORT, due.as_nanos(), next.as_nanos())
            .ok()?;
        let stats = self.table.stats();
        let totals = [
            stats.evicted_rows,
            stats.evicted_hits,
            stats.evicted_exhausted,
        ];
        Some(std::array::from_fn(|at| {
            totals[at].saturating_sub(self.head.swap(AT_EVICTIONS + at, totals[at]))
        }))
    }

    /// Returns a function that adds to a rule's counters in a worker's shard.
    #[inline(always)]
    pub(crate) fn counters(
        &self,
        worker: usize,
        rule: usize,
    ) -> Option<impl Fn(Counter, u64) + '_> {
        if rule >= self.layout.rules {
            return None;
        }
        let line = self.layout.stats(worker & (self.layout.shards - 1), rule);
        Some(
            #[inline(always)]
            move |counter, n| {
                self.head.fetch_add(line + counter as usize, n);
            },
        )
    }

    /// Counts a request that a rule delayed, or would have in a dry run.
    pub(crate) fn note_delay(&self, rule: usize, dry_run: bool) {
        if let Some(at) = self.layout.delays(rule) {
            let at = if dry_run { at + DRY_RUN_DELAYS } else { at };
            self.head.fetch_add(at, 1);
        }
    }

    /// The requests that a rule delayed, and those it would have in a dry run.
    pub(crate) fn delays(&self, rule: usize) -> [u64; 2] {
        match self.layout.delays(rule) {
            Some(at) => [self.head.load(at), self.head.load(at + DRY_RUN_DELAYS)],
            None => [0, 0],
        }
    }

    /// A rule's counts over all workers.
    pub(crate) fn rule_counts(&self, rule: usize) -> RuleCounts {
        RuleCounts::read(|counter| self.sum(rule, counter as usize))
    }

    /// One statistic of a rule, summed over all workers.
    pub(crate) fn count(&self, rule: usize, stat: Stat) -> u64 {
        match stat as usize {
            // No rule is ever skipped, so that word holds the time of the last match.
            LAST_MATCH => 0,
            word => self.sum(rule, word),
        }
    }

    fn sum(&self, rule: usize, word: usize) -> u64 {
        if rule >= self.layout.rules {
            return 0;
        }
        (0..self.layout.shards)
            .map(|shard| self.head.load(self.layout.stats(shard, rule) + word))
            .sum()
    }

    /// The table's own counters.
    pub(crate) fn table_stats(&self) -> TableStats {
        self.table.stats()
    }
}

fn word_of(cause: Cause) -> usize {
    match cause {
        Cause::UntrustedForwarded => AT_UNTRUSTED,
        _ => AT_CAUSES + cause as usize,
    }
}

fn from_big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |word, b| word << 8 | u64::from(*b))
}

#[cfg(test)]
pub(crate) mod tests;
