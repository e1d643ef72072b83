//! Takes one attempt of a remote call along the limiter's request path.

use std::time::{Duration, Instant};

use gabion_observe::verdict_log::logs_decisions;
use gabion_pipeline::lifecycle::{End, Estimate, reports};
use gabion_pipeline::stats::Cause;
use gabion_pipeline::{Batch, Entry, Finding, ReferenceMode, Summary};
use gabion_rule::{ClusterTime, Counted, Rule, Scan};

use super::call::{Call, Caller, Descriptor};
use super::select::{STATUS, Selecting, statuses};
use super::{Pending, budget};
use crate::limiter::decider::Reporter;
use crate::limiter::policy::Policy;
use crate::limiter::request::Request;
use crate::limiter::respond::{Conclusion, Respond};
use crate::limiter::run::{AsyncContext, OpenRequest};
use crate::limiter::workers::Turn;
use crate::runtime::Services;

/// The statuses that Envoy reports for a request that it denied, or whose client left. Such a
/// request may hold no grant. Reports carry no id, so its report would then end the grant of
/// another request with the same key.
const MAYBE_NOT_ADMITTED: [&[u8]; 2] = [b"429", b"0"];

/// The verdict of each rule on each descriptor of a call.
pub struct Findings<'f> {
    /// The findings, in the order of the descriptors.
    pub summary: &'f Summary<'f>,
    /// The time of the decision. It is set at least for a call with [`Call::reference`].
    pub now: Option<ClusterTime>,
}

/// The time for which a rule with `delay` holds an admitted call back.
#[derive(Clone, Debug)]
pub struct Delay {
    /// The name of the rule.
    pub rule: String,
    /// How long the adapter must wait.
    pub length: Duration,
}

/// The verdict of an attempt.
pub struct Verdict<T> {
    /// What the adapter has made of the findings.
    pub response: T,
    /// Whether the call is denied.
    pub is_denied: bool,
    /// The wait that comes before the response, or before the next attempt.
    pub delay: Option<Delay>,
    /// Whether only the rules with `delay` have admitted the call so far. A call must hold no slot
    /// while it is delayed, so the next attempt decides its other rules. spec: que-14
    pub is_partial: bool,
}

/// The result of an attempt.
pub enum Outcome<T> {
    /// The rules have decided.
    Decided(Verdict<T>),
    /// The call must [wait](super::Limiter::wait), and then make another attempt.
    Parked {
        /// Whether the call has a cost that is recorded whatever the verdict. A request in a queue
        /// has not been served, so it has no such cost yet.
        has_overdraft: bool,
    },
}

/// One chance to decide a call.
pub struct Attempt<'a, 't> {
    turn: &'a mut Turn<'t>,
    reporter: &'a Reporter,
    sampled_at: Option<Instant>,
}

impl<'a, 't> Attempt<'a, 't> {
    #[inline(always)]
    pub(super) fn new(
        turn: &'a mut Turn<'t>,
        reporter: &'a Reporter,
        sampled_at: Option<Instant>,
    ) -> Self {
        Self {
            turn,
            reporter,
            sampled_at,
        }
    }

    /// Decides a call, and has `respond` read the findings. Without `pending`, the call can neither
    /// wait nor hold anything, so this member's own counts decide.
    #[inline]
    pub fn decide<T>(
        self,
        call: &Call<'_>,
        pending: Option<&mut Pending>,
        respond: impl Fn(Findings<'_>) -> T,
    ) -> Outcome<T> {
        let turn = self.turn;
        let policy = turn.policy;
        let services = turn.services;
        let is_first = pending.as_ref().is_none_or(|pending| !pending.is_resumed());
        let select = Selecting {
            services,
            policy,
            call,
            reports: is_first,
            // Only the slow path applies an owner's ruling, decides as envoyproxy/ratelimit does,
            // reports a response to the owners, and logs every decision.
            is_rare: !is_first
                || call.reference.is_some()
                || policy.holds_grants
                || logs_decisions(),
            is_ended: pending.is_some() && call.caller != Caller::ForwardAuth,
        };
        let responding = &Responding {
            reporter: self.reporter,
            services,
            call,
            respond,
        };
        let mut context = pending.map(|pending| AsyncContext {
            open: &mut pending.0,
            estimate: Estimate::Hits,
            prices: None,
        });
        let outcome = call.as_request(policy, self.sampled_at, |request| {
            let progress = turn.run(responding, request, &select);
            request.conclude_run(turn, responding, progress, context.as_mut())
        });
        if let Outcome::Decided(verdict) = &outcome
            && !verdict.is_partial
        {
            // The adapter reads these totals without first collecting the threads' own counts.
            services.warnings.tally.requests(verdict.is_denied).add(1);
        }
        outcome
    }
}

/// Responds to one call with the adapter's function.
struct Responding<'r, F> {
    reporter: &'r Reporter,
    services: &'r Services,
    call: &'r Call<'r>,
    respond: F,
}

