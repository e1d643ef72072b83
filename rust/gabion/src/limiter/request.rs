//! One request of a limiter, as the pipeline and the recorder see it.
//!
//! A [`Check`] has only the hash of its key. [`Request`] keeps the values, for bans, queues, logs
//! and the admin API's `explain`. The module `run` has the decision itself.

use std::time::Instant;

use gabion_admin::preview::{Answer, Previewed, Skip, explain};
use gabion_admit::headers::Families;
use gabion_observe::recorder::{self, Delayed, Recorder};
use gabion_observe::verdict_log::{Subject, VerdictLine};
use gabion_pipeline::caller::Caller;
use gabion_pipeline::clients::{Client, counts_by_address, counts_by_forwarded, forwarded_in_key};
use gabion_pipeline::lifecycle::{Catalog, Host};
use gabion_rule::queue::{Queue, Tenant};
use gabion_rule::{ClusterTime, Dropped, Matching, Rule, RuleIdx, RuleTable, Scan};
use gabion_table::RawMem;
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use serde_json::Value;

use super::attributes::{All, Attributes, Frame};
use super::decider::Reporter;
use super::decision::Decision;
use super::policy::{Labels, LongestDelay, Policy};
use crate::runtime::{Counters, Ruleset};
use gabion_pipeline::bans::Ban;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{
    Batch, Check, Descriptor, Entry, Finding, Matched, Rules as _, Selector, Store, Summary,
};

/// The most lines per second that a rule with `log` writes.
const DENIALS_PER_SECOND: u16 = 10;

/// One request under one policy.
pub(super) struct Request<'r> {
    pub(super) policy: &'r Policy,
    pub(super) descriptors: &'r [Attributes<'r>],
    /// What the request costs.
    pub(super) hits: u64,
    /// When its decision began, if its time and keys are recorded for the admin API.
    pub(super) sampled_at: Option<Instant>,
    /// For a proxy's request, the view that reads its attributes and knows its client's address.
    /// Otherwise that address is looked for in the descriptors.
    pub(super) frame: Option<&'r dyn Frame>,
}

/// Adds the checks of the descriptor with this index, and says whether any rule has matched it.
pub(super) trait SelectOne {
    fn add(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
        index: usize,
    ) -> Matched;
}

/// Selects the rules for descriptors whose values are listed.
pub(super) struct Listed<'l> {
    pub(super) descriptors: &'l [Attributes<'l>],
    /// The domain (group of rules) of the descriptors that name none.
    pub(super) domain: &'l [u8],
}

impl SelectOne for Listed<'_> {
    #[inline(always)]
    fn add(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
        index: usize,
    ) -> Matched {
        let descriptor = &self.descriptors[index];
        let domain = descriptor.domain.unwrap_or(self.domain);
        let all = Descriptor(descriptor.all.entries());
        // Rules with `match: request` pick attributes from `all`. Other rules must match `pairs` as
        // a whole.
        let matched = selector.request(domain, descriptor.pairs.map(Descriptor), all);
        if self.descriptors.len() > 1 && descriptor.pairs.is_some() {
            selector.keep_whole_matches(all.0.len());
        }
        matched
    }
}

