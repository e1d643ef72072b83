//! Warns where gabiond does less than a policy says. These are not errors, since the nginx and
//! Envoy modules may share the policy and can honour it.
//!
//! `warnings` runs on the compiled rules whenever a configuration is loaded, and its results join
//! the configuration's notices.

use std::collections::BTreeMap;

use gabion_rule::in_flight::Transfer;
use gabion_rule::price::{Kind, Price};
use gabion_rule::{Rule, RuleTable};

use super::{WARNING, located_name};

pub(super) fn warnings(table: &RuleTable) -> Vec<String> {
    unreported_costs(table)
}

fn warning(rule: &Rule, text: &str) -> String {
    format!("{WARNING}{}: {text}", located_name(rule))
}

/// Warns of a domain whose reserving rules have too many different prices.
///
/// A rule with `reserve` holds an estimate while a request runs, and is charged the real cost
/// afterwards. Its *price* is the formula for that cost. The message between members that reports
/// the cost has one common cost, and at most `Transfer::PARTS_MAX` exceptions. The largest group of
/// rules with one price can use the common cost, so only the other rules count against that bound.
fn unreported_costs(table: &RuleTable) -> Vec<String> {
    let mut domains = BTreeMap::<&str, BTreeMap<Option<String>, Vec<&Rule>>>::new();
    for rule in table.rules() {
        if rule.reserve {
            let price = Price::of(rule, Kind::Cost).map(Price::to_string);
            let by_price = domains.entry(&rule.domain).or_default();
            by_price.entry(price).or_default().push(rule);
        }
    }
    let mut warnings = Vec::new();
    for (domain, by_price) in domains {
        let mut groups = Vec::from_iter(by_price.into_values());
        // Removes the largest group. The warning names the first rule that finds no room.
        groups.sort_by_key(Vec::len);
        groups.pop();
        if let Some(rule) = groups.concat().get(Transfer::PARTS_MAX) {
            let text = format!(
                "more than {} rules of the domain {domain} differ from its most frequent cost, so \
                 gabiond can charge some only their estimate; split the domain",
                Transfer::PARTS_MAX
            );
            warnings.push(warning(rule, &text));
        }
    }
    warnings
}
