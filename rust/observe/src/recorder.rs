//! Records decisions for operators, in the same way in every adapter. A [`Recorder`] is built off
//! the fast path, and asks the [`Request`] for a key's text only when something needs that text.

use std::sync::Arc;

use gabion_pipeline::bans::BanState;
use gabion_pipeline::caller::Caller;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Check, Entry, Finding, Rules, Store};
use gabion_rule::{ClusterTime, CounterIdentity, Key, RuleIdx, RuleTable};

use crate::denied::Denial;
use crate::events::{Decided, Events};
use crate::history::Occasion;
use crate::masking::Name;
use crate::overrides::override_unit_at;
use crate::sampling::text::Formatter;
use crate::sampling::{KeySample, Samples};

/// The request that a [`Recorder`] describes.
pub trait Request: Store {
    /// Calls `read` with the names and values that were hashed into the key of `check`.
    fn read_key<T>(&self, check: &Check, read: impl FnOnce(&[Entry<'_>]) -> T) -> Option<T>;

    /// The key of `check` as text, with the setting that says how to mask that text.
    fn key_name(&self, check: &Check, formatter: &Formatter) -> Option<Name> {
        self.read_key(check, |entries| {
            let (text, _hash) = formatter.entries(entries.iter().copied());
            Name {
                text,
                disclosure: formatter.disclosure,
                is_secret: false,
            }
        })
    }

    /// Fills in `caller` with every address that a ban would be compared with, and with the
    /// addresses that proxies have forwarded.
    fn describe_client(&self, checks: &[Check], caller: &mut Caller);
}

/// Which denials an adapter records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denials {
    /// Only the denials of rules with `ban`, which cannot work without them.
    OfBans,
    /// Every denial is in the list of denied keys.
    Listed,
    /// Every denial is also counted in the list of the busiest keys, and not only a sample.
    ListedAndRanked,
}

/// The longest delay that a rule asks of a request.
#[derive(Clone, Copy)]
pub struct Delayed<'d> {
    /// The rule.
    pub rule: RuleIdx,
    /// The request's key under that rule.
    pub key: Key,
    /// Formats the key.
    pub name: &'d dyn Fn() -> Option<Name>,
    /// The length of the delay.
    pub delay_ms: u64,
    /// False for a dry run, which only reports the delay.
    pub is_enforced: bool,
    /// The time of the decision.
    pub now: ClusterTime,
}

/// Records the decision of one request. It neither locks nor allocates, except to log a ban.
pub struct Recorder<'r, P, R> {
    /// The active rules with their counters.
    pub policy: &'r P,
    /// The table of `policy`, which an event keeps until the event is logged.
    pub table: &'r Arc<RuleTable>,
    /// The request.
    pub request: &'r R,
    /// Turns keys into text.
    pub formatter: &'r Formatter,
    /// `None` in an nginx that serves neither metrics nor the admin API.
    pub samples: Option<&'r Samples>,
    /// The member's events and history.
    pub events: Option<&'r Events>,
    /// Which denials are recorded.
    pub denials: Denials,
    /// Whether the text of a denied or delayed key is kept. A rule with `ban` keeps the text in any
    /// case, because the event of a ban names its key.
    pub keeps_texts: bool,
}

/// The identity of the counters at an index. The units of limit overrides follow the rules.
fn identity_at(table: &RuleTable, index: RuleIdx) -> Option<CounterIdentity> {
    match override_unit_at(table, index) {
        Some(unit) => Some(unit.identity()),
        None => table.identities().get(usize::from(index)).copied(),
    }
}

impl<P: Rules + Store, R: Request> Recorder<'_, P, R> {
    /// Records the client of a sampled request. The history lists the busiest networks from that,
    /// and the admin API warns before a ban would hit a proxy.
    pub fn client(&self, checks: &[Check]) {
        if let (Some(samples), Some(events)) = (self.samples, self.events) {
            let describe = |caller: &mut Caller| self.request.describe_client(checks, caller);
            events
                .history()
                .note_client(samples, checks.iter(), describe);
        }
    }

    /// Counts a key for the list of the busiest keys, if its decision `is_sampled` or every denial
    /// is ranked.
    pub fn key(&self, finding: Finding<'_>, is_sampled: bool) {
        let Some(samples) = self.samples else {
            return;
        };
        let Some(keys) = &samples.keys else {
            return;
        };
        // A dry run's denial is over the limit too.
        let is_over = finding.said() != Said::Allowed;
        let weight = if is_over && self.denials == Denials::ListedAndRanked {
            1
        } else if is_sampled {
            samples.every
        } else {
            return;
        };
        let check = finding.check;
        let Some(identity) = identity_at(self.table, check.rule) else {
            return;
        };
        let sample = KeySample {
            identity: &identity,
            key: check.key,
            generation: self.policy.generation(check.rule),
            hits: check.hits,
            limit: finding.charge.verdict.reading.limit,
            over: is_over,
            weight,
        };
        keys.record(&sample, gabion_driver::monotonic_now(), || {
            self.key_name(check)
                .map(|name| name.text)
                .unwrap_or_default()
        });
    }

    /// Records a denial, or the denial that a dry run reports, for the list of denied keys, for
    /// bans and for the history.
    pub fn denial(&self, finding: Finding<'_>, now: ClusterTime) {
        let check = finding.check;
        let has_ban = check.ban != BanState::Off;
        if self.denials == Denials::OfBans && !has_ban {
            return;
        }
        let counters = self.request.counters(check.zone);
        let Some(keys) = counters.and_then(|counters| counters.denied_keys()) else {
            return;
        };
        let denial = Denial {
            finding,
            is_shared: self.request.is_shared(check),
            banned_client: check.banned_client(self.request, now),
            now,
        };
        denial.record(keys, self.policy, self.events, &|| {
            if self.keeps_texts || has_ban {
                self.key_name(check)
            } else {
                None
            }
        });
    }

    /// Records a delay in the history.
    #[cold]
    pub fn delay(&self, delayed: Delayed<'_>) {
        let Some(events) = self.events else {
            return;
        };
        let occasion = Occasion {
            rules: self.table,
            rule: delayed.rule,
            key: delayed.key,
            now: delayed.now,
            name: if self.keeps_texts {
                delayed.name
            } else {
                &|| None
            },
        };
        let history = events.history();
        history.note_delay(occasion, delayed.is_enforced, delayed.delay_ms);
    }

    /// Serves a check that [is observed](Check::is_observed). `is_withheld` says that the request
    /// was denied, so that its hits were not charged.
    #[inline(never)]
    pub fn rule_options(&self, finding: Finding<'_>, is_withheld: bool, now: ClusterTime) {
        let check = finding.check;
        if check.notifies
            && let Some(events) = self.events
        {
            let decided = Decided {
                rules: self.table,
                finding,
                now,
                name: Some(&|| self.key_name(check)),
            };
            events.notify(decided, self.policy);
        }
        if let (Some(samples), Some(rule)) = (self.samples, self.table.rule(check.rule))
            && check.counts_values
        {
            let outcome = crate::values::Outcome::of(finding, is_withheld);
            self.request.read_key(check, |key| {
                samples.values.add(rule, key, outcome, self.formatter);
            });
        }
    }

    fn key_name(&self, check: &Check) -> Option<Name> {
        self.request.key_name(check, self.formatter)
    }
}
