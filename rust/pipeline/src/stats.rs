//! Decision statistics: running totals in process memory, updated with relaxed atomics.
//!
//! A rule's counts describe its own verdict, whatever other rules say about the same request. The
//! exception is [`Counter::Hits`], because any rule's denial withholds the hits.

use std::sync::atomic::{AtomicU64, Ordering};

use gabion_rule::Dropped;
use gabion_table::FailOpen;

use crate::activity::LAST_MATCH;

/// Why a request failed open or was answered without a decision. The manual lists these by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The rule's part of the counter table (its *sub-table*) had no free row for the key.
    TableFull,
    /// The first request for a key in a full sub-table; the next one is counted. So keys that are
    /// seen only once evict no others.
    Doorkeeper,
    /// The table has no such rule.
    UnknownRule,
    /// The clock's value is implausible.
    BadClock,
    /// Descriptors beyond `max_descriptor_count`.
    TooManyDescriptors,
    /// A descriptor with more entries than can match.
    TooManyEntries,
    /// A descriptor longer than `max_key_bytes`.
    KeyTooLong,
    /// Always 0: every rule that matches is charged. Kept for dashboards that name it.
    TooManyRules,
    /// A refund of more than could be given back.
    NegativeHits,
    /// A limit override (a limit that the request itself supplies) that was ignored; the configured
    /// rules are used instead.
    OverrideIgnored,
    /// A rule was skipped because an attribute that it needs could not be read.
    PredicateFailed,
    /// A forwarded header from a private peer that is not among the trusted proxies; ignored.
    UntrustedForwarded,
    /// A reload stopped waiting for a decision under the old configuration, or a decision stopped
    /// waiting for a reload. Its hits may be missing from the new table.
    ReloadRace,
    /// An internal error; the request was let through.
    Internal,
    /// More bytes than `max_descriptor_bytes`: answered OVER_LIMIT.
    TooLarge,
    /// A request without a domain: answered INVALID_ARGUMENT.
    NoDomain,
    /// A request without descriptors: answered INVALID_ARGUMENT.
    NoDescriptors,
}

impl Cause {
    /// Every cause.
    pub const ALL: [Cause; 17] = [
        Cause::TableFull,
        Cause::Doorkeeper,
        Cause::UnknownRule,
        Cause::BadClock,
        Cause::TooManyDescriptors,
        Cause::TooManyEntries,
        Cause::KeyTooLong,
        Cause::TooManyRules,
        Cause::NegativeHits,
        Cause::OverrideIgnored,
        Cause::PredicateFailed,
        Cause::UntrustedForwarded,
        Cause::ReloadRace,
        Cause::Internal,
        Cause::TooLarge,
        Cause::NoDomain,
        Cause::NoDescriptors,
    ];

    /// Its name in snapshots and documents.
    pub fn name(self) -> &'static str {
        match self {
            Cause::TableFull => "table_full",
            Cause::Doorkeeper => "doorkeeper",
            Cause::UnknownRule => "unknown_rule",
            Cause::BadClock => "bad_clock",
            Cause::TooManyDescriptors => "too_many_descriptors",
            Cause::TooManyEntries => "too_many_entries",
            Cause::KeyTooLong => "key_too_long",
            Cause::TooManyRules => "too_many_rules",
            Cause::NegativeHits => "negative_hits",
            Cause::OverrideIgnored => "override_ignored",
            Cause::PredicateFailed => "predicate_failed",
            Cause::UntrustedForwarded => "untrusted_forwarded",
            Cause::ReloadRace => "reload_race",
            Cause::Internal => "internal",
            Cause::TooLarge => "too_large",
            Cause::NoDomain => "no_domain",
            Cause::NoDescriptors => "no_descriptors",
        }
    }
}

impl From<FailOpen> for Cause {
    fn from(cause: FailOpen) -> Self {
        match cause {
            FailOpen::TableFull => Cause::TableFull,
            FailOpen::Doorkeeper => Cause::Doorkeeper,
            FailOpen::UnknownRule => Cause::UnknownRule,
            FailOpen::BadClock => Cause::BadClock,
        }
    }
}

