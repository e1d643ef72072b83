//! Runs a list of descriptors through the pipeline, and reports the result.

use std::net::IpAddr;

use gabion_admit::headers::Families;
use gabion_driver::HitWeight;
use gabion_pipeline::internal::clients::{
    counts_by_address, counts_by_forwarded, forwarded_in_key, Client,
};
use gabion_pipeline::internal::lifecycle::{Catalog, Decided, End, Estimate, Host};
use gabion_rule::internal::queue::Tenant;
use gabion_rule::{Dropped, Key, Matching, Pace, Rule, RuleIdx, RuleTable, Scan};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use gabion_table::RawMem;
use serde_json::Value;

use super::attributes::{All, Attributes};
use super::decision::Decision;
use super::delayed::Delayed;
use super::policy::{Labels, Policy};
use super::remembered::Forwarded;
use crate::internal::explain::{explain, Answer, Previewed, Skip};
use crate::internal::unmatched::{note_absent, Sender};
use crate::internal::zero_hits::warn_if_slot_is_skipped;
use crate::internal::Flight;
use crate::pipeline::bans::Ban;
use crate::pipeline::{
    Batch, Check, Descriptor, Entry, Finding, Matched, Rules as _, Store, Summary,
};
use crate::runtime::{Counters, Engine, OwnWords, Take, Throttle, VerdictLine, Warnings};
use crate::sampling::Samples;
use crate::stats::{Counter, Said};

/// The most lines per second that a rule with `log` writes.
const DENIALS_PER_SECOND: u16 = 10;

/// A request that can wait, and that its caller will end.
#[derive(Default)]
pub(crate) struct Open {
    pub(crate) flight: Flight,
    pub(crate) estimate: Estimate,
    /// Set if its rules with `delay` are decided before the others.
    pub(super) delayed: Option<Box<Delayed>>,
    /// See [`Request::client`].
    pub(super) client: Option<IpAddr>,
}

/// Gives the hits of the rule with a name, or its estimate if it reserves. With `None` the rule
/// has those of the request.
pub(crate) type Prices<'p> = &'p dyn Fn(&str, bool) -> Option<u64>;

/// What a limiter needs to describe its decisions. It outlives reloads.
pub(super) struct Reporter {
    pub(super) labels: Labels,
    pub(super) samples: Samples,
    pub(super) sender: Sender,
    pub(super) local_checks: Throttle,
}

/// One request under one policy.
pub(super) struct Request<'r> {
    pub(super) policy: &'r Policy,
    pub(super) descriptors: &'r [Attributes<'r>],
    pub(super) hits: u64,
    /// Whether its keys are recorded for the admin API.
    pub(super) is_sampled: bool,
    /// The client's address, if a proxy has given it. Otherwise the descriptors tell it.
    pub(super) client: Option<IpAddr>,
    pub(super) forwarded: Option<Forwarded<'r>>,
}

