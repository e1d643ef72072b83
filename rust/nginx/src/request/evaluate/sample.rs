//! Passes decisions to the shared [`Recorder`], and formats nginx's keys for it.

use std::hint::cold_path;
use std::time::Instant;

use gabion_observe::events::Decided;
use gabion_observe::history::History;
use gabion_observe::masking::{Disclosure, Name};
use gabion_observe::recorder::{self, Delayed, Denials, Recorder};
use gabion_observe::sampling::is_due;
use gabion_observe::sampling::text::Formatter;
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_pipeline::caller::Caller;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Check, Entry, Finding, Rules as _, Summary};
use gabion_rule::{ClusterTime, RuleIdx};
use gabion_table::RawMem;

use super::{Delay, Evaluator, RequestContext, Warning};
use crate::admin::{has_secret_key, key_text};
use crate::memory::zone::Zone;

impl<R: RequestContext> recorder::Request for Evaluator<'_, R> {
    fn read_key<T>(&self, check: &Check, read: impl FnOnce(&[Entry<'_>]) -> T) -> Option<T> {
        self.with_counted_key(check.rule, read)
    }

    fn key_name(&self, check: &Check, formatter: &Formatter) -> Option<Name> {
        self.name_of_key(check.rule, formatter)
    }

    fn describe_client(&self, checks: &[Check], caller: &mut Caller) {
        self.describe(checks, caller);
    }
}

impl<R: RequestContext> Evaluator<'_, R> {
    #[inline]
    pub(super) fn recorder(&self) -> Recorder<'_, Self, Self> {
        Recorder {
            policy: self,
            table: &self.catalog.table,
            request: self,
            formatter: &self.settings.formatter,
            samples: self.samples,
            events: crate::memory::events::get(),
            denials: Denials::ListedAndRanked,
            // A text is worth keeping if `gabion_admin` shows it here, or if a counter secret
            // protects it on its way to other members.
            keeps_texts: self.settings.serves_admin || self.settings.has_key_secret(),
        }
    }

    /// The time at which this decision starts, if it is sampled.
    #[inline(always)]
    pub(super) fn start_sample(&self) -> Option<Instant> {
        if is_due(self.samples?.every) {
            cold_path();
            Some(Instant::now())
        } else {
            None
        }
    }

    /// Records a sampled decision, and every key that is over its limit.
    #[inline(always)]
    pub(super) fn finish_sample(&self, start: Option<Instant>, summary: &Summary<'_>) {
        if start.is_some() || summary.denied || summary.would_deny.is_some() {
            self.sample(start, *summary);
        }
    }

    /// Records the latency and the client of a sampled decision (one with a `start`), and its keys.
    #[cold]
    fn sample(&self, start: Option<Instant>, summary: Summary<'_>) {
        let recorder = self.recorder();
        if let (Some(samples), Some(start)) = (self.samples, start) {
            samples.latency.record(start.elapsed());
            // A request with several stages or redirects counts once.
            if self.request.is_first_evaluation() {
                recorder.client(summary.checks());
            }
        }
        for finding in summary.findings() {
            if finding.said() != Said::Allowed {
                self.record_denial(finding);
            }
            recorder.key(finding, start.is_some());
        }
    }

    /// Adds a delayed request to the history that the admin API shows.
    #[cold]
    pub(super) fn remember_delay(&self, delay: Delay, zone: &Zone<RawMem>) {
        let rules = &self.catalog.table;
        let rule = delay.rule;
        let generation = self.generation(rule);
        let key = self.with_key(rule, |entries| {
            rules.key(self.hasher, rule, entries, generation)
        });
        let Some(key) = key.flatten() else {
            return;
        };
        self.recorder().delay(Delayed {
            rule,
            key,
            name: &|| self.name_of_key(rule, &self.settings.formatter),
            delay_ms: delay.ms,
            is_enforced: delay.is_enforced,
            now: self.zone_time(zone),
        });
    }

    /// Called after a request lacked a rule's key. If the rule has never matched, each worker warns
    /// once, when `UNMATCHED_MIN` of its requests have lacked the key.
    #[cold]
    pub(super) fn note_absent(&self, rule: RuleIdx, zone: &Zone<RawMem>, index: usize) {
        let count = zone.absent_at(self.worker, index);
        if count == UNMATCHED_MIN && zone.last_match_s(index).is_none() {
            self.request.warn(Warning::NeverMatched(rule));
        }
        // The history takes one sample in `ABSENT_STEP`, so most such requests do not touch it.
        if count.is_multiple_of(History::ABSENT_STEP)
            && let Some(events) = crate::memory::events::get()
        {
            let history = events.history();
            history.note_absent(&self.catalog.table, rule, zone.last_match_s(index));
        }
    }

    /// Records a key that is over its limit, for the list of denied keys, for bans and for events.
    pub(super) fn record_denial(&self, finding: Finding<'_>) {
        if let Some(zone) = self.zone(finding.check.zone) {
            self.recorder().denial(finding, self.zone_time(zone));
        }
    }

    /// Raises an event if the charge that ends a request has reached a threshold of `notify`.
    #[cold]
    pub(super) fn notify_without_key(&self, finding: Finding<'_>, now: ClusterTime) {
        if let Some(events) = crate::memory::events::get() {
            let decided = Decided {
                rules: &self.catalog.table,
                finding,
                now,
                name: None,
            };
            events.notify(decided, self);
        }
    }

    /// Calls `read` with the request's key under a rule, as it is counted.
    fn with_counted_key<T>(
        &self,
        rule: RuleIdx,
        read: impl FnOnce(&[Entry<'_>]) -> T,
    ) -> Option<T> {
        let table = &self.catalog.table;
        self.with_key(rule, |key| table.with_counted(rule, key, read))
    }

    /// The request's key under a rule as text, with what may be shown of it. A value that equals
    /// the peer's binary address is shown as that address.
    fn name_of_key(&self, rule: RuleIdx, formatter: &Formatter) -> Option<Name> {
        let peer = std::str::from_utf8(self.request.peer()).ok();
        let peer = peer.and_then(|text| text.parse().ok());
        let text = self.with_counted_key(rule, |key| {
            key_text::encode(self.catalog, rule.into(), key, peer, formatter)
        })?;
        Some(Name {
            text,
            disclosure: Disclosure::of(formatter),
            is_secret: has_secret_key(self.bound(rule)),
        })
    }
}
