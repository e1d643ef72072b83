//! Chooses the rules whose count updates gossip may postpone under heavy load.
//!
//! If a member holds an update back, more hits share that update, and the member sends fewer
//! packets. That is safe only for a rule that does nothing but count. spec: rep-27

use std::collections::BTreeSet;

use gabion_observe::billing::billed_rules;
use gabion_observe::history::rule_id;
use gabion_rule::own_limits::is_deferred;
use gabion_rule::{RuleIdx, RuleTable};

/// The digests of the deferrable rules. Gossip knows a rule by its digest.
///
/// Exact limits, pacing, reservations, limits per key, `notify` and usage exports all expect a hit
/// to have reached every member after a heartbeat, so rules with any of those are left out.
pub fn deferrable(rules: &RuleTable) -> BTreeSet<u64> {
    let billed = billed_rules(rules);
    let mut may_wait = BTreeSet::new();
    let mut may_not_wait = BTreeSet::new();
    for (index, rule) in (0..=RuleIdx::MAX).zip(rules.rules()) {
        // A rule has an `exact_name` if its requests ask a key's owner, a meter unless it only
        // counts hits, and `tiers` if its limit depends on the customer. `is_deferred` is unrelated
        // to deferred updates: it finds rules whose limit is worked out for each request. `notify`
        // reports thresholds, and `billed` has the rules of usage exports.
        let only_counts = !rule.pace.is_strict()
            && rules.exact_name(index).is_none()
            && rules.meter(index).is_none()
            && rule.tiers.is_none()
            && rule.calendar.is_none()
            && !is_deferred(rules, index)
            && rules.notify(index).is_none()
            && !billed.contains(&rule_id(rules, index));
        let digest = rules.digests()[usize::from(index)].0;
        if only_counts {
            may_wait.insert(digest);
        } else {
            may_not_wait.insert(digest);
        }
    }
    // A digest that several rules share is deferrable only if all of those rules are.
    &may_wait - &may_not_wait
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_that_just_count_are_deferrable() {
        for (key, options, count) in [
            ("ip", "rate: 500r/h", 1),
            ("ip", "rate: 500r/h, burst: 500", 1),
            ("ip", "rate: 99r/h", 0),
            ("user", "rate: 500r/d", 0),
            ("ip", "rate: 500r/h, pace: exact", 0),
            ("ip", "rate: 500r/h, pace: strict, members: 2", 0),
            ("ip", "rate: 500r/h, notify: [10%]", 0),
            ("ip", "rate: 500r/h, queue: {size: 5, timeout: 9s}", 0),
            (
                "ip",
                "rate: 500r/h, tiers: {by: plan, rates: {pro: 999r/h}}",
                0,
            ),
            ("ip", "concurrency: 99", 0),
        ] {
            let yaml = format!(
                "attributes: {{plan: {{lookup: {{from: user, values: {{ann: pro}}}}}}}}
limits: [{{name: a, domain: d, match: request, descriptors: [{{key: {key}}}], {options}}}]"
            );
            let policy = gabion_rule::policy::parse_limits("test", &yaml).unwrap();
            let rules = RuleTable::with_attributes(policy.rules, &policy.attributes).unwrap();
            assert_eq!(deferrable(&rules).len(), count, "{options}");
        }
    }
}
