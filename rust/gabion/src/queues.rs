//! What a member does and reports about the queues of its rules. See `docs/spec/queues.md`.

use std::collections::{BTreeMap, BTreeSet};

use gabion_pipeline::internal::lifecycle::{QueueOutcome, QueueTotals};
use gabion_rule::internal::queue::{self, Queue};
use gabion_rule::{RuleIdx, RuleTable};
use serde_json::{json, Value};

use crate::instance::{Instance, Limit};

/// The wire names of the rules whose requests can wait. Their keys have owners.
pub fn names(rules: &RuleTable) -> BTreeSet<u64> {
    queue::rules(rules).map(|(_, name)| name).collect()
}

/// The [`names`] in `before` whose rules a reload has changed or removed. spec: que-8
pub(crate) fn changed(before: &RuleTable, after: &RuleTable) -> BTreeSet<u64> {
    let after = digests(after);
    let before = digests(before).into_iter();
    let changed = before.filter(|(name, digest)| after.get(name) != Some(digest));
    changed.map(|(name, _)| name).collect()
}

/// The digest of each rule with a queue, by its wire name.
fn digests(table: &RuleTable) -> BTreeMap<u64, u64> {
    queue::rules(table)
        .map(|(rule, name)| (name, table.digests()[usize::from(rule)].0))
        .collect()
}

/// The state of one rule's queue at this member.
pub(crate) struct State {
    queue: Queue,
    pub(crate) waiting: u64,
    pub(crate) totals: QueueTotals,
}

impl State {
    /// `None` unless the rule has a queue.
    pub(crate) fn of<I: Instance>(instance: &I, limit: &Limit<'_, I::Mem>) -> Option<State> {
        let rule = RuleIdx::try_from(limit.index).ok()?;
        let queue = Queue::of(instance.rules().extensions(rule))?;
        let name = limit.counter_name;
        let waiting = &instance.exact()["waiters"][format!("{name:016x}")];
        let totals = limit
            .denied_keys()
            .map(|keys| QueueTotals::read(keys, name));
        Some(State {
            queue,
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
        for ((_, name), count) in QueueOutcome::ALL.into_iter().zip(self.totals.outcomes) {
            state[name] = count.into();
        }
        state
    }
}
