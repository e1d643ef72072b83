//! A limiter for callers in other processes, as gabiond serves them.
//!
//! It decides on the same path as [`crate::Limiter`], and differs in what goes in and out. Each
//! descriptor of a [`Call`] has its own cost, and may bring its own limit. The adapter reads all
//! [`Findings`], and builds its response from them. And the limiter never sees a request end, so
//! the adapter keeps what an admitted request holds under a lease.

mod attempt;
mod budget;
mod call;
mod select;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_lists::check_usable;
use gabion_observe::sampling::{Samples, is_due};
use gabion_observe::unmatched::Sender;
use gabion_observe::verdict_log::DenialQueue;
use gabion_pipeline::lifecycle::Queued;
use gabion_pipeline::stats::{RuleCounts, RuleStats, Tally};
use gabion_pipeline::{Batch, Summary};
use gabion_rule::policy::FlagSpec;
use gabion_rule::{Dropped, OverrideUnit, RuleIdx, RuleTable, Scan};

use super::decider::{Decider, Reporter};
use super::policy;
use super::run::OpenRequest;
use crate::in_flight::Held;
use crate::runtime::{self, Applied, Engine, Error, Options, Resources, Ruleset, Runtime, Setup};
pub use attempt::{Attempt, Delay, Findings, Outcome, Verdict};
pub use call::{Call, Caller, Descriptor, LimitOverride, Scope, Selection};
use select::Selecting;

/// What a [`Limiter`] starts or reloads with.
pub struct Configuration<R> {
    /// The rules.
    pub rules: Arc<RuleTable>,
    /// The declared flags.
    pub flags: Vec<FlagSpec>,
    /// The counters and the cluster. Counters beyond those of the rules are for limit overrides.
    pub setup: Setup,
    /// What the adapter has derived from the configuration, in order to translate and answer calls.
    pub responder: R,
}

/// The active configuration. A reload replaces the rules and the responder together.
pub struct Policy<R> {
    limits: policy::Policy,
    responder: Arc<R>,
}

impl<R> Policy<R> {
    /// The rules.
    pub fn rules(&self) -> &RuleTable {
        &self.limits.ruleset.rules
    }

    /// See [`Configuration::responder`].
    pub fn responder(&self) -> &R {
        &self.responder
    }

    /// The number by which members name the counters of a rule or a limit override; `None` unless
    /// those counters are exact.
    pub fn exact_name(&self, index: RuleIdx) -> Option<u64> {
        self.limits.exact_name(index)
    }
}

impl<R> AsRef<policy::Policy> for Policy<R> {
    #[inline(always)]
    fn as_ref(&self) -> &policy::Policy {
        &self.limits
    }
}

impl<R: Send + Sync + 'static> runtime::Policy for Policy<R> {
    const HAS_LEASES: bool = true;

    fn ruleset(&self) -> &Ruleset {
        &self.limits.ruleset
    }

    fn stats(&self, rule: usize) -> Option<&RuleStats> {
        self.limits.stats(rule)
    }

    fn counts(&self, rule: usize) -> RuleCounts {
        self.limits.counts(rule)
    }

    fn overrides(&self) -> &[OverrideUnit] {
        self.limits.overrides()
    }

    fn exact_names(&self) -> BTreeSet<u64> {
        self.limits.exact_names()
    }

    fn moved_to(&self, resources: Resources) -> Self {
        Self {
            limits: self.limits.moved_to(resources),
            responder: Arc::clone(&self.responder),
        }
    }
}

/// What a call keeps between its attempts, and holds after the last.
#[derive(Default)]
pub struct Pending(Option<OpenRequest>);

impl Pending {
    /// Whether an earlier attempt has counted the call's descriptors and warnings.
    #[inline]
    pub fn is_resumed(&self) -> bool {
        self.0.as_ref().is_some_and(|open| open.flight.is_resumed())
    }

    /// How the call's time in a queue ended, if it had any.
    #[inline]
    pub fn queued(&self) -> Option<Queued> {
        self.0.as_ref()?.flight.queued()
    }

    /// Takes the slots, reservations and grants of an admitted call, if it has any.
    #[inline]
    pub fn take_held(&mut self) -> Option<Held> {
        let open = self.0.take_if(|open| !open.flight.is_over())?;
        Some(open.flight.into())
    }
}

/// A rate limiter that answers calls with the help of a responder `R`.
pub struct Limiter<R> {
    decider: Decider<Policy<R>>,
    denial_queue: Arc<DenialQueue>,
}

/// The rules of a configuration, and whether its table has counters for limit overrides.
fn rules_of(table: Arc<RuleTable>, flags: Vec<FlagSpec>, setup: &Setup) -> policy::Rules {
    let plans = Vec::from_iter(setup.specs.table.iter().map(|spec| spec.plan));
    policy::Rules {
        table,
        flags,
        // Each call names its domain, and brings its attributes.
        domain: String::new(),
        needs: Arc::default(),
        plans,
    }
}