/// One counter on a cache line of its own, so that threads do not slow each other down.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Count(AtomicU64);

impl Count {
    /// Adds `n`.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed); // a statistic needs no ordering
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One counter of a rule. The discriminants are word offsets in nginx's shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Counter {
    /// The request was within the limit.
    Allowed,
    /// The request was over the limit.
    Denied,
    /// The request was over the limit of a dry run.
    WouldDeny,
    /// Skipped by `except_if`.
    ExceptIf,
    /// Skipped because a key was absent.
    Absent,
    /// Skipped because a value was too long.
    KeyTooLong,
    /// Admitted uncounted.
    FailOpen,
    /// Skipped by its flag.
    Flag,
    /// Skipped because an attribute could not be read.
    Unreadable,
    /// Skipped because another rule replaces it.
    Replaced,
    /// Skipped because an earlier rule is `last`.
    AfterLast,
    /// Charged after the response. Word 11, [`LAST_MATCH`], is no counter: it holds the time of the
    /// rule's last match.
    ChargedLate = 12,
    /// Skipped by `only_if`.
    OnlyIf,
    /// Allowed with at least 80% of the limit used.
    NearLimit,
    /// Hits recorded.
    Hits,
}

impl Counter {
    /// The words that hold all counters of a rule.
    pub const WORDS: usize = 16;

    /// The counter for a skipped rule; `None` if the rule is not about such requests, as when it
    /// wants another value or another status.
    pub fn of_skipped(why: Dropped) -> Option<Self> {
        Some(match why {
            Dropped::Flag => Self::Flag,
            Dropped::OnlyIf => Self::OnlyIf,
            Dropped::ExceptIf => Self::ExceptIf,
            Dropped::Absent => Self::Absent,
            Dropped::Replaced(_) => Self::Replaced,
            Dropped::AfterLast(_) => Self::AfterLast,
            Dropped::Unreadable => Self::Unreadable,
            _ => return None,
        })
    }

    /// The process-wide cause that a skipped rule also counts as.
    pub fn cause(self) -> Option<Cause> {
        match self {
            Self::KeyTooLong => Some(Cause::KeyTooLong),
            Self::Unreadable => Some(Cause::PredicateFailed),
            _ => None,
        }
    }
}

impl From<Said> for Counter {
    #[inline]
    fn from(said: Said) -> Self {
        match said {
            Said::Allowed => Self::Allowed,
            Said::Denied => Self::Denied,
            Said::WouldDeny => Self::WouldDeny,
        }
    }
}

/// The counters of one rule.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct RuleStats(pub(crate) [AtomicU64; Counter::WORDS]);

impl RuleStats {
    /// Adds `n` to a counter.
    #[inline]
    pub fn add(&self, counter: Counter, n: u64) {
        self.0[counter as usize].fetch_add(n, Ordering::Relaxed);
    }

    /// As [`RuleStats::add`], but faster, for counters that no other thread adds to meanwhile. It
    /// needs no atomic read-modify-write, and other threads can still read the counter.
    #[inline]
    pub fn add_unshared(&self, counter: Counter, n: u64) {
        let word = &self.0[counter as usize];
        let sum = word.load(Ordering::Relaxed).wrapping_add(n);
        word.store(sum, Ordering::Relaxed);
    }

    /// Moves the counts of `other` here.
    pub fn absorb(&self, other: &mut RuleStats) {
        // This word is a time, so the later one wins. Taking it first keeps it out of the sums.
        let last_match_s = std::mem::take(other.0[LAST_MATCH].get_mut());
        self.0[LAST_MATCH].fetch_max(last_match_s, Ordering::Relaxed);
        for (word, more) in self.0.iter().zip(&mut other.0) {
            word.fetch_add(std::mem::take(more.get_mut()), Ordering::Relaxed);
        }
    }

    /// The current values.
    pub fn counts(&self) -> RuleCounts {
        RuleCounts::read(|counter| self.0[counter as usize].load(Ordering::Relaxed))
    }
}

/// The metric labels of the reasons for skipping a rule.
pub const LEFT_OUT: [&str; 7] = [
    "flag",
    "only_if",
    "except_if",
    "absent",
    "replaced",
    "after_last",
    "predicate_failed",
];

