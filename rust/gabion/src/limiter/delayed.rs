//! Delays a request before it queues or takes a slot, with one decision before and one after.
//! spec: que-14

use gabion_pipeline::lifecycle::{Estimate, First, delay_first};
use gabion_rule::Key;

use super::decision::{Decision, Earlier};
use super::request::Request;
use super::run::Open;
use crate::in_flight::Flight;
use crate::pipeline::Batch;

/// A request whose rules with `delay` are decided first.
pub(super) struct Delayed {
    /// Their counters. A reload may give the rules other indexes.
    keys: Vec<Key>,
    stage: Stage,
}

enum Stage {
    /// They have yet to be decided.
    Undecided,
    /// They have admitted the request, whose other rules are next.
    Admitted(Earlier),
    /// The request is decided.
    Done(Option<Earlier>),
}

impl Request<'_> {
    /// Leaves the checks in the batch that are decided now.
    #[cold]
    pub(super) fn put_delay_first(
        &self,
        batch: &mut Batch,
        open: &mut Open,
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

impl Open {
    /// Whether the request has yet to be decided under its rules without `delay`.
    #[inline]
    pub(super) fn is_halfway(&self) -> bool {
        let delayed = self.delayed.as_deref();
        delayed.is_some_and(|delayed| matches!(delayed.stage, Stage::Admitted(_)))
    }

    /// The rule that has delayed a request before its last `decision`.
    #[inline]
    pub(super) fn delayed_by<'l>(&self, decision: &Decision<'l>) -> Option<&'l str> {
        match &self.delayed.as_deref()?.stage {
            Stage::Done(Some(earlier)) => decision.delayed_earlier_by(earlier),
            _ => None,
        }
    }
}
