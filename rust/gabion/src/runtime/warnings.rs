//! Counts and logs what a limiter fails to count, so that failing open is never silent.
//!
//! Each [`Cause`] has a metric and a throttled warning. The warning ends with the adapter's advice,
//! because each adapter names its settings differently. Decisions call these methods, so each first
//! makes a cheap test, and logs out of line.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use gabion_driver::monotonic_now;
use gabion_observe::causes::describe;
use gabion_observe::history::History;
use gabion_observe::unmatched::{Seen, Unmatched, never_matched};
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_rule::RuleIdx;
use gabion_support::sync::lock;
use gabion_support::throttle::Throttle;
use gabion_table::TableStats;

use super::policy::{Counters, Policy};
use gabion_pipeline::Matched;
use gabion_pipeline::stats::{Cause, Tally};

/// An adapter's advice for a cause: which of its settings to change.
pub(super) type Remedy = fn(Cause) -> Option<&'static str>;

/// The counters and log throttles of a process. They outlive reloads.
#[derive(Debug, Default)]
pub struct Warnings {
    /// The requests, and the causes for which some were not counted.
    pub tally: Arc<Tally>,
    /// `None` if nothing is logged.
    remedy: Option<Remedy>,
    /// One log throttle for each cause, so that a frequent cause cannot hide another.
    throttles: [Throttle; Cause::ALL.len()],
    /// Throttles the line about evicted keys.
    evictions: Throttle,
    /// The state of the warning about requests that match no rule.
    unmatched: Seen,
    /// The table's statistics at the last report of evictions.
    reported: Mutex<TableStats>,
    /// A copy of `evicted_rows` in `reported`, which every decision can read without the lock.
    reported_rows: AtomicU64,
}

impl Warnings {
    /// Warnings that end with the adapter's `remedy`.
    pub fn new(remedy: Remedy) -> Self {
        Self {
            remedy: Some(remedy),
            ..Self::default()
        }
    }

    /// Counts, but logs nothing.
    pub fn silent() -> Self {
        Self::default()
    }

    /// Adds `count` to the metric of `cause`, and logs it.
    #[cold]
    pub fn fail_open(&self, cause: Cause, count: u64) {
        if self.count(cause, count) {
            let total = self.tally.of_cause(cause);
            let remedy = self.remedy(cause);
            let what = describe(cause);
            let cause = cause.name();
            tracing::warn!(event = "fail_open", cause, total, "{what}{remedy}");
        }
    }

    /// Counts what was unusual when rules were selected for a descriptor (a request's list of
    /// `key=value` pairs). Returns true if the descriptor was valid, but matched no rule.
    #[inline]
    fn report_match(&self, matched: Matched) -> bool {
        // A private address that is no trusted proxy sent a forwarded header, which was ignored.
        if let Some(peer) = matched.untrusted_peer {
            self.untrusted_peer(peer);
        }
        if matched.too_many_entries {
            self.fail_open(Cause::TooManyEntries, 1);
        } else if !matched.any {
            self.tally.unmatched.add(1);
            return true;
        }
        false
    }

    #[cold]
    fn untrusted_peer(&self, peer: IpAddr) {
        if self.count(Cause::UntrustedForwarded, 1) {
            tracing::warn!(
                event = "untrusted_forwarded",
                %peer,
                "forwarded headers from untrusted peer {peer}; add it to trusted_proxies if it is \
                 your proxy"
            );
        }
    }

    /// Logs the live keys that `table` has evicted since the last report, if any.
    #[inline(always)]
    pub fn report_evictions(&self, table: &Counters) {
        if table.evicted_rows() != self.reported_rows.load(Ordering::Relaxed) {
            self.log_evictions(table);
        }
    }

    #[cold]
    fn log_evictions(&self, table: &Counters) {
        if !self.evictions.pass(monotonic_now()) {
            return;
        }
        let now = table.stats();
        let before = std::mem::replace(&mut *lock(&self.reported), now);
        self.reported_rows
            .store(now.evicted_rows, Ordering::Relaxed);
        let rows = now.evicted_rows.saturating_sub(before.evicted_rows);
        let hits = now.evicted_hits.saturating_sub(before.evicted_hits);
        let exhausted = now
            .evicted_exhausted
            .saturating_sub(before.evicted_exhausted);
        // The totals may also have fallen, as with a new table. Only the baseline changes then.
        if rows > 0 {
            let remedy = self.remedy(Cause::TableFull);
            tracing::warn!(
                event = "keys_evicted",
                "the counter table is full: evicted {rows} live keys ({hits} hits, {exhausted} \
                 keys at their limit), so their clients can exceed a limit{remedy}"
            );
        }
    }

    /// Adds to the metric of `cause`, and returns whether a log line is due. Uses the monotonic
    /// clock, since a bad clock is one cause.
    fn count(&self, cause: Cause, count: u64) -> bool {
        self.tally.cause(cause, count);
        self.remedy.is_some() && self.throttles[cause as usize].pass(monotonic_now())
    }

    fn remedy(&self, cause: Cause) -> String {
        let remedy = self.remedy.and_then(|remedy| remedy(cause));
        remedy.map_or_else(String::new, |remedy| format!("; {remedy}"))
    }

    /// As [`Warnings::report_match`], and logs this request if its names fit no rule.
    #[inline]
    pub(crate) fn report_request(
        &self,
        request: Unmatched<'_>,
        matched: Matched,
        policy: &impl Policy,
    ) {
        let is_unmatched = self.report_match(matched);
        if is_unmatched && self.remedy.is_some() {
            let rules = &policy.ruleset().rules;
            let total = self.tally.unmatched.get();
            self.unmatched
                .report(request, rules, &|rule| policy.stats(rule), total);
        }
    }
}

/// Counts that a rule was skipped because a request lacked its key. Warns once if that has happened
/// `UNMATCHED_MIN` times and the rule has never matched, since its key is then probably misspelt.
pub fn note_absent(policy: &impl Policy, index: RuleIdx) {
    let Some(stats) = policy.stats(index.into()) else {
        return;
    };
    let ruleset = policy.ruleset();
    let count = stats.note_absent();
    // The history takes a sample of these requests rather than each one.
    if count.is_multiple_of(History::ABSENT_STEP) {
        let history = ruleset.events.history();
        history.note_absent(&ruleset.rules, index, stats.last_match_s());
    }
    if count == UNMATCHED_MIN
        && stats.last_match_s().is_none()
        && let Some(rule) = ruleset.rules.rule(index)
    {
        let text = never_matched(rule);
        tracing::warn!(event = "never_matched", rule = rule.name, "{text}");
    }
}