impl Request<'_> {
    // Inline, so that the nginx module does not share table code with this size-optimised crate.
    #[inline]
    pub(super) fn decide<'l>(
        &self,
        engine: &Engine<Policy>,
        reporter: &'l Reporter,
        weight: &mut HitWeight,
        mut open: Option<&mut Open>,
        prices: Option<Prices<'_>>,
    ) -> Decision<'l> {
        let is_first = open.as_ref().is_none_or(|open| !open.flight.is_resumed());
        let policy = self.policy;
        let warnings = &engine.warnings;
        let mut batch = Batch::default();
        self.gather(&mut batch, warnings, reporter, is_first);
        let mut estimate = open.as_ref().map_or(Estimate::Hits, |open| open.estimate);
        if let Some(prices) = prices {
            self.price(&mut batch, estimate, prices);
            estimate = Estimate::Each;
        }
        let now_ns = engine.clock.now_ns();
        let may_wait = policy.ruleset.rules.may_park();
        match &mut open {
            Some(open) if may_wait || !is_first => {
                self.begin(engine, &mut batch, open, estimate, now_ns);
                if open.flight.is_parked() {
                    return Decision::new(policy, &reporter.labels, &Summary::default());
                }
            }
            None if may_wait => self.warn_if_inexact(engine, &batch, reporter, now_ns),
            _ => {}
        }
        let summary = batch.decide(self, now_ns, |finding, denied| {
            let stats = &policy.states[usize::from(finding.check.rule)].stats;
            count(engine, finding, denied, weight, |counter, n| {
                stats.add(counter, n)
            });
            stats.note_match(now_ns);
            self.observe(finding, &reporter.samples, now_ns);
        });
        if let Some(counters) = &policy.ruleset.counters {
            warnings.report_evictions(counters);
        }
        let mut decision =
            Decision::new(policy, &reporter.labels, &summary).with_options(policy, &summary);
        if decision.is_delayed() {
            self.remember_delay(&summary, &reporter.samples, now_ns);
        }
        // A reload may have removed the rules that a resumed request has claims for.
        if let Some(open) = open {
            if may_wait || !is_first || decision.charges_response() {
                let decided = Decided::of(&summary, now_ns);
                self.conclude(&mut batch, open, decided, &mut decision);
            }
        }
        decision
    }

    /// Selects the rules. A request that resumes after a wait has been reported already.
    #[inline(always)]
    fn gather(&self, batch: &mut Batch, warnings: &Warnings, reporter: &Reporter, is_first: bool) {
        let policy = self.policy;
        self.select(
            batch,
            policy.domain.as_bytes(),
            Scan::Indexed,
            |at, rule, why| {
                if is_first {
                    self.count_skipped(warnings, at, rule, why);
                }
            },
            |domain, each, matched| {
                if is_first && (!matched.any || matched.untrusted_peer.is_some()) {
                    each.unmatched(reporter.sender, domain)
                        .report(matched, policy, warnings);
                }
            },
        );
        if self.is_sampled && is_first {
            self.sample_client(batch, &reporter.samples);
        }
    }

    /// Counts that selection skipped a rule for the descriptor at position `at`.
    #[inline]
    fn count_skipped(&self, warnings: &Warnings, at: usize, rule: RuleIdx, why: Dropped) {
        let Some(counter) = Counter::of_skipped(why) else {
            return;
        };
        if self.descriptors[at].own.is_none() {
            return; // a charge for a response is no request
        }
        if let Some(cause) = counter.cause() {
            warnings.fail_open(cause, 1);
        }
        match counter {
            Counter::Absent => note_absent(self.policy, rule),
            _ => self.policy.states[usize::from(rule)].stats.add(counter, 1),
        }
    }

    /// Gives each check the hits or the estimate of its own rule.
    #[cold]
    fn price(&self, batch: &mut Batch, estimate: Estimate, prices: Prices<'_>) {
        let rules = self.policy.ruleset.rules.rules();
        let of_all = match estimate {
            Estimate::All(estimate) => Some(estimate),
            Estimate::Hits | Estimate::Each => None,
        };
        for check in batch.checks.iter_mut().filter(|check| !takes_slot(check)) {
            let own = prices(&rules[usize::from(check.rule)].name, check.reserves());
            match (own, of_all) {
                (Some(hits), _) => check.hits = hits,
                (None, Some(estimate)) if check.reserves() => check.assume(estimate),
                (None, _) => {}
            }
        }
        // A request that any rule charges is more than a read, and so takes its slots.
        if batch.checks.iter().any(|check| check.hits > 0) {
            for check in batch.checks.iter_mut().filter(|check| takes_slot(check)) {
                check.hits = 1;
            }
        }
    }

    #[cold]
    fn begin(
        &self,
        engine: &Engine<Policy>,
        batch: &mut Batch,
        open: &mut Open,
        estimate: Estimate,
        now_ns: u64,
    ) {
        if self.policy.ruleset.rules.any_delays() || open.delayed.is_some() {
            self.put_delay_first(batch, open, estimate, now_ns);
        }
        let terms = (End::Seen, estimate);
        open.flight
            .begin(&engine.owners, batch, self, terms, now_ns);
    }

    #[cold]
    fn conclude(
        &self,
        batch: &mut Batch,
        open: &mut Open,
        decided: Decided,
        decision: &mut Decision<'_>,
    ) {
        warn_if_slot_is_skipped(batch, &self.policy.ruleset.rules);
        open.flight.conclude(batch, self, decided);
        if let Some(delayed) = &mut open.delayed {
            delayed.follow(decision, &mut open.flight);
        }
    }

    /// Warns about a synchronous check under an exact, a concurrency or a small paced rule.
    // spec: exa-1
    #[cold]
    fn warn_if_inexact(&self, engine: &Engine<Policy>, batch: &Batch, by: &Reporter, now_ns: u64) {
        let rules = &self.policy.ruleset.rules;
        let counters = &self.policy.ruleset.counters;
        let members = u32::from(counters.as_ref().map_or(0, |table| table.crowd().members));
        if let Some(check) = batch.checks.iter().find(|check| takes_slot(check)) {
            if by.local_checks.pass(now_ns) {
                tracing::warn!(
                    event = "slot_not_taken",
                    rule = rules.rules()[usize::from(check.rule)].name,
                    "a synchronous check holds no slot; use check_async"
                );
            }
        }
        for check in &batch.checks {
            if rules.exact_name(check.rule).is_none() || !engine.owners.is_asking() {
                continue;
            }
            let index = usize::from(check.rule);
            let rule = &rules.rules()[index].name;
            let limit = check.limit.unwrap_or(self.policy.plans[index].limit());
            if rules.rules()[index].pace != Pace::Paced {
                if by.local_checks.pass(now_ns) {
                    let text = "a synchronous check decided an exact rule locally; use check_async";
                    tracing::warn!(event = "exact_checked_locally", rule, "{text}");
                }
            } else if members > 1 && limit < 2 * members && by.local_checks.pass(now_ns) {
                tracing::warn!(
                    event = "paced_limit_too_small",
                    rule,
                    "a limit of {limit} is too small to divide among {members} members, so \
                     synchronous checks are denied below it; use check_async"
                );
            }
        }
    }

    /// How the request would be decided in `domain`. Charges and counts nothing.
    pub(super) fn explain(
        &self,
        domain: &[u8],
        now_ns: u64,
        labels: &Labels,
        bound: &dyn Fn(usize, &Rule) -> Value,
    ) -> Value {
        let preview = Preview {
            request: self,
            domain,
            labels,
            now_ns,
        };
        explain(
            &preview,
            domain,
            self.descriptors.iter().map(|d| d.all.entries()),
            bound,
        )
    }

    #[inline]
    fn select(
        &self,
        batch: &mut Batch,
        domain: &[u8],
        scan: Scan,
        skipped: impl FnMut(usize, RuleIdx, Dropped),
        mut matched: impl FnMut(&[u8], &Attributes<'_>, Matched),
    ) {
        batch.select(&self.policy.ruleset, skipped, |selector| {
            selector.scan = scan;
            selector.cost.hits = self.hits;
            for (at, each) in self.descriptors.iter().enumerate() {
                let domain = each.domain.unwrap_or(domain);
                let own = each.own;
                selector.cost.descriptor = at;
                let found = match (each.all, own) {
                    (All::Listed([]), Some(own @ [_, ..])) => {
                        selector.whole(domain, Descriptor(own))
                    }
                    (All::Listed(all), _) => {
                        selector.request(domain, own.map(Descriptor), Descriptor(all))
                    }
                    (All::OnDemand(all), _) => selector.on_demand(domain, all),
                };
                if own.is_some() {
                    matched(domain, each, found);
                }
            }
        });
    }

    /// The entries that may name the client.
    pub(super) fn client_descriptors(&self) -> impl Iterator<Item = &[Entry<'_>]> + Clone {
        self.descriptors
            .iter()
            .map(|each| match each.all.entries() {
                [] => each.own.unwrap_or_default(),
                all => all,
            })
    }

    /// The attributes that the rule of `check` was matched against.
    pub(super) fn descriptor(&self, check: &Check) -> Option<Descriptor<'_>> {
        let attributes = self.descriptors.get(check.descriptor)?;
        match self.policy.ruleset.rules.rule(check.rule)?.matching {
            Matching::Request => Some(Descriptor(attributes.all.entries())),
            _ => attributes.own.map(Descriptor),
        }
    }

    #[inline(always)]
    fn observe(&self, finding: Finding<'_>, samples: &Samples, now_ns: u64) {
        if self.is_sampled || finding.said() != Said::Allowed {
            self.record(finding, samples, now_ns);
        }
        if finding.check.notifies {
            self.notify(finding, samples, now_ns);
        }
    }

    #[cold]
    fn notify(&self, finding: Finding<'_>, samples: &Samples, now_ns: u64) {
        let ruleset = &self.policy.ruleset;
        let check = finding.check;
        let name = &|| {
            let descriptor = self.descriptor(check)?;
            Some(descriptor.with_key(ruleset.table(), check.rule, |key| samples.name(key)))
        };
        ruleset.notify(finding, now_ns, Some(name));
    }

    /// Records a sampled or denied key, and logs a denial by a rule that has `log`.
    #[inline(never)]
    fn record(&self, finding: Finding<'_>, samples: &Samples, now_ns: u64) {
        let check = finding.check;
        let ruleset = &self.policy.ruleset;
        let table = ruleset.table();
        let (Some(descriptor), Some(rule)) = (self.descriptor(check), table.rule(check.rule))
        else {
            return;
        };
        let verdict = finding.charge.verdict;
        let said = finding.said();
        descriptor.with_key(table, check.rule, |key| {
            if self.is_sampled {
                samples.record_key(ruleset, finding, key);
            }
            if said == Said::Allowed {
                return;
            }
            let client = check.banned_client(self, now_ns);
            samples.record_denial_of(client, ruleset, (finding, None), key, now_ns);
            let Some(line) = &rule.log else {
                return;
            };
            let gate = &self.policy.states[usize::from(check.rule)].denials;
            let Some(suppressed) = gate.pass(now_ns, DENIALS_PER_SECOND) else {
                return;
            };
            let values = |take: &mut Take<'_>| descriptor.log_values(table, check.rule, take);
            let line = VerdictLine::new(
                (&rule.name, &rule.domain, key),
                (said, check.hits, verdict.reading, verdict.retry_after_ns),
                OwnWords::new(Some(line), &values),
                &samples.formatter,
            );
            line.with_id(check.key).log_denial(suppressed);
        });
    }
}

