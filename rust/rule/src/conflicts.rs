//! Finds the errors that involve several rules, before a rule table is built from them. Each rule
//! has already been validated on its own.

use std::collections::BTreeMap;

use crate::error::RuleError;
use crate::limits::MAX_RULES;
use crate::rule::Rule;

/// Reports too many rules, duplicate counter identities, duplicate names and unknown names in
/// `replaces`, in configuration order.
///
/// Two rules with one identity would charge the same counters. The limiter is part of the identity,
/// so rules with different limiters never share counters, even if their settings are equal. A name
/// must be unique only within its domain. A duplicate is reported once, at the later rule, with the
/// locations of both.
// defines: rule-12
pub(crate) fn check_conflicts(rules: &[Rule]) -> Vec<RuleError> {
    if rules.len() > MAX_RULES {
        return vec![RuleError::TooManyRules {
            count: rules.len(),
            most: MAX_RULES,
        }];
    }
    let mut errors: Vec<(usize, RuleError)> = Vec::new();
    // Identities are compared in their 64-bit wire form, so that a collision there (odds 2^-64) is
    // rejected too.
    let mut first_by_identity = BTreeMap::new();
    let mut first_by_name = BTreeMap::new();
    for (index, rule) in rules.iter().enumerate() {
        let same_counters = *first_by_identity
            .entry(rule.identity().short())
            .or_insert(index);
        let same_name = *first_by_name
            .entry((&rule.domain, &rule.name))
            .or_insert(index);
        if same_counters != index {
            let first = &rules[same_counters];
            let error = RuleError::SameCounters {
                first: first.name.clone(),
                first_place: first.place.clone(),
                second: rule.name.clone(),
                second_place: rule.place.clone(),
            };
            errors.push((index, error));
        } else if same_name != index {
            let error = RuleError::SameName {
                name: rule.name.clone(),
                first_place: rules[same_name].place.clone(),
                second_place: rule.place.clone(),
            };
            errors.push((index, error));
        }
    }
    errors.extend(crate::precedence::unknown_replaced(rules));
    errors.sort_by_key(|(i, _)| *i);
    errors.into_iter().map(|(_, error)| error).collect()
}
