//! Charges and frees what an admitted request's [`Flight`] holds, when the request responds or
//! ends.
//!
//! A reload may have happened since the request was admitted, so each such step runs like a
//! decision, under the policy that is active now.

use gabion_pipeline::lifecycle::{Charging, Lifecycle};
use gabion_rule::ClusterTime;
use gabion_rule::in_flight::Report;

use super::engine::Engine;
use super::policy::Policy;
use crate::in_flight::Held;
use crate::in_flight::flight::Flight;
use gabion_pipeline::{Finding, Store as _};

impl<P: Policy> Engine<P> {
    /// Ends a request: charges each reservation `cost`, or else its estimate, and frees the slots.
    pub fn release(&self, mut held: Held, cost: Option<u64>) {
        self.settle(&mut held.0, &Report::costing(cost));
    }

    /// Runs a step of a life cycle under the active policy, and counts what it charges.
    pub(crate) fn step(
        &self,
        flight: &mut Flight,
        step: impl FnOnce(&mut Lifecycle, &P, &mut Charging<'_>),
    ) {
        self.decide(|policy| {
            // Most requests only free a slot, and reading the clock would double that work.
            let charges = flight.life.awaits_status() || flight.life.awaits_cost();
            let now = if charges {
                self.clock.now()
            } else {
                ClusterTime::ZERO
            };
            // Called for each rule that the step charges. The request is admitted already, so
            // `false` says that it was not denied.
            let record = &mut |finding: Finding<'_>| {
                let stats = policy.stats(finding.check.rule.into());
                finding.count(false, |counter, n| {
                    if let Some(stats) = stats {
                        stats.add(counter, n);
                    }
                });
                if let Some(why) = finding.charge.fail_open {
                    self.warnings.fail_open(why.into(), 1);
                }
                self.note(finding, false);
                if finding.check.notifies {
                    policy.ruleset().notify(finding, now);
                }
            };
            step(&mut flight.life, policy, &mut Charging { now, record });
            // Tells the members that granted quota for exact keys how it was used.
            flight.send_endings(policy.ruleset().slots());
        });
    }

    /// Ends a request. See [`Lifecycle::settle`].
    pub(crate) fn settle(&self, flight: &mut Flight, report: &Report) {
        self.step(flight, |life, policy, charging| {
            life.settle(policy.ruleset(), report, charging);
        });
    }
}
