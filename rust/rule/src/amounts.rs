//! Finds constant costs and estimates that a rule can never admit.
//!
//! A rule with `cost: 500` and a limit of 100 would deny every request. That is found when the
//! configuration loads, by comparing the amount with the largest limit of the rule and its tiers.
//!
//! The policy reader and the nginx and Envoy modules call `warning` for each constant amount.

use super::own_limits::{self};
use crate::rule::Rule;

/// The most hits that any request may have under a rule; `None` if that has no bound.
///
/// There is no bound if the rule counts no hits (because of its mode, or because it limits
/// concurrency), if each request brings its own limit (`limit_from`), or if a tier is unlimited.
fn largest_limit(rule: &Rule) -> Option<u64> {
    if !rule.mode.counts() || rule.limit_from().is_some() || rule.is_concurrency() {
        return None;
    }
    // `default_of` is the rule's own `rate`. `most_hits` is `None` for an unlimited tier.
    let mut largest = own_limits::default_of(rule).most_hits()?;
    for limit in own_limits::of_tiers(rule) {
        largest = largest.max(limit.most_hits()?);
    }
    Some(largest)
}

/// A warning if `amount`, the value of `setting`, exceeds every limit of the rule.
pub fn warning(rule: &Rule, setting: &str, amount: u64) -> Option<String> {
    let largest = largest_limit(rule)?;
    if amount <= largest {
        return None;
    }
    let limit = match rule.algorithm.burst() {
        Some(_) => "burst",
        None => "rate",
    };
    Some(format!(
        "rule {} denies every request: {setting} is {amount}, but it admits at most {largest}; \
         lower that, or raise the rule's {limit}",
        rule.name
    ))
}

#[cfg(test)]
mod tests {
    use crate::policy::parse_limits;

    #[test]
    fn only_an_amount_above_every_limit_is_reported() {
        let tiers = "tiers: {by: plan, rates: {free: 0r/m, pro: 900r/m}}";
        for (options, largest) in [
            ("rate: 100r/m".to_owned(), Some(100)),
            ("rate: 100r/m, burst: 30".to_owned(), Some(30)),
            (format!("rate: 100r/m, {tiers}"), Some(900)),
            (format!("rate: 100r/m, burst: 30, {tiers}"), Some(270)),
            (
                "rate: 1r/m, tiers: {by: plan, rates: {a: unlimited}}".to_owned(),
                None,
            ),
            ("rate: 100r/m, limit_from: plan".to_owned(), None),
        ] {
            let text = format!(
                "limits: [{{name: a, domain: d, match: request, descriptors: [{{key: k}}], \
                 {options}}}]"
            );
            let rule = &parse_limits("test", &text).unwrap().rules[0];
            let is_reported = |amount| super::warning(rule, "estimate", amount).is_some();
            assert!(!is_reported(largest.unwrap_or(u64::MAX)), "{options}");
            assert!(
                largest.is_none_or(|most| is_reported(most + 1)),
                "{options}"
            );
        }
    }
}
