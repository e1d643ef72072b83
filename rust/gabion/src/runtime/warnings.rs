//! Counts and logs what a limiter fails to count. Each kind of line is throttled.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use gabion_driver::monotonic_ns;
use gabion_table::TableStats;

use super::policy::{Counters, Policy};
use crate::internal::unmatched::{Seen, Unmatched};
use crate::pipeline::Matched;
use crate::stats::{Cause, Tally};
use crate::sync::lock;
use crate::throttle::Throttle;

/// What happened to a request, without the adapter's [`Remedy`].
pub(crate) fn describe(cause: Cause) -> &'static str {
    match cause {
        Cause::TableFull | Cause::Doorkeeper => {
            "a new key was admitted uncounted because the counter table is full"
        }
        Cause::UnknownRule | Cause::TooManyRules | Cause::Internal => {
            "a request was admitted uncounted because of an internal error; please report it"
        }
        Cause::BadClock => "a request was admitted uncounted; check this host's clock",
        Cause::TooManyDescriptors => "some descriptors of a request were not counted",
        Cause::TooManyEntries => {
            "a descriptor has more than 32 entries and matched no rule; send fewer, or select \
             entries with match: request"
        }
        Cause::KeyTooLong => "a descriptor is too long and was not counted",
        Cause::NegativeHits => {
            "a refund (is_negative_hits) was cut short: it exceeds what the key has used, or its \
             rule is paced or strict"
        }
        Cause::OverrideIgnored => "a request brings its own limit, and it is ignored",
        Cause::PredicateFailed => {
            "a rule was skipped because an attribute could not be read; \
             gabion_rule_left_out_total names the rule"
        }
        Cause::UntrustedForwarded => "forwarded headers from an untrusted peer were ignored",
        Cause::ReloadRace => "a decision overlapped a reload, so its hits may be missing",
        Cause::TooLarge => "a request was refused for its size",
        Cause::NoDomain => "a call without a domain was refused; set the filter's domain",
        Cause::NoDescriptors => "a call without descriptors was refused; send at least one",
    }
}

/// An adapter's advice for a cause: which of its settings to change.
pub(super) type Remedy = fn(Cause) -> Option<&'static str>;

/// The counters and log throttles of a process. They outlive reloads.
#[derive(Debug, Default)]
pub struct Warnings {
    /// The requests, and the causes for which some were not counted.
    pub tally: Arc<Tally>,
    /// `None` if nothing is logged.
    remedy: Option<Remedy>,
    throttles: [Throttle; Cause::ALL.len()],
    evictions: Throttle,
    unmatched: Seen,
    /// The table's statistics at the last report of evictions.
    reported: Mutex<TableStats>,
    /// Their evicted rows, to be read without the lock.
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

    /// Reports what selection found for a descriptor. Returns whether it simply matched no rule.
    #[inline]
    pub fn report_match(&self, matched: Matched) -> bool {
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
        if !self.evictions.pass(monotonic_ns()) {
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
        if rows > 0 {
            let remedy = self.remedy(Cause::TableFull);
            tracing::warn!(
                event = "keys_evicted",
                "the counter table is full: evicted {rows} live keys ({hits} hits, {exhausted} \
                 keys at their limit), so their clients can exceed a limit{remedy}"
            );
        }
    }

    /// Returns whether a line is due. Uses the monotonic clock, since a bad clock is one cause.
    fn count(&self, cause: Cause, count: u64) -> bool {
        self.tally.cause(cause, count);
        self.remedy.is_some() && self.throttles[cause as usize].pass(monotonic_ns())
    }

    fn remedy(&self, cause: Cause) -> String {
        let remedy = self.remedy.and_then(|remedy| remedy(cause));
        remedy.map_or_else(String::new, |remedy| format!("; {remedy}"))
    }
}

impl Unmatched<'_> {
    /// As [`Warnings::report_match`], and logs this request if its names fit no rule.
    #[inline]
    pub fn report(self, matched: Matched, policy: &impl Policy, warnings: &Warnings) {
        let is_unmatched = warnings.report_match(matched);
        if is_unmatched && warnings.remedy.is_some() {
            warnings
                .unmatched
                .report(policy, self, warnings.tally.unmatched.get());
        }
    }
}
