//! The over-admission bound that follows from a configuration alone.

use gabion::node::bound_at_rest_hits;
use gabion::rule::{Pace, Rule};
use serde_json::{json, Value};

/// The bound for a rule that `members` share: with all of them connected, and in the worst case.
// spec: bnd-2, bnd-3, bnd-10
pub(crate) fn from_config(rule: &Rule, members: u64) -> Value {
    let limit = match rule.pace {
        Pace::Strict { .. } => 0,
        Pace::Fast | Pace::Paced => rule.algorithm.limit(),
    };
    let hits = |units: u64| units.saturating_mul(rule.unit().into());
    json!({
        "members": members,
        "at_rest_hits": hits(bound_at_rest_hits(limit, rule.error_budget_ppm, members)),
        "at_worst_hits": hits(u64::from(limit).saturating_mul(members.saturating_sub(1))),
    })
}