fn takes_slot(check: &Check) -> bool {
    check.holds() && !check.reserves()
}

/// Adds a finding to its rule's statistics through `add`, to the warnings, and to `weight`.
#[inline(always)]
pub(super) fn count(
    engine: &Engine<Policy>,
    finding: Finding<'_>,
    denied: bool,
    weight: &mut HitWeight,
    add: impl Fn(Counter, u64),
) {
    finding.count(denied, add);
    if let Some(why) = finding.charge.fail_open {
        engine.warnings.fail_open(why.into(), 1);
    }
    if engine.waker().is_some() {
        let reading = &finding.charge.verdict.reading;
        weight.include(finding.weight(denied), reading);
    }
}

impl Store for Request<'_> {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Counters> {
        self.policy.ruleset.counters.as_deref()
    }

    fn legacy_key(&self, check: &Check) -> Option<Key> {
        self.descriptor(check)?
            .legacy_key(&self.policy.ruleset, check.rule)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.policy.ruleset.slots()
    }

    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(&self.policy.ruleset, check)
    }

    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let rules = &self.policy.ruleset.rules;
        match self.client {
            Some(address) => Client::at(address, keys, now_ms),
            None => Client::among(rules, self.client_descriptors(), keys, now_ms),
        }
    }

    fn client_in_key(&self, check: &Check, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        if !counts_by_forwarded(&self.policy.ruleset.rules, check.rule) {
            return None;
        }
        forwarded_in_key(
            self.descriptor(check)?,
            &self.policy.ruleset.rules,
            check.rule,
            keys,
            now_ms,
        )
    }

    fn counts_by_address(&self, check: &Check) -> bool {
        let descriptor = self.descriptor(check);
        descriptor.is_some_and(|own| counts_by_address(own, &self.policy.ruleset.rules, check.rule))
    }
}