impl Request<'_> {
    #[inline(always)]
    pub(super) fn is_sampled(&self) -> bool {
        self.sampled_at.is_some()
    }

    /// How the request would be decided in `domain`. Charges and counts nothing. `bound` describes
    /// how far the cluster may exceed a rule's limit.
    pub(super) fn explain(
        &self,
        domain: &[u8],
        now: ClusterTime,
        labels: &Labels,
        bound: &dyn Fn(usize, &Rule) -> Value,
    ) -> Value {
        let preview = Preview {
            request: self,
            domain,
            labels,
            now,
        };
        let descriptors = self.descriptors.iter();
        let entries = descriptors.map(|descriptor| descriptor.all.entries());
        explain(&preview, domain, entries, bound)
    }

    /// Selects the rules, and counts nothing. `skipped` learns of each rule that does not apply.
    /// `Scan::All` reports every such rule, whereas `Scan::Indexed` may pass over some.
    fn select(&self, batch: &mut Batch, domain: &[u8], scan: Scan, skipped: Skip<'_>) {
        let listed = Listed {
            descriptors: self.descriptors,
            domain,
        };
        batch.select(&self.policy.ruleset, skipped, |selector| {
            selector.scan = scan;
            selector.cost.hits = self.hits;
            for index in 0..self.descriptors.len() {
                selector.cost.descriptor = index;
                listed.add(selector, index);
            }
        });
    }

    /// For each descriptor, the entries that may have the client's address: all its attributes, or
    /// its `pairs` if it has only those.
    pub(super) fn client_descriptors(&self) -> impl Iterator<Item = &[Entry<'_>]> + Clone {
        self.descriptors.iter().map(
            |descriptor| match (descriptor.all, descriptor.all.entries()) {
                (All::InFirst, _) => &[],
                (_, []) => descriptor.pairs.unwrap_or_default(),
                (_, all) => all,
            },
        )
    }

    /// The attributes that the rule of `check` was matched against.
    pub(super) fn descriptor(&self, check: &Check) -> Option<Descriptor<'_>> {
        let attributes = self.descriptors.get(check.descriptor)?;
        match self.policy.ruleset.rules.rule(check.rule) {
            Some(rule) if rule.matching == Matching::Request => {
                Some(Descriptor(attributes.all.entries()))
            }
            _ => attributes.pairs.map(Descriptor),
        }
    }

    #[inline]
    pub(super) fn recorder<'a>(&'a self, reporter: &'a Reporter) -> Recorder<'a, Ruleset, Self> {
        let ruleset = &self.policy.ruleset;
        let samples = &reporter.samples;
        Recorder {
            policy: ruleset,
            table: &ruleset.rules,
            request: self,
            formatter: &samples.formatter,
            samples: Some(samples),
            events: Some(&ruleset.events),
            denials: reporter.denials(),
            keeps_texts: samples.keys.is_some(),
        }
    }

    /// Records the client, the keys and the time of a sampled request that is admitted.
    #[cold]
    #[inline(never)]
    pub(super) fn sample(&self, batch: &Batch, reporter: &Reporter, started: Instant) {
        self.sample_client(&batch.checks, reporter);
        let recorder = self.recorder(reporter);
        for finding in batch.findings() {
            recorder.key(finding, self.is_sampled());
        }
        reporter.samples.latency.record(started.elapsed());
    }

    #[inline(never)]
    pub(super) fn sample_client(&self, checks: &[Check], reporter: &Reporter) {
        self.recorder(reporter).client(checks);
    }

    /// Records whatever is notable about a finding. `is_withheld` says that the request's hits were
    /// not charged.
    #[inline(always)]
    pub(super) fn observe(
        &self,
        reporter: &Reporter,
        finding: Finding<'_>,
        is_withheld: bool,
        now: ClusterTime,
    ) {
        if self.is_sampled() || finding.said() != Said::Allowed {
            self.record(reporter, finding, now);
        }
        if finding.check.is_observed() {
            self.recorder(reporter)
                .rule_options(finding, is_withheld, now);
        }
    }

    /// Records a sampled or denied key, and logs a denial.
    #[inline(never)]
    fn record(&self, reporter: &Reporter, finding: Finding<'_>, now: ClusterTime) {
        let recorder = self.recorder(reporter);
        recorder.key(finding, self.is_sampled());
        if finding.said() == Said::Allowed {
            return;
        }
        recorder.denial(finding, now);
        let rule = finding.check.rule;
        let throttle = &self.policy.state(rule).denials;
        if let Some(queue) = &reporter.denial_queue {
            queue.push(throttle, now, || self.log_line(reporter, finding));
        } else if recorder
            .table
            .rule(rule)
            .is_some_and(|rule| rule.log.is_some())
            && let Some(suppressed) = throttle.pass(now, DENIALS_PER_SECOND)
            && let Some(line) = self.log_line(reporter, finding)
        {
            line.log_denial(suppressed);
        }
    }

    #[cold]
    pub(super) fn log_line(
        &self,
        reporter: &Reporter,
        finding: Finding<'_>,
    ) -> Option<VerdictLine> {
        let check = finding.check;
        let domain = self.descriptors.get(check.descriptor)?.domain;
        recorder::Request::read_key(self, check, |key| {
            let subject = Subject {
                table: &self.policy.ruleset.rules,
                finding,
                key,
                domain: domain.unwrap_or_default(),
            };
            VerdictLine::new(
                &subject,
                || self.descriptor(check),
                &reporter.samples.formatter,
            )
        })
    }

    /// Records a delay in the history. Only the longest counts, since the request waits for that.
    #[cold]
    pub(super) fn record_delay(
        &self,
        reporter: &Reporter,
        delay: LongestDelay<'_>,
        now: ClusterTime,
    ) {
        let check = delay.check;
        self.recorder(reporter).delay(Delayed {
            rule: check.rule,
            key: check.key,
            name: &|| recorder::Request::key_name(self, check, &reporter.samples.formatter),
            delay_ms: delay.ns / 1_000_000,
            is_enforced: true,
            now,
        });
    }
}

