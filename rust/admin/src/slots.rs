//! Reads the slots that requests in flight hold, for metrics and status.
//!
//! gabiond does not see requests end, so it gives its caller a lease: an id for the request's
//! slots, which the caller releases or which expires.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use gabion_rule::{Holds, Key, RuleIdx, RuleTable};
use gabion_table::in_flight::{SlotTable, Slots as _};
use serde_json::{Value, json};

/// How leases have ended, in the order of [`Usage::leases`].
pub const LEASE_RESULTS: [&str; 3] = ["released", "expired", "unknown"];

/// The slots of one member, for metrics and status.
#[derive(Debug)]
pub struct Usage {
    pub(crate) table: Arc<SlotTable>,
    /// The slots in use for each rule. They are summed once, when a page first needs them.
    totals: OnceLock<BTreeMap<u64, u64>>,
    /// How many leases have ended in each way; `None` unless the adapter gives out leases.
    pub leases: Option<[u64; LEASE_RESULTS.len()]>,
}

impl Usage {
    /// Reads a table.
    pub fn of(table: &Arc<SlotTable>) -> Self {
        Self {
            table: Arc::clone(table),
            totals: OnceLock::new(),
            leases: None,
        }
    }

    /// The slots of a rule, or the hits that it has reserved; `None` if it holds neither.
    pub(crate) fn of_rule(&self, rules: &RuleTable, rule: RuleIdx) -> Option<u64> {
        let meter = rules.meter(rule).filter(|m| m.holds != Holds::Nothing)?;
        let totals = self.totals.get_or_init(|| self.table.totals());
        Some(totals.get(&meter.name).unwrap_or(&0) * u64::from(meter.unit))
    }

    /// The weight of a key's slots in the cluster, or here if its rule is local.
    pub(crate) fn of_key(&self, key: Key) -> u64 {
        let shared = self.table.read(key.slot_id());
        // A rule that is not replicated uses the complement of the id, so that it sees no peer's
        // slots.
        let local = self.table.read(!key.slot_id());
        shared.own + shared.remote + local.own
    }

    pub(crate) fn json(&self) -> Value {
        let leases = self
            .leases
            .map(|all| Value::from_iter(LEASE_RESULTS.into_iter().zip(all)));
        json!({"capacity_keys": self.table.capacity(), "leases": leases})
    }
}
