//! Rejects the options of a rule that cannot be combined with each other.

use crate::error::RuleError;
use crate::rule::{Matching, Rule};
use crate::{notify, price, queue};

/// Returns the first conflict between the options of `rule`.
pub(super) fn check(rule: &Rule) -> Result<(), RuleError> {
    if rule.overdraft.is_stated() && rule.pace.is_strict() {
        return Err(RuleError::Conflict {
            first: "pace",
            second: "overdraft",
            why: "a member cannot both stay within its share and overdraw it; use pace=fast or \
                  exact",
        });
    }
    // `reference` and `metadata` describe a node of an envoyproxy/ratelimit tree, and such a node
    // always has `match: path`.
    let is_tree = rule.reference.is_some() && rule.matching == Matching::Path;
    if !is_tree && (rule.reference.is_some() || rule.metadata.is_some()) {
        return Err(RuleError::Missing {
            setting: "reference",
            hint: "both match: path and reference: tree",
        });
    }
    if rule.ban_after.is_some() && rule.ban_seconds.is_none() {
        return Err(RuleError::Missing {
            setting: "ban",
            hint: "the length of the ban that ban_after starts, such as 10m",
        });
    }
    if rule.delay.is_some() {
        check_delay(rule)?;
    }
    price::check(rule)?;
    queue::check(rule)?;
    notify::check(rule)?;
    check_holds(rule)
}

/// Checks the options that go with `concurrency` and `reserve`.
///
/// Under either, a request *holds* something until it ends: one slot of the concurrency limit,
/// or its estimated cost. Options that divide the limit among members, or that change when a
/// request is charged, conflict with that.
fn check_holds(rule: &Rule) -> Result<(), RuleError> {
    let is_slot = rule.is_concurrency();
    if !is_slot && !rule.reserve {
        if rule.expiry_ns.is_none() {
            return Ok(());
        }
        return Err(RuleError::Conflict {
            first: "rate",
            second: "expiry",
            why: "only a rule with concurrency or reserve: true holds anything; remove it",
        });
    }
    let first = if is_slot { "concurrency" } else { "reserve" };
    let late = "it sets when a request is charged, and this rule does that itself; remove it";
    // `charge` defers a charge until the response. A reservation may have it, but not behind a
    // flag. `cardinality` caps the number of counters that a rule keeps.
    let (second, why) = if rule.pace.is_strict() {
        ("pace", "slots have no shares; use fast or exact")
    } else if is_slot && rule.charge.is_some() {
        ("charge", late)
    } else if rule.charge_switch().is_some() {
        (
            "charge",
            "a reservation is always charged late; remove the flag",
        )
    } else if rule.overdraft.is_stated() {
        ("overdraft", late)
    } else if is_slot && rule.reserve {
        ("reserve", "a reservation needs a rate; remove one")
    } else if is_slot && rule.cardinality.is_some() {
        ("cardinality", "a key takes memory only while it is in use")
    } else {
        return Ok(());
    };
    Err(RuleError::Conflict { first, second, why })
}

fn check_delay(rule: &Rule) -> Result<(), RuleError> {
    if rule.algorithm.burst().is_none() {
        return Err(RuleError::Conflict {
            first: "window",
            second: "delay",
            why: "only a token bucket delays requests; add burst=",
        });
    }
    if rule.tiers.is_some() {
        return Err(RuleError::Conflict {
            first: "tiers",
            second: "delay",
            why: "a delay needs one rate for all keys; write a rule for each tier with only_if",
        });
    }
    Ok(())
}
