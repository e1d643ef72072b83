//! Explains why a rule does not apply to a request, and finds rules that can never apply.
//!
//! It reuses the table's own matching. This code allocates and scans every rule, so it is meant for
//! diagnostics and not for the request path.

use std::fmt;

use crate::attributes::{AttributeRef, Found};
use crate::bindings::STATUS;
use crate::canonical::Sorted;
use crate::condition::{Alternative, Clause, ClauseRefs, Forms};
use crate::index::Index;
use crate::precedence::covers;
use crate::request::{Dropped, Values};
use crate::rule::{DescriptorPattern, Matching, Mode, Rule};
use crate::table::{RuleIdx, RuleTable};

/// Why a rule does not apply to a descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Miss {
    /// The rule belongs to another domain.
    Domain,
    /// The keys differ.
    Keys {
        /// Keys of the rule that the descriptor lacks.
        missing: Vec<String>,
        /// Keys of the descriptor that the rule does not name.
        extra: Vec<String>,
    },
    /// The rule has `match: path`, and the descriptor has its keys in a different order.
    Order,
    /// A value does not match its pattern.
    Value {
        /// The entry's key.
        key: String,
        /// The rule's pattern, as written.
        wants: String,
        /// The descriptor's value.
        has: String,
    },
    /// The rule is disabled.
    Disabled,
    /// Another rule takes precedence.
    Behind {
        /// The other rule's name.
        rule: String,
        /// Why it takes precedence.
        how: Behind,
    },
    /// The patterns match and no other reason was found. Matching has no cap, so this arises for
    /// `match: request` rules, which [`RuleTable::explain`] does not evaluate.
    BeyondTheCap,
    /// The descriptor has too many entries to match any rule.
    TooManyEntries,
}

/// Why one matching rule takes precedence over another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// It is unlimited and at least as specific, so it exempts the descriptor.
    Shielded,
    /// Both have `match: path`, and it comes first.
    Earlier,
    /// It replaces the other's limiter.
    Replaced,
}

fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl fmt::Display for Miss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Miss::Domain => f.write_str("it belongs to another domain"),
            Miss::Keys { missing, extra } => {
                let list = |keys: &[String]| keys.join(", ");
                match (missing.is_empty(), extra.is_empty()) {
                    (false, true) => write!(f, "the descriptor lacks {}", list(missing)),
                    (true, _) => write!(f, "the rule does not name {}", list(extra)),
                    (false, false) => write!(
                        f,
                        "the descriptor lacks {}, and the rule does not name {}",
                        list(missing),
                        list(extra)
                    ),
                }
            }
            Miss::Order => {
                f.write_str("the keys are in another order, which matters with match: path")
            }
            Miss::Value { key, wants, has } => {
                write!(f, "{key}: the rule requires \"{wants}\", not \"{has}\"")
            }
            Miss::Disabled => f.write_str("it is disabled (mode: disabled)"),
            Miss::Behind { rule, how } => match how {
                Behind::Shielded => write!(f, "the unlimited rule {rule} exempts the request"),
                Behind::Earlier => write!(f, "{rule} matches first (match: path)"),
                Behind::Replaced => write!(f, "{rule} replaces it"),
            },
            Miss::BeyondTheCap => f.write_str("more rules match than can be evaluated"),
            Miss::TooManyEntries => {
                f.write_str("the descriptor has too many entries to match any rule")
            }
        }
    }
}

impl RuleTable {
    /// Returns, for each rule in configuration order, why it does not apply to the descriptor, or
    /// `None` if it does. Covers descriptor matching only: it ignores flags, conditions, `replaces`
    /// and `last`, and its result for a `match: request` rule is not meaningful.
    /// [`RuleTable::why_dropped`] describes those cases.
    pub fn explain(&self, domain: &[u8], entries: &[(&[u8], &[u8])]) -> Vec<Option<Miss>> {
        let mut matches = Vec::new();
        let report = self.for_each_match(domain, entries, |rule| matches.push(rule));
        let miss = |(rule, index): (&Rule, RuleIdx)| {
            if matches.binary_search(&index).is_ok() {
                return None;
            }
            if rule.domain.as_bytes() != domain {
                return Some(Miss::Domain);
            }
            if report.too_many_entries {
                return Some(Miss::TooManyEntries);
            }
            let miss = first_mismatch(rule, entries)
                .or((rule.mode == Mode::Disabled).then_some(Miss::Disabled));
            Some(miss.unwrap_or_else(|| self.displaced_by(rule, index, domain, entries)))
        };
        self.rules().iter().zip(0..).map(miss).collect()
    }

