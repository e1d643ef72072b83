//! Estimates from a configuration alone how many hits a cluster may admit beyond a rule's limit.
//!
//! `gabiond explain` prints this estimate when it reads a file, since no running member can report
//! the live bound.

use gabion_node::bound_at_rest_hits;
use gabion_rule::{Pace, Rule};
use serde_json::{Value, json};

/// The bound for a rule that `members` share, in hits.
///
/// While all members are connected and idle (*at rest*), each peer holds back only its share of the
/// rule's error budget, or one hit if that is more. At worst no peer is reachable, and each admits
/// the whole limit: three members with a limit of 100 can then exceed it by 200.
///
/// The *error budget* is the fraction of the limit that members may delay in order to batch their
/// updates. With 10 members, a limit of 100,000 and a budget of 1%, each of the 9 peers holds back
/// 100 hits, so the bound at rest is 900.
// spec: bnd-2, bnd-3, bnd-10
pub(crate) fn from_config(rule: &Rule, members: u64) -> Value {
    let limit = match rule.pace {
        // Strict pacing divides the limit among the members, so it never over-admits.
        Pace::Strict { .. } => 0,
        Pace::Fast | Pace::Exact => rule.algorithm.limit(),
    };
    // A counter counts in units of this many hits.
    let unit = u64::from(rule.unit());
    let at_rest = bound_at_rest_hits(limit, rule.error_budget_ppm(), members);
    let at_worst = u64::from(limit).saturating_mul(members.saturating_sub(1));
    json!({
        "members": members,
        "at_rest_hits": at_rest.saturating_mul(unit),
        "at_worst_hits": at_worst.saturating_mul(unit),
    })
}
