//! The part of a limiter that decides requests, without any means of loading a policy.

use std::sync::Arc;

use gabion_observe::recorder::Denials;
use gabion_observe::sampling::Samples;
use gabion_observe::unmatched::Sender;
use gabion_observe::verdict_log::DenialQueue;
use gabion_support::throttle::Throttle;

use super::clock::CpuCounter;
use super::policy::{Labels, Policy};
use super::workers::{Turn, Workers};
use crate::runtime::{self, Applied, Error, Options, Resources, Runtime, Setup};

/// What a limiter needs to describe its decisions. It outlives reloads.
pub(crate) struct Reporter {
    /// The names and response texts of all rules so far, which a [`crate::Decision`] borrows.
    pub(super) labels: Labels,
    pub(super) samples: Samples,
    /// With a queue, every rule's denials are logged, by the thread that empties the queue.
    /// Otherwise a decision logs its denial itself, and only under a rule with `log`.
    pub(super) denial_queue: Option<Arc<DenialQueue>>,
    /// Whether a program or a proxy makes the requests, for the warning about unmatched requests.
    pub(super) sender: Sender,
    /// Throttles the warnings about synchronous checks under rules that need to wait.
    pub(super) local_checks: Throttle,
    /// `None` if decisions read the system clock.
    pub(super) cpu_counter: Option<CpuCounter>,
}

impl Reporter {
    pub(super) fn new(samples: Samples, sender: Sender) -> Self {
        Self {
            labels: Labels::default(),
            samples,
            denial_queue: None,
            sender,
            local_checks: Throttle::new(),
            // The CPU's cycle counter saves reads of the system clock between decisions that follow
            // each other closely. A proxy's thread decides too seldom to gain from it.
            cpu_counter: (sender == Sender::Program).then(CpuCounter::new),
        }
    }

    /// The admin API lists denied keys only if the limiter samples keys.
    pub(super) fn denials(&self) -> Denials {
        match self.samples.keys {
            Some(_) => Denials::Listed,
            None => Denials::OfBans,
        }
    }
}

/// A runtime, with the buffers in which threads decide under its active policy `P`.
pub(crate) struct Decider<P> {
    pub(super) runtime: Runtime<P>,
    workers: Workers<P>,
    pub(super) reporter: Reporter,
}

impl<P: runtime::Policy + AsRef<Policy>> Decider<P> {
    /// Starts the runtime with the policy that `build` makes.
    pub(super) fn start(
        mut options: Options,
        setup: Setup,
        reporter: Reporter,
        build: impl FnOnce(&Reporter, Resources) -> P,
    ) -> Result<Self, Error> {
        options.hides_values = !reporter.samples.formatter.shows_values();
        let runtime = Runtime::start(options, setup, |resources| build(&reporter, resources))?;
        let policy = runtime.engine().policy();
        reporter
            .samples
            .values
            .prepare(policy.ruleset().rules.rules());
        let workers = Workers::closed();
        workers.set(Some(&policy));
        // Peers can ask for this member's busiest keys, which come from the samples.
        runtime.answer_from(&reporter.samples);
        Ok(Self {
            runtime,
            workers,
            reporter,
        })
    }

    /// Switches to the policy that `build` makes from the new resources and the active policy.
    pub(super) fn activate(
        &self,
        setup: Setup,
        build: impl FnOnce(Resources, &P) -> P,
    ) -> Result<Applied, Error> {
        let values = &self.reporter.samples.values;
        // Workers cache the policy where the engine cannot see it. While they are closed, decisions
        // go through the engine, which can wait for them when it moves the counters.
        self.workers.set(None);
        let applied = self.runtime.reload(setup, |resources, before| {
            let policy = build(resources, before);
            values.prepare(policy.ruleset().rules.rules());
            policy
        });
        let active: Arc<P> = self.runtime.engine().policy();
        values.retain(active.ruleset().rules.rules());
        self.workers.set(Some(&active));
        applied
    }

    /// Runs one decision on the thread's worker.
    #[inline(always)]
    pub(super) fn with_turn<T>(&self, decide: impl FnOnce(&mut Turn<'_>, &P) -> T) -> T {
        self.workers.with(self.runtime.engine(), decide)
    }

    /// Adds the requests that the workers have counted to the shared totals, which metrics read.
    pub(crate) fn flush(&self) {
        self.workers.flush(&self.runtime.engine().warnings.tally);
    }

    /// Has the console's chart collect the workers' requests before each of its readings.
    pub(super) fn flush_for_timeline(&self) {
        self.runtime.feed_timeline(self.workers.flusher());
    }
}
