//! Samples decisions for the latency histogram and the admin API's `keys`, and records denials
//! and thresholds.
//!
//! One decision in many is sampled, and stands for all of them. A key that is over its limit is
//! recorded every time. Counters hold only hashes, so a key's text is rebuilt from the request's
//! variables when something needs it.
//!
//! The evaluator calls `start_sample` before each decision and `finish_sample` after it. Everything
//! else here is off the request's fast path. A *finding* is the result of one rule for one key, and
//! the *history* is the record of recent activity that the admin API shows.
//!
//! A *zone* is the shared memory with a rule's counters. A *ban* blocks a key for some time after
//! its rule has denied it, or blocks a network at an operator's command.

use std::hint::cold_path;
use std::time::Instant;

use gabion_driver::monotonic_ns;
use gabion_observe::denied::Denial;
use gabion_observe::events::Decided;
use gabion_observe::history::{History, Occasion};
use gabion_observe::masking::{Disclosure, Name};
use gabion_observe::sampling::text::Text;
use gabion_observe::sampling::{KeySample, is_due};
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_pipeline::bans::BanState;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Finding, Rules as _, Summary};
use gabion_rule::RuleIdx;
use gabion_table::RawMem;

use super::{Delay, Evaluator, RequestContext, Warning};
use crate::admin::{has_secret_key, key_text};
use crate::memory::zone::Zone;

impl<R: RequestContext> Evaluator<'_, R> {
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
    ///
    /// The *client* is the address to which a ban of a network would apply. `describe` puts that
    /// address and the forwarded headers into `caller`. From those the history lists the busiest
    /// networks, and learns whether a ban would hit a proxy instead. Only the first evaluation does
    /// this, so that a request with several stages or redirects counts once.
    #[cold]
    fn sample(&self, start: Option<Instant>, summary: Summary<'_>) {
        if let (Some(samples), Some(start)) = (self.samples, start) {
            samples.latency.record(start.elapsed());
            if let Some(events) = crate::memory::events::get()
                && self.request.is_first_evaluation()
            {
                let checks = summary.findings().map(|finding| finding.check);
                let history = events.history();
                history.note_client(samples, checks, |caller| self.describe(summary, caller));
            }
        }
        for finding in summary.findings() {
            // A dry run's denial is over the limit too.
            let over = finding.said() != Said::Allowed;
            if over {
                self.record_denial(finding);
            }
            if over || start.is_some() {
                self.sample_key(finding, over);
            }
        }
    }

    /// Records a key for the list of the busiest. A key that is `over` its limit is recorded each
    /// time, so it has a weight of 1. Any other key is recorded only when it is sampled, and so
    /// stands for `every` requests.
    fn sample_key(&self, finding: Finding<'_>, over: bool) {
        let Some(samples) = self.samples else {
            return;
        };
        // The list exists only with `gabion_admin`, so `keeps_texts` is true below.
        let Some(keys) = &samples.keys else {
            return;
        };
        let check = finding.check;
        let sample = KeySample {
            identity: &self.bound(check.rule).identity,
            key: check.key,
            generation: self.generation(check.rule),
            hits: check.hits,
            limit: finding.charge.verdict.reading.limit,
            over,
            weight: if over { 1 } else { samples.every },
        };
        keys.record(&sample, monotonic_ns(), || {
            self.key_text(check.rule).unwrap_or_default()
        });
    }

    /// Whether a key's text is kept with a denial or a delay: if `gabion_admin` shows it here, or a
    /// counter secret protects it on its way to other members. `record_denial` has one exception.
    fn keeps_texts(&self) -> bool {
        self.settings.serves_admin || self.settings.has_key_secret()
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
        let (Some(events), Some(key)) = (crate::memory::events::get(), key.flatten()) else {
            return;
        };
        let occasion = Occasion {
            rules,
            rule,
            key,
            now_ns: self.zone_time_ns(zone),
            name: &|| {
                if self.keeps_texts() {
                    self.key_name(rule)
                } else {
                    None
                }
            },
        };
        let history = events.history();
        history.note_delay(occasion, delay.is_enforced, delay.ms);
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
        let check = finding.check;
        let Some(zone) = self.zone(check.zone) else {
            return;
        };
        let Some(keys) = zone.table.denied_keys() else {
            return;
        };
        // A rule with `ban` always keeps the text, by which the event of a ban names its key.
        let has_text = self.keeps_texts() || check.ban != BanState::Off;
        let denial = Denial {
            finding,
            override_name: None,
            // Other members learn of the denial, unless the rule is `local`.
            is_shared: self.request.is_shared(check.rule),
            now_ns: self.zone_time_ns(zone),
        };
        // Set if a ban of the client's network caused the denial. The history notes that network.
        let client = check.banned_client(self, denial.now_ns);
        denial.record_with(keys, self, crate::memory::events::get(), client, &|| {
            if has_text {
                self.key_name(check.rule)
            } else {
                None
            }
        });
    }

    /// Raises an event if the key has reached one of the thresholds in its rule's `notify`. See
    /// [`Decided`].
    #[cold]
    pub(super) fn notify(
        &self,
        finding: Finding<'_>,
        now_ns: u64,
        name: Option<&dyn Fn() -> Option<Name>>,
    ) {
        if let Some(events) = crate::memory::events::get() {
            let decided = Decided {
                rules: &self.catalog.table,
                finding,
                now_ns,
                name,
            };
            events.notify(decided, self);
        }
    }

    /// The request's key under a rule as text, with what may be shown of it.
    pub(super) fn key_name(&self, rule: RuleIdx) -> Option<Name> {
        Some(Name {
            text: self.key_text(rule)?,
            disclosure: Disclosure::of(&self.settings.formatter),
            is_secret: has_secret_key(self.bound(rule)),
        })
    }

    /// The key as text. A value that equals the peer's binary address is shown as that address.
    fn key_text(&self, rule: RuleIdx) -> Option<Text> {
        let peer = std::str::from_utf8(self.request.peer()).ok();
        let peer = peer.and_then(|text| text.parse().ok());
        self.with_key(rule, |key| {
            key_text::encode(
                self.catalog,
                rule.into(),
                key,
                peer,
                &self.settings.formatter,
            )
        })
    }
}
