//! One request, decided.
//!
//! Runs a protobuf request through the pipeline. A denied request charges only rules with
//! overdraft; whatever cannot be decided is admitted, counted and logged. A decision takes no lock,
//! allocates only for an unusually large request, and waits only while a reload moves counters.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use gabion::driver::{ClusterClock, DriverHandle, HitWaker, HitWeight};
use gabion::pipeline::{Batch, Check, Finding};
use gabion::rule::{Dropped, Mode, RuleIdx, Scan};

use crate::answer::too_large;
use crate::limits::DESCRIPTORS_MAX;
use crate::logging::Seldom;
use crate::observe::{decisions_are_shown, Observer, OwnWords, Seen, Take, Values, Verdict, Watch};
use crate::policy::Policy;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest, RateLimitResponse};
use crate::tally::{Cause, Said, Tally};

pub mod explain;
mod fail_open;
mod gather;
mod overdraft;
mod own_words;
mod switch;

pub(crate) use gather::counted_by;
use gather::Call;
use own_words::log_values;
use switch::InForce;

/// Everything a decision needs, shared by all connections.
#[derive(Debug)]
pub struct Engine {
    policy: ArcSwap<InForce>,
    clock: Arc<ClusterClock>,
    tally: Arc<Tally>,
    /// One throttle for each cause; `None` in an engine that only explains.
    warnings: Option<[Seldom; Cause::ALL.len()]>,
    observer: Arc<Observer>,
    waker: OnceLock<Arc<HitWaker>>,
}

impl Engine {
    /// An engine that decides by `policy`.
    pub fn new(policy: Policy, clock: Arc<ClusterClock>) -> Self {
        Self {
            warnings: Some(Default::default()),
            ..Self::over(Arc::new(policy), clock)
        }
    }

    fn over(policy: Arc<Policy>, clock: Arc<ClusterClock>) -> Self {
        Self {
            policy: ArcSwap::from_pointee(InForce::new(policy, true)),
            clock,
            tally: Arc::default(),
            warnings: None,
            observer: Arc::default(),
            waker: OnceLock::new(),
        }
    }

    /// The same engine, watched by `observer`.
    pub fn watched_by(mut self, observer: Arc<Observer>) -> Self {
        self.observer = observer;
        self
    }

    /// Wakes `driver` after decisions that should be replicated at once.
    pub(crate) fn report_to(&self, driver: &DriverHandle) {
        self.waker.get_or_init(|| driver.attach_waker());
    }

    /// What watches its decisions.
    pub fn observer(&self) -> &Arc<Observer> {
        &self.observer
    }

    /// What it decides by, for everything beside a decision; holding it holds nothing up.
    pub fn policy(&self) -> Arc<Policy> {
        Arc::clone(self.policy.load().policy())
    }

    /// Cluster time, nanoseconds since 1970.
    pub fn now_ns(&self) -> u64 {
        self.clock.now_ns()
    }

    /// The clock it decides by.
    pub(crate) fn clock(&self) -> &Arc<ClusterClock> {
        &self.clock
    }

    /// What was counted so far.
    pub fn tally(&self) -> &Arc<Tally> {
        &self.tally
    }

    /// Decides one request.
    pub fn answer(&self, request: &RateLimitRequest) -> RateLimitResponse {
        let watch = self.observer.begin();
        let in_force = self.policy.load(); // once: a request has one configuration
        if !in_force.is_open() {
            self.wait_until_open(&in_force);
        }
        let mut weight = HitWeight::default();
        let answer = self.decide(in_force.policy(), request, &watch, &mut weight);
        self.observer.end(watch);
        drop(in_force);
        if let Some(waker) = self.waker.get() {
            waker.report(weight);
        }
        answer
    }

    fn decide(
        &self,
        policy: &Policy,
        request: &RateLimitRequest,
        watch: &Watch,
        weight: &mut HitWeight,
    ) -> RateLimitResponse {
        let descriptors = &request.descriptors;
        self.tally.descriptors.add(descriptors.len() as u64);
        if descriptors.len() > DESCRIPTORS_MAX as usize {
            return self.deny_too_large(policy, 0);
        }
        if bytes_of(descriptors) > policy.bounds.max_descriptor_bytes {
            return self.deny_too_large(policy, descriptors.len());
        }
        let call = Call { policy, request };
        let mut batch = Batch::default(); // in a tuple, its kilobytes would be copied
        self.gather(call, &mut batch, Scan::Indexed, |_, rule, why| {
            self.left_out(policy, rule, why);
        });
        let now_ns = self.clock.now_ns();
        let shows_all = watch.looks() || decisions_are_shown();
        let mut summary = batch.decide(&call, now_ns, |_, _| {});
        let reference = policy.reference.as_ref();
        let quotas_deny = reference.is_some_and(|r| r.quotas_deny(request, &summary));
        for finding in summary.findings() {
            let (mut check, mut finding) = (*finding.check, finding);
            // A quota is charged as a dry run, but this one denies the request.
            if quotas_deny && policy.rules.rule(check.rule).is_some_and(|rule| rule.quota) {
                check.mode = Mode::Enforce;
                finding.check = &check;
            }
            self.count(call, finding, summary.denied);
            weight.include(
                finding.recorded_hits(summary.denied),
                &finding.charge.verdict.reading,
            );
            if shows_all || finding.said() != Said::Allowed {
                self.show(call, watch, finding, now_ns);
            }
        }
        let response = match &policy.reference {
            Some(reference) => reference.respond(policy, request, &mut summary, now_ns),
            None => policy.respond(request, &summary),
        };
        self.tally.requests(summary.denied).add(1);
        response
    }

