//! The metrics of rules with a queue. Rules beyond the cap on series share one series, so `Queues`
//! can add up several queues.

use std::fmt;

use gabion_pipeline::lifecycle::{QueueOutcome, QueueTotals};

use super::Page;
use crate::queues::State;

/// The values of one queue, or the sums of several.
#[derive(Default)]
pub(super) struct Queues {
    waiting: u64,
    totals: QueueTotals,
}

impl Queues {
    pub(super) fn add(&mut self, state: &State) {
        self.waiting += state.waiting;
        self.totals.waited_us += state.totals.waited_us;
        for (sum, count) in self.totals.outcomes.iter_mut().zip(state.totals.outcomes) {
            *sum += count;
        }
    }
}

type Labels<'l> = [(&'static str, &'l str); 2];

/// Writes nothing unless a rule has a queue.
pub(super) fn write(all: &[(Labels<'_>, &Queues)], page: &mut Page<'_, '_>) -> fmt::Result {
    if all.is_empty() {
        return Ok(());
    }
    page.gauges(
        "gabion_rule_queue_waiting",
        "Requests that wait in the rule's queue at this member",
        all.iter().map(|(labels, queues)| (*labels, queues.waiting)),
    )?;
    let outcomes = all.iter().flat_map(|([domain, rule], queues)| {
        let labels = QueueOutcome::ALL.map(|(_, name)| [*domain, *rule, ("result", name)]);
        labels.into_iter().zip(queues.totals.outcomes)
    });
    let help = "Requests that had to queue, unless their client left; would_wait is a dry run";
    page.counters("gabion_rule_queue_requests", help, outcomes)?;
    page.counters_of(
        "gabion_rule_queue_wait_seconds",
        "Time that requests waited in the rule's queue",
        all.iter()
            .map(|(labels, queues)| (*labels, queues.totals.waited_us as f64 / 1e6)),
    )
}