impl<R: Send + Sync + 'static> Limiter<R> {
    /// Allocates the counters and starts gossip. The log takes up to `denials_per_second` denials
    /// of each rule, which wait in [`Limiter::denial_queue`].
    ///
    /// # Errors
    /// See [`enum@Error`]; nothing is left running.
    pub fn start(
        configuration: Configuration<R>,
        options: Options,
        samples: Samples,
        denials_per_second: u16,
    ) -> Result<Self, Error> {
        let Configuration {
            rules,
            flags,
            setup,
            responder,
        } = configuration;
        check_usable(&rules, None, None).map_err(Error::Policy)?;
        let rules = rules_of(rules, flags, &setup);
        let denial_queue = Arc::new(DenialQueue::new(denials_per_second));
        let reporter = Reporter {
            denial_queue: Some(Arc::clone(&denial_queue)),
            ..Reporter::new(samples, Sender::Descriptors)
        };
        let decider = Decider::start(options, setup, reporter, |_, resources| Policy {
            limits: policy::Policy::new(rules, resources, None),
            responder: Arc::new(responder),
        })?;
        Ok(Self {
            decider,
            denial_queue,
        })
    }

    /// Switches to another configuration, and blocks while the counts are carried over. Reloads
    /// must not overlap.
    ///
    /// # Errors
    /// See [`enum@Error`]; the active configuration stays.
    pub fn reload(&self, configuration: Configuration<R>) -> Result<Applied, Error> {
        let Configuration {
            rules,
            flags,
            setup,
            responder,
        } = configuration;
        check_usable(&rules, Some(self.policy().rules()), None).map_err(Error::Policy)?;
        let rules = rules_of(rules, flags, &setup);
        self.decider.activate(setup, |resources, before| Policy {
            limits: policy::Policy::new(rules, resources, Some(&before.limits)),
            responder: Arc::new(responder),
        })
    }

    /// The counters, gossip and the state file.
    pub fn runtime(&self) -> &Runtime<Policy<R>> {
        &self.decider.runtime
    }

    /// The clock, the warnings and the leases.
    #[inline]
    pub fn engine(&self) -> &Engine<Policy<R>> {
        self.decider.runtime.engine()
    }

    /// The active configuration. Holding it does not delay a reload.
    pub fn policy(&self) -> Arc<Policy<R>> {
        self.engine().policy()
    }

    /// The counts that belong to no rule.
    #[inline]
    pub fn tally(&self) -> &Arc<Tally> {
        &self.engine().warnings.tally
    }

    /// The samples of its decisions.
    #[inline]
    pub fn samples(&self) -> &Samples {
        &self.decider.reporter.samples
    }

    /// The denials that wait for the adapter to write them to the log.
    pub fn denial_queue(&self) -> &DenialQueue {
        &self.denial_queue
    }

    /// Calls `decide` with one attempt, during which the configuration does not change.
    #[inline(always)]
    pub fn attempt<T>(&self, decide: impl FnOnce(Attempt<'_, '_>, &R) -> T) -> T {
        let reporter = &self.decider.reporter;
        // The latency is sampled even if the keys are not.
        let sampled_at = is_due(reporter.samples.every).then(Instant::now);
        self.decider.with_turn(|turn, policy| {
            decide(Attempt::new(turn, reporter, sampled_at), &policy.responder)
        })
    }

    /// Suspends a parked call until its wait in a queue is over, or the members that own its exact
    /// keys have answered. `patience` is the time until the caller's deadline, if it has one.
    pub async fn wait(&self, pending: &mut Pending, patience: Option<Duration>) {
        if let Some(open) = &mut pending.0 {
            open.flight.wait(&self.engine().owners, patience).await;
        }
    }

    /// Selects the rules of a call into `batch`, without counting or logging anything. `scan` says
    /// whether to try every rule, and `skipped` learns of each rule that does not apply.
    pub fn select(
        &self,
        policy: &Policy<R>,
        call: &Call<'_>,
        batch: &mut Batch,
        scan: Scan,
        skipped: impl FnMut(usize, RuleIdx, Dropped),
    ) {
        Selecting::silent(self.engine(), &policy.limits, call).fill(batch, scan, skipped);
    }

    /// The verdicts that the `batch` of a call would get now. Nothing is charged.
    pub fn preview<'b>(
        &self,
        policy: &Policy<R>,
        call: &Call<'_>,
        batch: &'b mut Batch,
    ) -> Summary<'b> {
        let now = self.engine().clock.now();
        call.as_request(&policy.limits, None, |request| {
            batch.preview_in(call.reference, call.descriptors.len(), request, now)
        })
    }
}