    /// Denies a request that is too large to evaluate, with that many statuses.
    #[cold]
    pub(crate) fn deny_too_large(&self, policy: &Policy, statuses: usize) -> RateLimitResponse {
        self.fail_open(Cause::TooLarge, 1);
        self.tally.denied.add(1);
        too_large(policy, statuses)
    }

    /// Counts that a rule was left out.
    // spec: pol-9
    fn left_out(&self, policy: &Policy, rule: RuleIdx, why: Dropped) {
        if why == Dropped::Unreadable {
            self.fail_open(Cause::PredicateFailed, 1);
        }
        if let Some(tally) = policy.tallies.get(usize::from(rule)) {
            tally.left_out(why);
        }
    }

    fn count(&self, Call { policy, request }: Call<'_>, finding: Finding<'_>, denied: bool) {
        let (check, said) = (finding.check, finding.said());
        if let Some(cause) = finding.charge.fail_open {
            self.fail_open(cause.into(), 1);
        }
        if let Some(tally) = policy.tallies.get(usize::from(check.rule)) {
            overdraft::observe(policy, tally, check, said);
            finding.count(denied, |counter, n| tally.stats.add(counter, n));
        }
        if let Some(values) = &policy.values {
            let (near, hits) = (finding.is_near_limit(), finding.recorded_hits(denied));
            self.count_values(
                (policy, values),
                request,
                check,
                Verdict { said, near, hits },
            );
        }
    }

    /// Counts by the values that the metrics of the rule tell apart.
    fn count_values(
        &self,
        (policy, values): (&Policy, &Values),
        request: &RateLimitRequest,
        want: &Check,
        verdict: Verdict,
    ) {
        let index = usize::from(want.rule);
        if let (Some(rule), Some(tally), Some(descriptor)) = (
            policy.rules.rule(want.rule),
            policy.tallies.get(index),
            request.descriptors.get(want.descriptor),
        ) {
            let shower = self.observer.shower();
            counted_by(policy, want.rule, descriptor, |entries| {
                values.add((index, rule, tally), entries, verdict, shower);
            });
        }
    }

    /// Shows what happened to the observer.
    fn show(
        &self,
        Call { policy, request }: Call<'_>,
        watch: &Watch,
        finding: Finding<'_>,
        now_ns: u64,
    ) {
        let (want, charge, said) = (finding.check, finding.charge, finding.said());
        let index = usize::from(want.rule);
        let (Some((rule, domain, identity)), Some(descriptor), Some(tally)) = (
            policy.who(want.rule, &request.domain),
            request.descriptors.get(want.descriptor),
            policy.tallies.get(index),
        ) else {
            return;
        };
        let verdict = &charge.verdict;
        let mut reading = verdict.reading;
        if want.mode == Mode::DenyAll {
            reading.limit = 0;
        }
        let named = policy.rules.rule(want.rule);
        let line = named.and_then(|rule| rule.log.as_ref());
        let values = |take: &mut Take<'_>| log_values(policy, want.rule, descriptor, take);
        counted_by(policy, want.rule, descriptor, |entries| {
            let seen = Seen {
                rule,
                domain,
                identity: &identity,
                key: want.key,
                era: policy.era(index),
                entries,
                descriptor,
                said,
                hits: want.hits,
                reading,
                wait_ns: verdict.retry_after_ns,
                now_ns,
                gate: tally.gate(),
                log: OwnWords::new(line, &values),
            };
            self.observer.saw(watch, &seen);
        });
    }
}

fn bytes_of(descriptors: &[RateLimitDescriptor]) -> u64 {
    let entries = descriptors
        .iter()
        .flat_map(|descriptor| &descriptor.entries);
    entries
        .map(|entry| entry.key.len() as u64 + entry.value.len() as u64)
        .sum()
}
