//! The over-admission bound that follows from a configuration alone.

use gabion::node::bound_at_rest_hits;
use gabion::rule::{Pace, Rule};
use serde_json::{Value, json};

/// The bound for a rule that `members` share: with all of them connected, and in the worst case.
// spec: bnd-2, bnd-3, bnd-10
pub(crate) fn from_config(rule: &Rule, members: u64) -> Value {
    let limit = match rule.pace {
        Pace::Strict { .. } => 0,
        Pace::Fast | Pace::Paced => rule.algorithm.limit(),
    };
    let unit = u64::from(rule.unit());
    let at_rest = bound_at_rest_hits(limit, rule.error_budget_ppm, members);
    let at_worst = u64::from(limit).saturating_mul(members.saturating_sub(1));
    json!({
        "members": members,
        "at_rest_hits": at_rest.saturating_mul(unit),
        "at_worst_hits": at_worst.saturating_mul(unit),
    })
}
