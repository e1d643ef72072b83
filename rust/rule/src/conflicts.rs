//! Checks that involve several rules. `spec` validates each rule on its own.

use std::collections::BTreeSet;

use crate::error::RuleError;
use crate::identity::CounterIdentity;
use crate::limits::MAX_RULES;
use crate::rule::Rule;

/// Reports too many rules, duplicate counter identities, duplicate names and unknown names in
/// `replaces`, in configuration order. A duplicate is reported once, at the later rule, with the
/// locations of both.
// spec: rule-12
pub(crate) fn check_conflicts(rules: &[Rule]) -> Vec<RuleError> {
    if rules.len() > MAX_RULES {
        return vec![RuleError::TooManyRules {
            count: rules.len(),
            most: MAX_RULES,
        }];
    }
    let mut errors: Vec<(usize, RuleError)> = Vec::new();
    let mut order: Vec<(CounterIdentity, usize)> = rules
        .iter()
        .enumerate()
        .map(|(i, rule)| (rule.identity(), i))
        .collect();
    // Compare the 64-bit wire form, so that a collision there (odds 2^-64) is rejected too.
    order.sort_by_key(|(identity, i)| (identity.short(), *i));
    for same in order.chunk_by(|a, b| a.0.short() == b.0.short()) {
        for (_, i) in &same[1..] {
            let (first, second) = (&rules[same[0].1], &rules[*i]);
            errors.push((
                *i,
                RuleError::SameCounters {
                    first: first.name.clone(),
                    first_place: first.place.clone(),
                    second: second.name.clone(),
                    second_place: second.place.clone(),
                },
            ));
        }
    }
    let duplicates: BTreeSet<usize> = errors.iter().map(|(i, _)| *i).collect();
    let mut names: Vec<usize> = (0..rules.len()).collect();
    let name_of = |i: usize| (&rules[i].domain, &rules[i].name);
    names.sort_by_key(|i| (name_of(*i), *i));
    for same in names.chunk_by(|a, b| name_of(*a) == name_of(*b)) {
        for i in &same[1..] {
            if duplicates.contains(i) {
                continue;
            }
            errors.push((
                *i,
                RuleError::SameName {
                    name: rules[*i].name.clone(),
                    first_place: rules[same[0]].place.clone(),
                    second_place: rules[*i].place.clone(),
                },
            ));
        }
    }
    errors.extend(crate::precedence::unknown_replaced(rules));
    errors.sort_by_key(|(i, _)| *i);
    errors.into_iter().map(|(_, error)| error).collect()
}
