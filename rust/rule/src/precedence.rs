//! Decides which rule wins when several match a request: through `replaces`, `unlimited`, or the
//! order of `match: path` rules. Lookups do not allocate.
//!
//! A rule's `replaces` lists up to 256 limiters of its domain. If the rule matches any descriptor,
//! the rules with those limiters are removed from the whole request, even if the rule is itself
//! replaced. Unlimited rules are never removed, and a dry run removes only dry runs. An unknown
//! limiter is rejected, and so is the rule's own.
//!
//! One rule *covers* another if it matches every descriptor that the other does: `user=*` covers
//! `user=admin`. An unlimited rule exempts the descriptors that it matches from the rules that
//! cover that unlimited rule. A `match: path` rule hides later path rules that it covers.
// defines: rule-21

use std::collections::BTreeMap;

use crate::error::RuleError;
use crate::index::Index;
use crate::limits::{
    MAX_NEVER_MATCH_COMPARISONS, MAX_SIGNATURES_PER_GROUP, MAX_SUGGESTED_LIMITERS,
};
use crate::matches::RuleIdx;
use crate::rule::{Matching, Mode, Rule, ValuePattern};
use crate::scalar::nearest;

/// The limiter number of a rule that cannot be replaced. It is in no list of replaced limiters.
const IRREPLACEABLE: u32 = u32::MAX;

/// Which limiters each rule replaces, with limiters numbered for fast lookup.
#[derive(Debug, Default)]
pub(crate) struct Replacing {
    /// The number of each rule's limiter, by rule index. Empty if no rule replaces anything.
    limiters: Vec<u32>,
    /// The numbers of the limiters that each rule replaces, sorted for a binary search.
    replaced: Vec<Box<[u32]>>,
    /// See [`overridden`].
    overridden: BTreeMap<RuleIdx, Vec<RuleIdx>>,
}

/// For each unlimited rule, the sorted rules that cover it, where one of the two has no `match` and
/// is applied to requests. The index of descriptors, which exempts from such rules otherwise, does
/// not have both then.
fn overridden(rules: &[Rule]) -> BTreeMap<RuleIdx, Vec<RuleIdx>> {
    let all = rules.iter().zip(0..=RuleIdx::MAX);
    let for_descriptors = all.filter(|(rule, _)| rule.written_matching() != Matching::Request);
    let mut overridden = BTreeMap::<RuleIdx, Vec<RuleIdx>>::new();
    if !for_descriptors
        .clone()
        .any(|(rule, _)| rule.matching == Matching::Request)
    {
        return overridden;
    }
    let (unlimited, limited): (Vec<_>, Vec<_>) =
        for_descriptors.partition(|(rule, _)| rule.mode == Mode::Unlimited);
    for (narrow, narrow_index) in unlimited {
        for &(wide, wide_index) in &limited {
            if [narrow.matching, wide.matching].contains(&Matching::Request)
                && wide.domain == narrow.domain
                && wide.descriptors.len() == narrow.descriptors.len()
                && covers(wide, narrow)
            {
                overridden.entry(narrow_index).or_default().push(wide_index);
            }
        }
    }
    overridden
}

/// Assigns a number to each (domain, limiter) pair.
fn numbers(rules: &[Rule]) -> BTreeMap<(&str, &str), u32> {
    let mut numbers = BTreeMap::new();
    for rule in rules {
        let next = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
        let name = (rule.domain.as_str(), rule.limiter.as_str());
        numbers.entry(name).or_insert(next);
    }
    numbers
}

impl Replacing {
    /// Ignores unknown names, which [`unknown_replaced`] reports.
    pub(crate) fn of(rules: &[Rule]) -> Self {
        let mut replacing = Replacing {
            overridden: overridden(rules),
            ..Replacing::default()
        };
        if rules.iter().all(|rule| rule.replaces.is_empty()) {
            return replacing;
        }
        let numbers = numbers(rules);
        for rule in rules {
            let domain = rule.domain.as_str();
            // An unlimited rule cannot be replaced. The exception is an envoyproxy/ratelimit limit
            // of zero in shadow or quota mode. That is converted to an unlimited rule only because
            // it must not deny, and is still a limit in that service.
            let is_zero = rule.reference.is_some_and(|entry| entry.zero);
            let limiter = match numbers.get(&(domain, rule.limiter.as_str())) {
                Some(&number) if rule.mode != Mode::Unlimited || is_zero => number,
                _ => IRREPLACEABLE,
            };
            replacing.limiters.push(limiter);

            let mut replaced: Vec<u32> = rule
                .replaces
                .iter()
                .filter_map(|name| numbers.get(&(domain, name.as_str())).copied())
                .collect();
            replaced.sort_unstable();
            replaced.dedup();
            replacing.replaced.push(replaced.into());
        }
        replacing
    }

