//! Decides a limiter's request, on a fast path if it can.
//!
//! [`Batch::run`] selects the rules and, unless they need a life cycle, charges them. That part is
//! inlined, and most requests end there. The others continue out of line in [`Request::finish`]. A
//! request that needs more than a count may be parked there. Its caller then waits and decides it
//! again, with its state kept in an [`OpenRequest`].

mod delayed;

use std::hint::cold_path;

use gabion_observe::zero_hits::warn_if_slot_is_skipped;
use gabion_pipeline::ReferenceMode;
use gabion_pipeline::lifecycle::{Decided, End, Estimate};
use gabion_pipeline::run::{Charged, Progress};
use gabion_rule::{ClusterTime, Dropped, Rule, RuleIdx, Scan};

use super::budget;
use super::clock::Stopwatch;
use super::decider::Reporter;
use super::decision::Decision;
use super::policy::Policy;
use super::request::{Request, SelectOne};
use super::respond::{Conclusion, Respond};
use super::workers::{OwnStats, Turn};
use crate::in_flight::Flight;
use crate::runtime::{Ruleset, Services, note_absent};
use delayed::Delayed;
use gabion_pipeline::stats::Counter;
use gabion_pipeline::{Batch, Check, Finding, Matched, Means, Selector, Store};

/// What a request keeps after its decision, or while it waits for one.
#[derive(Default)]
pub(crate) struct OpenRequest {
    pub(crate) flight: Flight,
    /// Set if its rules with `delay` are decided before the others.
    delayed: Option<Box<Delayed>>,
}

/// What an asynchronous check adds to a request. Such a request can wait, and its caller will
/// report its end.
pub(crate) struct AsyncContext<'s> {
    /// `None` until the request needs it, which most never do.
    pub(crate) open: &'s mut Option<OpenRequest>,
    /// What the rules that reserve hold against their limits until the real cost is known.
    pub(crate) estimate: Estimate,
    pub(crate) prices: Option<Prices<'s>>,
}

/// Takes a rule's name and whether the rule reserves, and gives the request's hits under that rule,
/// or its estimate if the rule reserves. With `None`, the rule uses the hits or the estimate of the
/// whole request.
pub(crate) type Prices<'p> = &'p dyn Fn(&str, bool) -> Option<u64>;

/// The result of a charged request, for its caller and for its life cycle.
struct Reported<T> {
    response: T,
    decided: Decided,
}

/// Adds the checks of a request. This is a trait because the selector's type is generic, which a
/// closure's parameter cannot be.
pub(super) trait Select {
    /// Whether the rules that do not apply to a descriptor (one list of the request's attributes)
    /// are counted as skipped in the statistics.
    fn counts_skipped(&self, descriptor: usize) -> bool;

    /// Whether the caller will end its request, so that the request can hold slots.
    fn takes_slots(&self) -> bool;

    /// Learns why a rule does not apply to a descriptor.
    #[inline(always)]
    fn note_skipped(&self, _descriptor: usize, _why: Dropped) {}

    fn add(&self, selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>);
}

/// A request as [`Turn::run`] sees it.
pub(super) trait Observed: Store {
    /// Serves a check that [is observed](Check::is_observed), and has admitted the request.
    fn observe_admitted(&self, reporter: &Reporter, finding: Finding<'_>, now: ClusterTime);
}

impl Observed for Request<'_> {
    #[inline]
    fn observe_admitted(&self, reporter: &Reporter, finding: Finding<'_>, now: ClusterTime) {
        self.recorder(reporter).rule_options(finding, false, now);
    }
}

/// Selects for each descriptor of a request, and reports those that match nothing.
struct EachDescriptor<'e, S> {
    request: &'e Request<'e>,
    services: &'e Services,
    reporter: &'e Reporter,
    /// Selects the rules of a single descriptor.
    one: &'e S,
    /// False for a request that resumes after a wait. Its skipped rules and unmatched descriptors
    /// were reported in the first attempt, and must not count twice.
    is_first: bool,
    /// Keeps the request off the fast path, because it has state from an earlier attempt or prices
    /// for single rules.
    is_rare: bool,
    is_async: bool,
}