impl Host for Request<'_> {
    fn catalog(&self) -> &impl Catalog {
        &self.policy.ruleset
    }

    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        self.policy.ruleset.note_wait(check, tenant, waited_ns);
    }

    fn tenant(&self, check: &Check) -> Tenant {
        match self.descriptor(check) {
            Some(descriptor) => descriptor.tenant(&self.policy.ruleset, check.rule),
            None => Tenant::NONE,
        }
    }

    /// The descriptors then have the status.
    fn is_exempt(&self, check: &Check) -> bool {
        if self.descriptors.is_empty() {
            return false;
        }
        let mut batch = Batch::default();
        let domain = self.policy.domain.as_bytes();
        self.select(
            &mut batch,
            domain,
            Scan::Indexed,
            |_, _, _| {},
            |_, _, _| {},
        );
        batch.checks.iter().all(|late| late.rule != check.rule)
    }
}

struct Preview<'a> {
    request: &'a Request<'a>,
    domain: &'a [u8],
    labels: &'a Labels,
    now_ns: u64,
}

impl Previewed for Preview<'_> {
    fn rules(&self) -> &RuleTable {
        self.request.policy.ruleset.table()
    }

    fn select(&self, batch: &mut Batch, skip: Skip<'_>) {
        self.request
            .select(batch, self.domain, Scan::All, skip, |_, _, _| {});
    }

    fn preview<'b>(&self, batch: &'b mut Batch) -> Summary<'b> {
        batch.preview(self.request, self.now_ns)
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
