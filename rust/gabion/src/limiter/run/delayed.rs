//! Delays a request before it queues or takes a slot, so that it holds no slot while it sleeps.
//!
//! A delay follows from charging a token bucket, so the request is decided twice. The first
//! decision covers only its rules with `delay`. After the delay, the second covers the other rules.
//! The first charge stays even if the second decision denies. spec: que-14

use gabion_pipeline::lifecycle::{Estimate, First, delay_first};
use gabion_rule::Key;

use super::OpenRequest;
use crate::in_flight::Flight;
use crate::limiter::decision::{Decision, Earlier};
use crate::limiter::request::Request;
use crate::pipeline::Batch;

/// A request whose rules with `delay` are decided first.
pub(super) struct Delayed {
    /// Their counters. A reload may give the rules other indexes.
    keys: Vec<Key>,
    stage: Stage,
}

enum Stage {
    /// The rules with `delay` have yet to be decided.
    Undecided,
    /// They have admitted the request, whose other rules are next.
    Admitted(Earlier),
    /// The request is decided.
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
        if open.flight.is_resumed() || !batch.may_delay_first(self) {
            return;
        }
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
    /// Follows a decision. After the first, the request goes on. The second describes both.
    pub(super) fn follow(&mut self, decision: &mut Decision<'_>, flight: &mut Flight) {
        self.stage = match self.stage {
            Stage::Undecided if decision.is_allowed() => {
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