    /// Whether `rule` replaces or overrides any other.
    pub(crate) fn replaces_any(&self, rule: RuleIdx) -> bool {
        let replaced = self.replaced.get(usize::from(rule));
        replaced.is_some_and(|limiters| !limiters.is_empty()) || self.overridden.contains_key(&rule)
    }

    /// Whether `rule` replaces the limiter of `other`, or overrides `other`.
    pub(crate) fn replaces(&self, rule: RuleIdx, other: RuleIdx) -> bool {
        let overridden = self.overridden.get(&rule);
        if overridden.is_some_and(|rules| rules.binary_search(&other).is_ok()) {
            return true;
        }
        let replaced = self.replaced.get(usize::from(rule));
        let limiter = self.limiters.get(usize::from(other));
        match (replaced, limiter) {
            (Some(replaced), Some(limiter)) => replaced.binary_search(limiter).is_ok(),
            _ => false,
        }
    }
}

/// An error, with the rule's index, for each name in `replaces` that is not a limiter of the
/// domain.
pub(crate) fn unknown_replaced(rules: &[Rule]) -> Vec<(usize, RuleError)> {
    if rules.iter().all(|rule| rule.replaces.is_empty()) {
        return Vec::new();
    }
    let numbers = numbers(rules);
    let mut errors = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        let domain = rule.domain.as_str();
        for name in &rule.replaces {
            if numbers.contains_key(&(domain, name.as_str())) {
                continue;
            }
            // Each suggestion scans all limiters, so only the first few errors get one.
            let near = if errors.len() < MAX_SUGGESTED_LIMITERS {
                let known = numbers.keys().filter(|(of, _)| *of == domain);
                nearest(name, known.map(|(_, limiter)| *limiter))
            } else {
                None
            };
            errors.push((
                index,
                RuleError::UnknownReplaced {
                    rule: rule.name.clone(),
                    place: rule.place.clone(),
                    name: name.clone(),
                    suggestion: near.map(str::to_owned),
                },
            ));
        }
    }
    errors
}

/// Whether `wide` matches every descriptor that `narrow` does. Both must have the same keys.
// spec: rule-20
pub(crate) fn covers(wide: &Rule, narrow: &Rule) -> bool {
    let patterns = &narrow.descriptors;
    patterns.iter().enumerate().all(|(at, pattern)| {
        // With duplicate keys, the nth occurrence in one rule pairs with the nth in the other.
        let nth = patterns[..at]
            .iter()
            .filter(|d| d.key == pattern.key)
            .count();
        let wide = wide
            .descriptors
            .iter()
            .filter(|d| d.key == pattern.key)
            .nth(nth);
        wide.is_some_and(|wide| covers_value(&wide.value, &pattern.value))
    })
}

/// Whether `wide` matches every value that `narrow` does: `ad*` covers `adm*` and `admin`.
fn covers_value(wide: &ValuePattern, narrow: &ValuePattern) -> bool {
    match (wide, narrow) {
        (ValuePattern::Any, _) => true,
        (ValuePattern::Prefix(wide), ValuePattern::Prefix(narrow)) => narrow.starts_with(wide),
        (ValuePattern::Prefix(wide), ValuePattern::Exact(value)) => value.starts_with(wide),
        (ValuePattern::Prefix(wide), ValuePattern::Any) => wide.is_empty(),
        (ValuePattern::Exact(wide), ValuePattern::Exact(narrow)) => wide == narrow,
        (ValuePattern::Exact(_), _) => false,
    }
}

/// Finds `match: path` rules that can never match, and returns (later, earlier) pairs for a notice
/// that names both.
///
/// Only the first matching path rule applies. A rule is therefore unreachable if an earlier rule of
/// its domain has the same keys in the same order, with patterns at least as broad. The search uses
/// the index, so it costs one match for each rule.
// defines: rule-23
pub(crate) fn never_match(rules: &[Rule]) -> Vec<(usize, usize)> {
    let paths = Index::new(rules, is_enabled_path);
    let mut lookups_left = MAX_NEVER_MATCH_COMPARISONS;
    let mut hidden = Vec::new();
    for (at, rule) in rules.iter().enumerate() {
        if !is_enabled_path(rule) {
            continue;
        }
        // The rules that cover this one, itself included. There is one sorted list for each
        // signature.
        let lists = paths.covering(rule);
        // These keys have too many combinations of patterns. Building the table will reject them,
        // so bound the time spent on them here.
        if lists.len() > MAX_SIGNATURES_PER_GROUP {
            if lookups_left < lists.len() {
                continue;
            }
            lookups_left -= lists.len();
        }
        // A list starts with its earliest rule, so this is the first covering rule of all.
        let Some(&first) = lists.filter_map(<[_]>::first).min() else {
            continue;
        };
        if usize::from(first) < at {
            hidden.push((at, usize::from(first)));
        }
    }
    hidden
}

fn is_enabled_path(rule: &Rule) -> bool {
    rule.matching == Matching::Path && rule.mode != Mode::Disabled
}

#[cfg(test)]
mod tests;
