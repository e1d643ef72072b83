//! Delays a request before it queues or takes a concurrency slot, so that it holds no slot while it
//! sleeps.
//!
//! The length of the delay is known only once the rule's token bucket has been charged, so such a
//! request is decided twice. The first decision covers only its rules with `delay`. After the
//! delay, the second covers the other rules. The first charge stays even if the second decision
//! denies. spec: que-14

use std::time::Duration;

use gabion_pipeline::lifecycle::{Estimate, First, delay_first};
use gabion_rule::{ClusterTime, Key};

use super::OpenRequest;
use crate::limiter::decision::{Decision, Earlier};
use crate::limiter::request::Request;
use gabion_pipeline::Batch;

/// A request whose rules with `delay` are decided first.
pub(super) struct Delayed {
    /// The counter keys of those rules. Indexes would not do, since a reload during the delay may
    /// change them.
    keys: Vec<Key>,
    stage: Stage,
    /// The figures of the first [`Decision`], if that has admitted the request.
    earlier: Option<Earlier>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The rules with `delay` have yet to be decided.
    Undecided,
    /// The rules with `delay` have admitted the request, whose other rules are next.
    Admitted,
    /// The request is decided.
    Done,
}

impl Request<'_> {
    /// Removes the checks from the batch that do not belong to the current decision. On the first
    /// attempt, it also finds out whether the request needs two decisions at all.
    #[cold]
    pub(super) fn put_delay_first(
        &self,
        batch: &mut Batch,
        open: &mut OpenRequest,
        estimate: Estimate,
        now: ClusterTime,
    ) {
        if let Some(delayed) = &open.delayed {
            let is_first = delayed.stage == Stage::Undecided;
            let keys = &delayed.keys;
            batch
                .checks
                .retain(|check| keys.contains(&check.key) == is_first);
            return;
        }
        // The order is chosen only at the first attempt, and matters only for a request that has
        // both a rule with `delay` and a slot or a queue.
        if open.flight.is_resumed() || !batch.may_delay_first(self) {
            return;
        }
        // `delay_first` previews the verdicts without charging, so it needs the estimates of the
        // rules that reserve a cost. `false` says that the request has no queue outside this batch.
        // With `First::Delay`, it has left only the rules with `delay` in the batch.
        estimate.apply(batch);
        if delay_first(batch, self, false, now) == First::Delay {
            open.delayed = Some(Box::new(Delayed {
                keys: batch.checks.iter().map(|check| check.key).collect(),
                stage: Stage::Undecided,
                earlier: None,
            }));
        }
    }
}

impl OpenRequest {
    /// Follows a decision. If the rules with `delay` have admitted the request, it goes on to its
    /// other rules, and is first parked for any `delay`.
    pub(in crate::limiter) fn advance_stage(&mut self, is_allowed: bool, delay: Option<Duration>) {
        let Some(delayed) = &mut self.delayed else {
            return;
        };
        if delayed.stage == Stage::Undecided && is_allowed {
            self.flight.go_on(delay);
            delayed.stage = Stage::Admitted;
        } else {
            delayed.stage = Stage::Done;
        }
    }

    /// Advances the stage, and amends the second decision so that it describes both.
    pub(in crate::limiter) fn follow_delay(&mut self, decision: &mut Decision<'_>) {
        let Some(delayed) = &mut self.delayed else {
            return;
        };
        match &delayed.earlier {
            Some(earlier) => decision.follow(earlier),
            None if decision.is_allowed() => delayed.earlier = Some(decision.earlier()),
            None => {}
        }
        self.advance_stage(decision.is_allowed(), decision.delay());
    }

    /// Whether the request has yet to be decided under its rules without `delay`.
    #[inline]
    pub(in crate::limiter) fn is_halfway(&self) -> bool {
        let delayed = self.delayed.as_deref();
        delayed.is_some_and(|delayed| delayed.stage == Stage::Admitted)
    }

    /// The rule that has delayed a request before its last `decision`.
    #[inline]
    #[cfg_attr(not(feature = "exact"), allow(dead_code))] // only an async check asks
    pub(crate) fn delayed_by<'l>(&self, decision: &Decision<'l>) -> Option<&'l str> {
        decision.delayed_earlier_by(self.delayed.as_deref()?.earlier.as_ref()?)
    }
}