    /// Finds what takes precedence over a rule whose patterns match the descriptor.
    fn displaced_by(
        &self,
        rule: &Rule,
        index: RuleIdx,
        domain: &[u8],
        entries: &[(&[u8], &[u8])],
    ) -> Miss {
        let fits = |other: &&(&Rule, RuleIdx)| {
            let (other, at) = *other;
            *at != index
                && other.domain.as_bytes() == domain
                && other.mode != Mode::Disabled
                && first_mismatch(other, entries).is_none()
        };
        let others: Vec<(&Rule, RuleIdx)> = self.rules().iter().zip(0..).collect();
        let name = |found: &(&Rule, RuleIdx)| found.0.name.clone();
        let fitting = || others.iter().filter(fits);
        let earlier = fitting().find(|(other, at)| {
            rule.matching == Matching::Path && other.matching == Matching::Path && *at < index
        });
        if let Some(found) = earlier {
            let (rule, how) = (name(found), Behind::Earlier);
            return Miss::Behind { rule, how };
        }
        let shield =
            fitting().find(|(other, _)| other.mode == Mode::Unlimited && covers(rule, other));
        match shield {
            Some(found) if rule.mode != Mode::Unlimited => Miss::Behind {
                rule: name(found),
                how: Behind::Shielded,
            },
            _ if self.extensions(index).reference.is_some() => Miss::Behind {
                rule: "another branch".to_owned(),
                how: Behind::Earlier,
            },
            _ => Miss::BeyondTheCap,
        }
    }

    /// Enabled rules that can never apply, each with the rule that always takes precedence. The
    /// list may be incomplete; for example, it ignores `last` and `match: request` rules.
    pub fn never_apply(&self) -> Vec<(RuleIdx, Miss)> {
        let rules = self.rules();
        // Only rules without a flag, condition or tier are considered as hiding others.
        let paths = Index::new(rules, |rule| {
            rule.matching == Matching::Path && rule.is_plain()
        });
        let overriding = Index::new(rules, |rule| {
            let overrides = rule.mode == Mode::Unlimited || !rule.replaces.is_empty();
            rule.matching == Matching::All && rule.is_plain() && overrides
        });
        let hidden = |(rule, index): (&Rule, RuleIdx)| {
            let (by, how) = match rule.matching {
                _ if rule.mode == Mode::Disabled => None,
                Matching::Request => None,
                Matching::Path => {
                    let first = *paths.covering(rule).filter_map(<[_]>::first).min()?;
                    (first < index).then_some((first, Behind::Earlier))
                }
                Matching::All => overriding
                    .covering(rule)
                    .flatten()
                    .filter_map(|by| Some((*by, self.overrides(*by, index)?)))
                    .min_by_key(|(by, _)| *by),
            }?;
            let rule = self.rule(by)?.name.clone();
            Some((index, Miss::Behind { rule, how }))
        };
        rules
            .iter()
            .zip(0..=RuleIdx::MAX)
            .filter_map(hidden)
            .collect()
    }

    /// Why rule `by` takes precedence over rule `index`, if it does. The caller ensures that `by`
    /// matches everything that `index` does.
    fn overrides(&self, by: RuleIdx, index: RuleIdx) -> Option<Behind> {
        let (wide, rule) = (self.rule(by)?, self.rule(index)?);
        if wide.mode == Mode::Unlimited && rule.mode != Mode::Unlimited && covers(rule, wide) {
            return Some(Behind::Shielded);
        }
        self.replaces(by, index).then_some(Behind::Replaced)
    }
}

fn keys_of(rule: &Rule) -> impl Iterator<Item = &[u8]> {
    rule.descriptors.iter().map(|d| d.key.as_slice())
}