impl<S: SelectOne> Select for EachDescriptor<'_, S> {
    #[inline(always)]
    fn counts_skipped(&self, descriptor: usize) -> bool {
        // A descriptor without `pairs` is the charge for a response, which is no request.
        self.is_first && self.request.descriptors[descriptor].pairs.is_some()
    }

    #[inline(always)]
    fn takes_slots(&self) -> bool {
        self.is_async
    }

    #[inline(always)]
    fn add(&self, selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>) {
        let request = self.request;
        selector.cost.hits = request.hits;
        for index in 0..request.descriptors.len() {
            selector.cost.descriptor = index;
            selector.tally_skipped(self.counts_skipped(index));
            let matched = self.one.add(selector, index);
            if needs_report(matched) && self.is_first {
                request.report_match(self.services, self.reporter, index, matched);
            }
        }
        if self.is_rare {
            selector.mark_rare();
        }
    }
}

/// Whether a descriptor matched no rule, or had forwarded headers from an untrusted peer.
#[inline(always)]
pub(super) fn needs_report(matched: Matched) -> bool {
    !matched.any || matched.untrusted_peer.is_some()
}

impl OpenRequest {
    #[inline(always)]
    pub(crate) fn is_parked(open: &Option<OpenRequest>) -> bool {
        open.as_ref().is_some_and(|open| open.flight.is_parked())
    }

    /// Whether the caller must decide the request again: after a wait if it is parked, or at once
    /// if only its rules with `delay` have been decided so far.
    #[inline(always)]
    pub(crate) fn is_unfinished(open: &Option<OpenRequest>) -> bool {
        let Some(open) = open else {
            return false;
        };
        cold_path();
        open.flight.is_parked() || open.is_halfway()
    }
}

impl Turn<'_> {
    /// The cluster's time. It takes parts of a turn, because the turn's batch is borrowed
    /// meanwhile.
    #[inline(always)]
    pub(super) fn now(
        services: &Services,
        stopwatch: &mut Stopwatch,
        reporter: &Reporter,
    ) -> ClusterTime {
        let counter = reporter.cpu_counter.as_ref();
        services.clock.at(stopwatch.now(counter))
    }

    /// [`Batch::run`] on the worker's batch, clock and statistics. Any result but an admission goes
    /// on with [`Request::finish`].
    #[inline(always)]
    pub(super) fn run<R: Respond>(
        &mut self,
        respond: R,
        store: &impl Observed,
        select: &impl Select,
    ) -> Progress<R::Response> {
        let reporter = respond.reporter();
        let services = self.services;
        let policy = self.policy;
        let worker = &mut *self.worker;
        let stats = &worker.stats;
        let progress = worker.batch.run(
            &policy.ruleset,
            store,
            #[inline(always)]
            move |descriptor, rule, why| {
                if select.counts_skipped(descriptor) {
                    count_skipped(services, policy, stats, rule, why);
                }
                select.note_skipped(descriptor, why);
            },
            #[inline(always)]
            |selector| {
                selector.scan = Scan::Candidates;
                selector.means = Means {
                    takes_slots: select.takes_slots(),
                    company: services.owners.company(),
                };
                select.add(selector);
            },
            #[inline(always)]
            |_| Turn::now(services, &mut worker.stopwatch, reporter),
            #[inline(always)]
            |finding, now| {
                count(services, policy, stats, finding, now);
                if finding.check.is_observed() {
                    store.observe_admitted(reporter, finding, now);
                }
            },
        );
        match progress {
            Progress::Admitted(summary) => {
                end_decision(services, policy);
                Progress::Admitted(respond.admitted(policy, &summary))
            }
            Progress::Charged(charged) => Progress::Charged(charged),
            Progress::Selected => Progress::Selected,
        }
    }
}

/// Follows every decision: logs any keys that a full table has evicted, and wakes a gossip
/// thread that rests.
#[inline(always)]
pub(super) fn end_decision(services: &Services, policy: &Policy) {
    if let Some(counters) = &policy.ruleset.counters {
        services.warnings.report_evictions(counters);
    }
    services.note_request();
}