impl recorder::Request for Request<'_> {
    /// A proxy's `Frame` has derived the key's values already. Otherwise they are derived again
    /// from the descriptor.
    fn read_key<T>(&self, check: &Check, read: impl FnOnce(&[Entry<'_>]) -> T) -> Option<T> {
        let table = self.policy.ruleset.table();
        let read = |key: &[Entry<'_>]| table.with_counted(check.rule, key, read);
        Some(match self.descriptors.get(check.descriptor)?.all {
            All::Framed(frame) => read(&frame.key(check.rule)),
            All::Listed(_) | All::InFirst => {
                self.descriptor(check)?.with_key(table, check.rule, read)
            }
        })
    }

    /// The first source that gives an address wins: a forwarded address in a rule's key, then the
    /// proxy's client, then the descriptors.
    fn describe_client(&self, checks: &[Check], caller: &mut Caller) {
        let rules = &self.policy.ruleset.rules;
        for check in checks {
            if let Some(descriptor) = self.descriptor(check) {
                caller.follow_key(descriptor, rules, check.rule);
            }
        }
        if let Some(frame) = self.frame
            && caller.is_unknown()
            && let Some(address) = frame.client()
        {
            caller.follow(address.into());
        }
        caller.read(rules, self.client_descriptors());
        if let Some(frame) = self.frame {
            frame.compare_forwarded(caller);
        }
    }
}

impl Store for Request<'_> {
    type Mem = RawMem;

    /// Only nginx has several counter tables (zones), so the zone is ignored.
    #[inline(always)]
    fn counters(&self, _zone: u16) -> Option<&Counters> {
        self.policy.ruleset.counters.as_deref()
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.policy.ruleset.slots()
    }

    /// The rule's `ban` option, under which a denied key stays denied for a while.
    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(&self.policy.ruleset, check)
    }

    /// The request's client, if an operator has banned or exempted its network.
    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let rules = &self.policy.ruleset.rules;
        match self.frame.and_then(Frame::client) {
            Some(address) => Client::at(address, keys, now_ms),
            None => Client::among(rules, self.client_descriptors(), keys, now_ms),
        }
    }

    /// As `client`, for a forwarded address that is part of the check's key.
    fn client_in_key(&self, check: &Check, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let rules = &self.policy.ruleset.rules;
        if !counts_by_forwarded(rules, check.rule) {
            return None;
        }
        forwarded_in_key(self.descriptor(check)?, rules, check.rule, keys, now_ms)
    }

    /// Whether the check's key has an address. If the client's address may be forged, its exemption
    /// lifts only such checks.
    fn counts_by_address(&self, check: &Check) -> bool {
        let descriptor = self.descriptor(check);
        descriptor.is_some_and(|descriptor| {
            counts_by_address(descriptor, &self.policy.ruleset.rules, check.rule)
        })
    }
}

impl Host for Request<'_> {
    fn catalog(&self) -> &impl Catalog {
        &self.policy.ruleset
    }

    fn exact_name(&self, check: &Check) -> Option<u64> {
        if check.stays_local {
            return None;
        }
        self.policy.exact_name(check.rule)
    }

    #[inline]
    fn queue(&self, check: &Check) -> Option<Queue> {
        if check.stays_local {
            return None;
        }
        self.policy.ruleset.rules.queue(check.rule)
    }

    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        self.policy.ruleset.note_wait(check, tenant, waited_ns);
    }

    /// The party that the request counts as in a fair queue, by the rule's `fair_by`.
    fn tenant(&self, check: &Check) -> Tenant {
        match self.descriptor(check) {
            Some(descriptor) => descriptor.tenant(&self.policy.ruleset, check.rule),
            None => Tenant::NONE,
        }
    }

    /// Whether the response's status exempts the request from a rule. The descriptors include the
    /// status by now, so this selects the rules again. They are empty if no rule tests the status.
    fn is_exempt(&self, check: &Check) -> bool {
        if self.descriptors.is_empty() {
            return false;
        }
        let mut batch = Batch::default();
        let domain = self.policy.domain.as_bytes();
        self.select(&mut batch, domain, Scan::Indexed, &mut |_, _, _| {});
        batch.checks.iter().all(|late| late.rule != check.rule)
    }
}

/// A request that `explain` evaluates without charging it.
struct Preview<'a> {
    request: &'a Request<'a>,
    domain: &'a [u8],
    labels: &'a Labels,
    now: ClusterTime,
}

impl Previewed for Preview<'_> {
    fn rules(&self) -> &RuleTable {
        self.request.policy.ruleset.table()
    }

    fn select(&self, batch: &mut Batch, skip: Skip<'_>) {
        self.request.select(batch, self.domain, Scan::All, skip);
    }

    fn preview<'b>(&self, batch: &'b mut Batch) -> Summary<'b> {
        batch.preview(self.request, self.now)
    }

    fn answer(&self, summary: &Summary<'_>) -> Answer {
        let mut headers = Vec::new();
        let decision = Decision::new(self.request.policy, self.labels, summary);
        decision.headers(Families::ALL, |name, value| {
            headers.push((name.into(), value.to_vec()));
        });
        Answer {
            is_denied: summary.denied,
            headers,
        }
    }
}