impl<T, F: Fn(Findings<'_>) -> T> Respond for &Responding<'_, F> {
    type Response = Outcome<T>;

    #[inline(always)]
    fn reporter(&self) -> &Reporter {
        self.reporter
    }

    fn end(self) -> End {
        match self.call.caller {
            Caller::ForwardAuth => End::Unseen,
            Caller::Envoy | Caller::Program | Caller::Application => End::Reported,
        }
    }

    fn precedes_work(self) -> bool {
        self.call.precedes_work()
    }

    fn prepare(self, request: &Request<'_>, batch: &mut Batch) {
        if self.call.caller == Caller::ForwardAuth {
            // Nobody would release a slot, so concurrency rules are dropped. A rule that reserves
            // an estimate stays, since it can be charged at once.
            let checks = &mut batch.checks;
            checks.retain(|check| !check.holds() || check.reserves());
        }
        // What a rule holds for an attempt comes back only with its status. spec: pace-11
        if !self.call.promises_status {
            let rules = &request.policy.ruleset.rules;
            for check in &mut batch.checks {
                let is_implied = rules
                    .rule(check.rule)
                    .is_some_and(Rule::is_exact_by_default);
                check.stays_local = is_implied && check.counted == Counted::Read && !check.holds();
            }
        }
        budget::assign_overdrafts(request.policy, self.call, &mut batch.checks);
    }

    #[inline]
    fn reference(&self) -> Option<&ReferenceMode> {
        self.call.reference
    }

    #[inline]
    fn note(self, request: &Request<'_>, finding: Finding<'_>) {
        if finding.is_short_refund() {
            self.services.warnings.fail_open(Cause::NegativeHits, 1);
        }
        budget::observe(request.policy, self.call, finding);
        if logs_decisions()
            && let Some(line) = request.log_line(self.reporter, finding)
        {
            line.log_decision();
        }
    }

    #[inline(always)]
    fn admitted(self, policy: &Policy, summary: &Summary<'_>) -> Outcome<T> {
        for finding in summary.findings() {
            budget::observe(policy, self.call, finding);
        }
        let now = None;
        Outcome::Decided(Verdict {
            response: (self.respond)(Findings { summary, now }),
            is_denied: false,
            delay: None,
            is_partial: false,
        })
    }

    #[inline]
    fn decided(self, request: &Request<'_>, summary: &Summary<'_>, now: ClusterTime) -> Outcome<T> {
        let rules = &request.policy.ruleset.rules;
        let mut delay = None;
        if !summary.denied
            && rules.any_delays()
            && let Some(longest) = request.policy.longest_delay(summary)
        {
            request.record_delay(self.reporter, longest, now);
            delay = Some(Delay {
                rule: rules.rules()[usize::from(longest.check.rule)].name.clone(),
                length: Duration::from_nanos(longest.ns),
            });
        }
        let now = Some(now);
        Outcome::Decided(Verdict {
            response: (self.respond)(Findings { summary, now }),
            is_denied: summary.denied,
            delay,
            is_partial: false,
        })
    }

    fn parked(self, _policy: &Policy, batch: &Batch, open: &OpenRequest) -> Outcome<T> {
        let mut checks = batch.checks.iter();
        let has_overdraft = !open.flight.is_queued()
            && checks.any(|check| check.overdraft.is_some() && check.hits > 0);
        Outcome::Parked { has_overdraft }
    }

    fn concluded(self, conclusion: Conclusion<'_>, outcome: &mut Outcome<T>) {
        let Outcome::Decided(verdict) = outcome else {
            return;
        };
        // The adapter waits out the delay itself, since only the adapter knows the deadline.
        conclusion.open.advance_stage(!verdict.is_denied, None);
        verdict.is_partial = conclusion.open.is_halfway();
        if conclusion.request.policy.holds_grants && !verdict.is_partial {
            report_response(self.services, self.call, &conclusion);
        }
    }
}

/// If the call reports a response, tells the owners that granted its request.
///
/// An exact rule that is charged after the response keeps its grant meanwhile. The report carries
/// no id, so its request is recognised by the descriptors without `status`. These select the rules
/// that hold grants, including the rules that do not charge this status.
fn report_response(services: &Services, call: &Call<'_>, conclusion: &Conclusion<'_>) {
    let mut reported = Vec::new();
    for descriptor in call.descriptors {
        if let Some(entries) = without_status(descriptor.entries, call.caller) {
            reported.push((descriptor, entries));
        }
    }
    if reported.is_empty() {
        return;
    }
    let descriptors = Vec::from_iter(reported.iter().map(|(descriptor, entries)| Descriptor {
        entries,
        ..**descriptor
    }));
    let admitted = Call {
        // The descriptors of forward auth have lost their order, so each is matched by itself.
        caller: match call.caller {
            Caller::ForwardAuth => Caller::Envoy,
            caller => caller,
        },
        descriptors: &descriptors,
        ..*call
    };
    let request = conclusion.request;
    let mut before = Batch::default();
    let select = Selecting::silent(services, request.policy, &admitted);
    select.fill(&mut before, Scan::Indexed, |_, _, _| {});
    before.find_periods(request, conclusion.decided.now());
    for (counter, ending) in reports(&before, conclusion.batch, request, conclusion.decided) {
        services.owners.report(counter, ending);
    }
}

/// The entries without `status`, if the status shows that their request was admitted.
fn without_status<'e>(entries: &'e [Entry<'e>], caller: Caller) -> Option<Vec<Entry<'e>>> {
    let status = statuses(entries).next()?;
    // An application reports only the requests that were admitted.
    let is_doubtful = caller != Caller::Application && MAYBE_NOT_ADMITTED.contains(&status);
    // Rules read an empty value as a missing value.
    if status.is_empty() || is_doubtful {
        return None;
    }
    let others = entries.iter().filter(|(name, _)| *name != STATUS);
    Some(others.copied().collect())
}