/// Counts that selection has skipped a rule.
#[inline(always)]
fn count_skipped(
    services: &Services,
    policy: &Policy,
    stats: &OwnStats,
    rule: RuleIdx,
    why: Dropped,
) {
    // A rule that is not about such requests at all has no counter for them.
    let Some(counter) = Counter::of_skipped(why) else {
        return;
    };
    // A reason has a cause if the rule should have counted the request, but could not.
    if let Some(cause) = counter.cause() {
        services.warnings.fail_open(cause, 1);
    }
    // The request lacks the rule's key. `note_absent` counts that, and warns if the key seems
    // misspelt.
    if counter == Counter::Absent {
        cold_path();
        return note_absent(policy, rule);
    }
    stats.add(policy, rule, counter, 1);
}

/// Counts a finding that [`Batch::run`] has admitted.
#[inline(always)]
pub(super) fn count(
    services: &Services,
    policy: &Policy,
    stats: &OwnStats,
    finding: Finding<'_>,
    now: ClusterTime,
) {
    stats.count_admitted(policy, finding, now);
    services.note(finding, false);
}

impl Request<'_> {
    /// Decides the request, unless it is then [unfinished](OpenRequest::is_unfinished). `context`
    /// is `None` for a synchronous check.
    #[inline(always)]
    pub(super) fn decide<'l>(
        &self,
        turn: &mut Turn<'_>,
        reporter: &'l Reporter,
        context: Option<&mut AsyncContext<'_>>,
        one: &impl SelectOne,
    ) -> Decision<'l> {
        let open = context.as_ref().and_then(|context| context.open.as_ref());
        let select = EachDescriptor {
            request: self,
            services: turn.services,
            reporter,
            one,
            is_first: open.is_none_or(|open| !open.flight.is_resumed()),
            is_rare: open.is_some()
                || self.policy.budgets.concern(self.hits)
                || context
                    .as_ref()
                    .is_some_and(|context| context.prices.is_some()),
            is_async: context.is_some(),
        };
        let progress = turn.run(reporter, self, &select);
        self.conclude_run(turn, reporter, progress, context)
    }

    /// Samples an admission, or continues with any other result of [`Turn::run`]. `Charged` means
    /// that the table has denied the request or could not count it, and `Selected` that the request
    /// is rare.
    #[inline(always)]
    pub(super) fn conclude_run<R: Respond>(
        &self,
        turn: &mut Turn<'_>,
        respond: R,
        progress: Progress<R::Response>,
        mut context: Option<&mut AsyncContext<'_>>,
    ) -> R::Response {
        let batch = &mut turn.worker.batch;
        if let (Some(context), false) = (&mut context, batch.slots.is_empty()) {
            let open = context.open.get_or_insert_default();
            open.flight.life.hold_slots(batch, respond.end());
        }
        match progress {
            Progress::Admitted(response) => {
                if let Some(started) = self.sampled_at {
                    self.sample(&turn.worker.batch, respond.reporter(), started);
                }
                response
            }
            Progress::Charged(charged) => self.finish(turn, respond, Some(charged), context),
            Progress::Selected => self.finish(turn, respond, None, context),
        }
    }

    /// Continues with a request that is denied or uncounted, or that is not `charged` yet.
    #[inline(never)]
    pub(super) fn finish<R: Respond>(
        &self,
        turn: &mut Turn<'_>,
        respond: R,
        charged: Option<Charged>,
        mut context: Option<&mut AsyncContext<'_>>,
    ) -> R::Response {
        let reporter = respond.reporter();
        let response = match charged {
            Some(charged) => {
                if self.is_sampled() {
                    self.sample_client(&turn.worker.batch.checks, reporter);
                }
                self.report(turn, respond, charged).response
            }
            None => self.finish_rare(turn, respond, context.as_deref_mut()),
        };
        end_decision(turn.services, turn.policy);
        // Only the attempt that gives the final decision records a latency.
        let is_unfinished = context.is_some_and(|context| OpenRequest::is_unfinished(context.open));
        if let Some(started) = self.sampled_at
            && !is_unfinished
        {
            reporter.samples.latency.record(started.elapsed());
        }
        response
    }

    /// Warns that a descriptor matched no rule, or had forwarded headers from an untrusted peer.
    /// The charge for a response, which has no `pairs`, is not reported.
    #[cold]
    #[inline(never)]
    pub(super) fn report_match(
        &self,
        services: &Services,
        reporter: &Reporter,
        index: usize,
        matched: Matched,
    ) {
        let descriptor = &self.descriptors[index];
        if descriptor.pairs.is_some() {
            let domain = descriptor.domain.unwrap_or(self.policy.domain.as_bytes());
            let unmatched = descriptor.unmatched(reporter.sender, domain);
            services
                .warnings
                .report_request(unmatched, matched, self.policy);
        }
    }

    /// Continues with a request that needs more than a charge of its counters.
    ///
    /// If the policy may park a request, an asynchronous check goes through the life cycle. A
    /// synchronous check cannot, so it is decided from local counts, with a warning if that weakens
    /// a rule.
    #[inline(never)]
    fn finish_rare<R: Respond>(
        &self,
        turn: &mut Turn<'_>,
        respond: R,
        context: Option<&mut AsyncContext<'_>>,
    ) -> R::Response {
        let reporter = respond.reporter();
        let services = turn.services;
        let batch = &mut turn.worker.batch;
        // The batch is reused, and may still have the rulings and slots of an earlier request.
        batch.forget_life_cycle();
        respond.prepare(self, batch);
        let mut estimate = context
            .as_ref()
            .map_or(Estimate::Hits, |context| context.estimate);
        if let Some(prices) = context.as_ref().and_then(|context| context.prices) {
            self.price(batch, estimate, prices);
            estimate = Estimate::Each;
        } else if self.frame.is_none() {
            // A proxy has no caller that could check first, and state the cost afterwards.
            budget::infer_overdrafts(self.policy, &mut batch.checks, respond.precedes_work());
        }
        let mut open = context.map(|context| context.open.get_or_insert_default());
        let is_first = open.as_ref().is_none_or(|open| !open.flight.is_resumed());
        if self.is_sampled() && is_first {
            self.sample_client(&batch.checks, reporter);
        }
        let now = Turn::now(services, &mut turn.worker.stopwatch, reporter);
        let may_park = self.policy.may_park;
        match &mut open {
            Some(open) if may_park || !is_first => {
                self.begin(services, batch, open, respond.end(), estimate, now);
                if open.flight.is_parked() {
                    return respond.parked(self.policy, batch, open);
                }
            }
            None if may_park => self.warn_if_inexact(services, batch, reporter, now),
            _ => {}
        }
        let Reported {
            mut response,
            decided,
        } = match respond.reference() {
            Some(mode) => self.decide_as_reference(turn, respond, mode, now),
            None => {
                let charged = batch.charge(self, now);
                self.report(turn, respond, charged)
            }
        };
        // The life cycle needs the verdict if the request may hold something, or is charged for its
        // response. A resumed request needs it in any case, since a reload may have removed the
        // rules for which it has asked owners.
        if let Some(open) = open
            && (may_park || !is_first || R::charges_response(&response))
        {
            let batch = &mut turn.worker.batch;
            self.conclude(batch, open, decided);
            let conclusion = Conclusion {
                request: self,
                batch,
                open,
                decided,
            };
            respond.concluded(conclusion, &mut response);
        }
        response
    }

    /// Counts, samples and logs the findings of a batch that is charged.
    #[inline(never)]
    fn report<R: Respond>(
        &self,
        turn: &Turn<'_>,
        respond: R,
        charged: Charged,
    ) -> Reported<R::Response> {
        let now = charged.now();
        let count = self.counting(turn.services, &turn.worker.stats, respond, now);
        let summary = turn.worker.batch.report(charged, count);
        Reported {
            response: respond.decided(self, &summary, now),
            decided: Decided::of(&summary, now),
        }
    }

    /// Charges and reports a batch as envoyproxy/ratelimit would, whose quotas deny only together.
    fn decide_as_reference<R: Respond>(
        &self,
        turn: &mut Turn<'_>,
        respond: R,
        mode: &ReferenceMode,
        now: ClusterTime,
    ) -> Reported<R::Response> {
        let worker = &mut *turn.worker;
        let count = self.counting(turn.services, &worker.stats, respond, now);
        let descriptors = self.descriptors.len();
        let summary = worker
            .batch
            .decide_in(Some(mode), descriptors, self, now, count);
        Reported {
            response: respond.decided(self, &summary, now),
            decided: Decided::of(&summary, now),
        }
    }

    /// The function that counts and records each finding. Its second argument says that the
    /// request's hits were not charged.
    #[inline(always)]
    fn counting(
        &self,
        services: &Services,
        stats: &OwnStats,
        respond: impl Respond,
        now: ClusterTime,
    ) -> impl FnMut(Finding<'_>, bool) {
        let policy = self.policy;
        #[inline(always)]
        move |finding, is_withheld| {
            let rule = finding.check.rule;
            finding.count(is_withheld, |counter, n| {
                stats.add(policy, rule, counter, n)
            });
            stats.note_match(policy, rule, now);
            if let Some(why) = finding.charge.fail_open {
                services.warnings.fail_open(why.into(), 1);
            }
            services.note(finding, is_withheld);
            self.observe(respond.reporter(), finding, is_withheld, now);
            respond.note(self, finding);
        }
    }

    /// Gives each check the hits or the estimate that the caller has set for its rule. A check of a
    /// concurrency rule takes one slot, whatever the request costs.
    #[cold]
    fn price(&self, batch: &mut Batch, estimate: Estimate, prices: Prices<'_>) {
        let rules = self.policy.ruleset.rules.rules();
        let of_all = match estimate {
            Estimate::All(estimate) => Some(estimate),
            Estimate::Hits | Estimate::Each => None,
        };
        for check in batch.checks.iter_mut().filter(|check| !takes_slot(check)) {
            let price = prices(&rules[usize::from(check.rule)].name, check.reserves());
            match (price, of_all) {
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

    /// Starts the life cycle, which may park the request.
    #[inline(never)]
    fn begin(
        &self,
        services: &Services,
        batch: &mut Batch,
        open: &mut OpenRequest,
        end: End,
        estimate: Estimate,
        now: ClusterTime,
    ) {
        // A request must not hold a slot while it is delayed, so its rules with `delay` may be
        // decided first.
        if self.policy.ruleset.rules.any_delays() || open.delayed.is_some() {
            self.put_delay_first(batch, open, estimate, now);
        }
        open.flight
            .begin(&services.owners, batch, self, end, estimate, now);
    }

    /// Passes the verdict to the life cycle, which keeps what an admitted request holds.
    #[inline(never)]
    fn conclude(&self, batch: &mut Batch, open: &mut OpenRequest, decided: Decided) {
        warn_if_slot_is_skipped(batch, &self.policy.ruleset.rules);
        open.flight.conclude(batch, self, decided);
    }

    /// Warns about a synchronous check under a rule that needs to wait: a concurrency rule or
    /// an exact rule. spec: exa-1
    #[cold]
    fn warn_if_inexact(
        &self,
        services: &Services,
        batch: &Batch,
        reporter: &Reporter,
        now: ClusterTime,
    ) {
        let rules = &self.policy.ruleset.rules;
        if let Some(check) = batch.checks.iter().find(|check| takes_slot(check))
            && reporter.local_checks.pass_by_cluster_time(now)
        {
            tracing::warn!(
                event = "slot_not_taken",
                rule = rules.rules()[usize::from(check.rule)].name,
                "a synchronous check holds no slot; use check_async"
            );
        }
        for check in &batch.checks {
            // Nothing that was asked for is lost if the rule asks no owner or only does so by
            // default, or if this member's own table is the only one.
            let asks = |rule: &&Rule| rule.asks_owner() && !rule.is_exact_by_default();
            let Some(rule) = rules.rule(check.rule).filter(asks) else {
                continue;
            };
            if !services.owners.is_asking() {
                return;
            }
            if reporter.local_checks.pass_by_cluster_time(now) {
                let rule = &rule.name;
                let text = "a synchronous check decided an exact rule locally; use check_async";
                tracing::warn!(event = "exact_checked_locally", rule, "{text}");
            }
        }
    }
}

/// Whether the check is of a concurrency rule. A check `holds` either a slot or a reservation.
fn takes_slot(check: &Check) -> bool {
    check.holds() && !check.reserves()
}
