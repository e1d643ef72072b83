//! The over-admission bound that follows from a configuration alone.

use gabion::node::bound_at_rest_hits;
use gabion::rule::{Pace, Rule};
use serde_json::{json, Value};

/// What the law says of a rule that `members` share: while all reach each other, and at worst.
// spec: bnd-2, bnd-3, bnd-10
pub(crate) fn by_law(rule: &Rule, members: u64) -> Value {
    let limit = match rule.pace {
        Pace::Strict { .. } => 0,
        Pace::Fast | Pace::Paced => rule.algorithm.limit(),
    };
    json!({
        "members": members,
        "at_rest_hits": bound_at_rest_hits(limit, rule.error_budget_ppm, members),
        "at_worst_hits": u64::from(limit).saturating_mul(members.saturating_sub(1)),
    })
}