/// One rule's verdict on one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Said {
    /// Within the limit.
    Allowed,
    /// Over the limit, and denied.
    Denied,
    /// Over the limit, but not enforced (`mode=dry_run`).
    WouldDeny,
}

/// Counters of one rule at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleCounts {
    /// Requests it allowed, including those that failed open.
    pub allowed: u64,
    /// Requests it denied.
    pub denied: u64,
    /// Requests it would have denied if it were enforced.
    pub would_deny: u64,
    /// Allowed requests that left 80% or more of the limit used.
    pub near_limit: u64,
    /// Hits it recorded.
    pub hits: u64,
    /// Requests for which the rule was skipped, by reason: `flag`, `only_if`, `except_if`,
    /// `absent`, `replaced`, `after_last`, `predicate_failed`.
    pub left_out: [u64; LEFT_OUT.len()],
}

impl RuleCounts {
    /// Collects a rule's counters from wherever they are stored.
    pub fn read(get: impl Fn(Counter) -> u64) -> Self {
        use Counter::*;
        Self {
            allowed: get(Allowed) + get(FailOpen),
            denied: get(Denied),
            would_deny: get(WouldDeny),
            near_limit: get(NearLimit),
            hits: get(Hits),
            left_out: [
                Flag, OnlyIf, ExceptIf, Absent, Replaced, AfterLast, Unreadable,
            ]
            .map(get),
        }
    }

    /// Adds other counts to these.
    pub fn add(&mut self, other: RuleCounts) {
        self.allowed += other.allowed;
        self.denied += other.denied;
        self.would_deny += other.would_deny;
        self.near_limit += other.near_limit;
        self.hits += other.hits;
        for (mine, theirs) in self.left_out.iter_mut().zip(other.left_out) {
            *mine += theirs;
        }
    }
}

/// The percentage of a limit from which an allowed request counts as near the limit.
const NEAR_LIMIT_PERCENT: u64 = 80;

/// Whether `used` is at least 80% of `limit`.
#[inline]
pub fn is_near(used: u64, limit: u32) -> bool {
    limit > 0 && used.saturating_mul(100) >= u64::from(limit) * NEAR_LIMIT_PERCENT
}

/// The counters that belong to no rule; they outlive reloads.
#[derive(Debug, Default)]
pub struct Tally {
    /// Requests answered OK.
    pub allowed: Count,
    /// Requests answered OVER_LIMIT.
    pub denied: Count,
    /// Descriptors received.
    pub descriptors: Count,
    /// Descriptors that matched no rule.
    pub unmatched: Count,
    causes: [Count; Cause::ALL.len()],
}

impl Tally {
    /// The count of requests with this outcome.
    #[inline]
    pub fn requests(&self, denied: bool) -> &Count {
        if denied { &self.denied } else { &self.allowed }
    }

    /// Counts a cause `n` times.
    pub fn cause(&self, cause: Cause, n: u64) {
        if let Some(count) = self.causes.get(cause as usize) {
            count.add(n);
        }
    }

    /// How often a cause was counted.
    pub fn of_cause(&self, cause: Cause) -> u64 {
        self.causes.get(cause as usize).map_or(0, Count::get)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_has_its_own_counter_and_name() {
        let tally = Tally::default();
        for (index, cause) in Cause::ALL.into_iter().enumerate() {
            assert_eq!(cause as usize, index);
            tally.cause(cause, index as u64 + 1);
        }
        for (index, cause) in Cause::ALL.into_iter().enumerate() {
            assert_eq!(tally.of_cause(cause), index as u64 + 1, "{}", cause.name());
        }
        let names: std::collections::BTreeSet<_> = Cause::ALL.iter().map(|c| c.name()).collect();
        assert_eq!(names.len(), Cause::ALL.len());
    }

    #[test]
    fn near_begins_at_four_fifths_of_a_limit() {
        assert!(is_near(8, 10) && is_near(11, 10) && is_near(u64::MAX, u32::MAX));
        assert!(!is_near(7, 10) && !is_near(0, 10) && !is_near(0, 0));
    }
}
