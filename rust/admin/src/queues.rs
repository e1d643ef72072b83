//! What a member does and reports about the queues of its rules. See `docs/spec/queues.md`.

use std::collections::BTreeSet;

use gabion_pipeline::lifecycle::{QueueOutcome, QueueTotals};
use gabion_rule::queue::{self, Queue};
use gabion_rule::{RuleIdx, RuleTable};
use serde_json::{Value, json};

use crate::instance::{Instance, Limit};

/// The wire names of the rules whose requests can wait. Their keys have owners.
pub fn names(rules: &RuleTable) -> BTreeSet<u64> {
    queue::rules(rules).map(|(_, name)| name).collect()
}

/// The state of one rule's queue at this member.
pub(crate) struct State {
    queue: Queue,
    /// Set if it has `fair_by`.
    fairness: Option<Fairness>,
    pub(crate) waiting: u64,
    pub(crate) totals: QueueTotals,
}

/// Whom a queue serves in turn.
struct Fairness {
    by: String,
    /// Why it may not, by its name in the status.
    obstacle: Option<&'static str>,
}

fn obstacle(instance: &impl Instance, rule: RuleIdx) -> Option<&'static str> {
    if instance.exact()["has_unfair_peer"] == true {
        return Some("peer_of_earlier_release");
    }
    let history = instance.events()?.history();
    history.missing_tenants(instance.rules(), rule)?;
    Some("no_values")
}

impl State {
    /// `None` unless the rule has a queue.
    pub(crate) fn of<I: Instance>(instance: &I, limit: &Limit<'_, I::Mem>) -> Option<State> {
        let rule = RuleIdx::try_from(limit.index).ok()?;
        let extensions = instance.rules().extensions(rule);
        let queue = Queue::of(extensions)?;
        let fairness = queue::fair_by(extensions).map(|by| Fairness {
            by: by.clone(),
            obstacle: obstacle(instance, rule),
        });
        let name = limit.counter_name;
        let waiting = &instance.exact()["waiters"][format!("{name:016x}")];
        let totals = limit
            .denied_keys()
            .map(|keys| QueueTotals::read(keys, name));
        Some(State {
            queue,
            fairness,
            waiting: waiting.as_u64().unwrap_or(0),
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
