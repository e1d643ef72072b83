//! Reports the queues in which requests wait for a concurrency slot or for quota, for the status,
//! the metrics and the console.
//!
//! The totals of finished waits come from the shared table. The number of waiting requests comes
//! from the report on rules with `pace: exact`.

use std::collections::BTreeSet;

use gabion_pipeline::lifecycle::{QueueOutcome, QueueTotals};
use gabion_rule::queue::{self, Queue};
use gabion_rule::{RuleIdx, RuleTable};
use serde_json::{Value, json};

use crate::exact::ExactReport;
use crate::instance::{Instance, Limit};

/// The wire names of the rules whose requests can wait. Their keys have owners.
pub fn names(rules: &RuleTable) -> BTreeSet<u64> {
    queue::rules(rules).map(|(_, name)| name).collect()
}

/// The state of one rule's queue at this member.
pub(crate) struct State {
    /// Its configured size and timeout.
    queue: Queue,
    /// Set if it has `fair_by`.
    fairness: Option<Fairness>,
    /// The requests that wait now.
    pub(crate) waiting: u64,
    /// The finished waits by outcome, and their total time.
    pub(crate) totals: QueueTotals,
}

/// The `fair_by` setting of a queue, which then serves the values of an attribute in turn.
struct Fairness {
    /// The name of that attribute.
    by: String,
    /// Why the queue may not be fair at present, as the `reason` in the status.
    obstacle: Option<&'static str>,
}

/// Why `fair_by` may have no effect: the waiting requests have no value for the attribute.
fn obstacle(instance: &dyn Instance, rule: RuleIdx) -> Option<&'static str> {
    let history = instance.events()?.history();
    // This returns early unless the waiting requests lack a value (a tenant) for `fair_by`.
    history.missing_tenants(instance.rules(), rule)?;
    Some("no_values")
}

impl State {
    /// `None` unless the rule has a queue.
    pub(crate) fn of(
        instance: &dyn Instance,
        exact: Option<&ExactReport>,
        limit: &Limit<'_>,
    ) -> Option<State> {
        let rule = RuleIdx::try_from(limit.index).ok()?;
        let queue = instance.rules().queue(rule)?;
        let fairness = instance.rules().fair_by(rule).map(|by| Fairness {
            by: by.clone(),
            obstacle: obstacle(instance, rule),
        });
        let name = limit.counter_name;
        let waiting = exact.map_or(0, |exact| exact.waiters.get(&format!("{name:016x}")));
        // The totals are kept in the same shared memory as the denied keys.
        let totals = limit
            .denied_keys()
            .map(|keys| QueueTotals::read(keys, name));
        Some(State {
            queue,
            fairness,
            waiting,
            totals: totals.unwrap_or_default(),
        })
    }

    /// The `queue` field of a rule's status.
    pub(crate) fn json(&self) -> Value {
        let mut state = json!({
            "size": self.queue.size,
            "timeout_ms": self.queue.timeout_ns / 1_000_000,
            "waiting": self.waiting,
            "waited_ms": self.totals.waited_us / 1_000,
        });
        if let Some(Fairness { by, obstacle }) = &self.fairness {
            state["fair"] = json!({"by": by, "active": obstacle.is_none(), "reason": obstacle});
        }
        for ((_, name), count) in QueueOutcome::ALL.into_iter().zip(self.totals.outcomes) {
            state[name] = count.into();
        }
        state
    }
}
