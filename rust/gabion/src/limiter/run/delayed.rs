//! Delays a request before it queues or takes a concurrency slot, so that it holds no slot while it
//! sleeps.
//!
//! A rule with `delay` slows requests down to its rate instead of denying them. The length of the
//! delay is known only once the rule's token bucket has been charged, so such a request is decided
//! twice. The first decision covers only its rules with `delay`. After the delay, the second covers
//! the other rules. The first charge stays even if the second decision denies. spec: que-14
//!
//! Each attempt selects all rules into a batch, with one *check* for each. `put_delay_first` then
//! removes the checks of the other decision, and `Delayed::follow` advances the stage afterwards.

use gabion_pipeline::lifecycle::{Estimate, First, delay_first};
use gabion_rule::Key;

use super::OpenRequest;
use crate::in_flight::Flight;
use crate::limiter::decision::{Decision, Earlier};
use crate::limiter::request::Request;
use gabion_pipeline::Batch;

/// A request whose rules with `delay` are decided first.
pub(super) struct Delayed {
    /// The counter keys of those rules. Indexes would not do, since a reload during the delay may
    /// change them.
    keys: Vec<Key>,
    stage: Stage,
}

enum Stage {
    /// The rules with `delay` have yet to be decided.
    Undecided,
    /// The rules with `delay` have admitted the request, whose other rules are next. `Earlier` has
    /// the figures of that decision.
    Admitted(Earlier),
    /// The request is decided. It is `None` if the first decision has denied the request.
    Done(Option<Earlier>),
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
        now_ns: u64,
    ) {
        if let Some(delayed) = &open.delayed {
            let is_first = matches!(delayed.stage, Stage::Undecided);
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
        if delay_first(batch, self, false, now_ns) == First::Delay {
            open.delayed = Some(Box::new(Delayed {
                keys: batch.checks.iter().map(|check| check.key).collect(),
                stage: Stage::Undecided,
            }));
        }
    }
}

impl Delayed {
    /// Advances the stage after a decision. If the first decision admits, the request goes on to
    /// its other rules. The second decision is amended to describe both.
    pub(super) fn follow(&mut self, decision: &mut Decision<'_>, flight: &mut Flight) {
        self.stage = match self.stage {
            Stage::Undecided if decision.is_allowed() => {
                // This suspends the request for its delay, if it has one.
                flight.go_on(decision.delay());
                Stage::Admitted(decision.earlier())
            }
            Stage::Admitted(earlier) => {
                decision.follow(&earlier);
                Stage::Done(Some(earlier))
            }
            Stage::Undecided | Stage::Done(_) => Stage::Done(None),
        };
    }
}

impl OpenRequest {
    /// Whether the request has yet to be decided under its rules without `delay`.
    #[inline]
    pub(super) fn is_halfway(&self) -> bool {
        let delayed = self.delayed.as_deref();
        delayed.is_some_and(|delayed| matches!(delayed.stage, Stage::Admitted(_)))
    }

    /// The rule that has delayed a request before its last `decision`.
    #[inline]
    #[cfg_attr(not(feature = "exact"), allow(dead_code))] // only an async check asks
    pub(crate) fn delayed_by<'l>(&self, decision: &Decision<'l>) -> Option<&'l str> {
        match &self.delayed.as_deref()?.stage {
            Stage::Done(Some(earlier)) => decision.delayed_earlier_by(earlier),
            _ => None,
        }
    }
}