impl RuleTable {
    /// Describes why a rule does not apply to a request with these attributes.
    pub fn why_dropped(&self, index: RuleIdx, why: Dropped, values: &impl Values) -> String {
        let Some(rule) = self.rule(index) else {
            return "there is no such rule".to_owned();
        };
        let name = |of: RuleIdx| self.rule(of).map_or("?", |rule| rule.name.as_str());
        let bindings = self.compiled(index).and_then(|rule| rule.bindings.as_ref());
        match why {
            Dropped::Flag => rule.switch.as_ref().map_or_else(String::new, |switch| {
                let is = if switch.on { "off" } else { "on" };
                let (word, flag) = (switch.word(), &switch.flag.name);
                format!("{word}: the flag {flag} is {is} for this request")
            }),
            Dropped::OnlyIf => {
                let misses =
                    bindings.map(|refs| failed_clauses(&rule.only_if, &refs.only_if, values));
                format!("only_if does not hold: {}", misses.unwrap_or_default())
            }
            Dropped::ExceptIf => {
                let first_holding = bindings
                    .and_then(|refs| first_holding(&rule.except_if, &refs.except_if, values));
                format!("except_if holds: {}", first_holding.unwrap_or_default())
            }
            Dropped::Absent | Dropped::Value => {
                let parts = rule.descriptors.iter();
                let absent = |key: &[u8], at| matches!(values.value(key, at), Found::Absent);
                let mut pairs = parts.zip(bindings.iter().flat_map(|refs| refs.keys.iter()));
                let lacking = pairs.find(|(part, at)| match values.value(&part.key, **at) {
                    Found::Value(value) => part.fallback.is_none() && !part.value.matches(value),
                    _ => part.fallback.is_none(),
                });
                match lacking {
                    Some((part, at)) if absent(&part.key, *at) => {
                        format!("the request has no {}", shown(&part.key))
                    }
                    Some((part, at)) => format!(
                        "{}: the rule requires \"{}\", not \"{}\"",
                        shown(&part.key),
                        shown(&part.value.text()),
                        shown(values.value(&part.key, *at).value().unwrap_or_default())
                    ),
                    None => "a value does not match".to_owned(),
                }
            }
            Dropped::Unreadable if crate::internal::lists::is_awaited_by(self, index) => {
                "a lookup that it needs has never been loaded".to_owned()
            }
            Dropped::Unreadable => "an attribute that it needs could not be read".to_owned(),
            Dropped::Phase => {
                "the response is known, and the rule was charged before it".to_owned()
            }
            Dropped::Status => {
                let status = bindings.map(|refs| values.value(STATUS.as_bytes(), refs.status));
                let status = status.and_then(Found::value).unwrap_or_default();
                format!("it is not charged for the status {}", shown(status))
            }
            Dropped::Replaced(by) => format!("{} replaces it", name(by)),
            Dropped::AfterLast(by) => format!("{} is the last rule (last: true)", name(by)),
            Dropped::TooMany => "more rules apply than can be evaluated".to_owned(),
        }
    }
}

/// Describes the first failing clause of each alternative, with the attribute's value.
fn failed_clauses(alternatives: &[Alternative], refs: &ClauseRefs, values: &impl Values) -> String {
    let all = alternatives
        .iter()
        .zip(refs)
        .filter_map(|(alternative, refs)| {
            let mut clauses = alternative.clauses.iter().zip(refs);
            let (clause, at) = clauses
                .find(|(clause, at)| clause.holds(**at, values, Forms::Any) != Some(true))?;
            Some(format!("{clause} ({})", value_text(clause, *at, values)))
        });
    all.collect::<Vec<_>>().join("; ")
}

/// The first alternative that holds.
fn first_holding(
    alternatives: &[Alternative],
    refs: &ClauseRefs,
    values: &impl Values,
) -> Option<String> {
    let mut all = alternatives.iter().zip(refs);
    let (alternative, _) = all.find(|(alternative, refs)| {
        let mut clauses = alternative.clauses.iter().zip(refs.iter());
        clauses.all(|(clause, at)| clause.holds(*at, values, Forms::Given) == Some(true))
    })?;
    Some(alternative.to_string())
}

fn value_text(clause: &Clause, at: AttributeRef, values: &impl Values) -> String {
    let key = shown(&clause.key);
    match values.value(&clause.key, at) {
        Found::Value(value) => format!("{key} is \"{}\"", shown(value)),
        Found::Absent => format!("{key} is absent"),
        Found::Failed => format!("{key} could not be read"),
    }
}

/// The first difference between a rule's patterns and a descriptor.
fn first_mismatch(rule: &Rule, entries: &[(&[u8], &[u8])]) -> Option<Miss> {
    let sorted = Sorted::new(entries)?;
    let mut patterns: Vec<&DescriptorPattern> = rule.descriptors.iter().collect();
    patterns.sort_by(|a, b| a.key.cmp(&b.key));
    let (mut missing, mut extra) = (Vec::new(), Vec::new());
    let has: Vec<&[u8]> = sorted.keys().collect();
    let wants: Vec<&[u8]> = patterns.iter().map(|d| d.key.as_slice()).collect();
    let times = |keys: &[&[u8]], key: &[u8]| keys.iter().filter(|k| **k == key).count();
    for (at, key) in wants.iter().enumerate() {
        if times(&wants[..=at], key) > times(&has, key) {
            missing.push(shown(key));
        }
    }
    for (at, key) in has.iter().enumerate() {
        if times(&has[..=at], key) > times(&wants, key) {
            extra.push(shown(key));
        }
    }
    if !missing.is_empty() || !extra.is_empty() {
        return Some(Miss::Keys { missing, extra });
    }
    let in_order = entries.iter().map(|(key, _)| *key).eq(keys_of(rule));
    if rule.matching == Matching::Path && !in_order {
        return Some(Miss::Order);
    }
    // With duplicate keys, the nth pattern pairs with the nth entry, since both sorts are stable.
    let mut pairs = patterns.iter().zip(sorted.iter());
    let (pattern, (key, value)) = pairs.find(|(d, (_, value))| !d.value.matches(value))?;
    Some(Miss::Value {
        key: shown(key),
        wants: shown(&pattern.value.text()),
        has: shown(value),
    })
}

#[cfg(test)]
mod tests;
