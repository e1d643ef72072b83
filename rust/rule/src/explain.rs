//! Explains why a rule does not apply to a request, and finds rules that can never apply.
//!
//! The module reuses the table's own matching. It allocates and scans every rule, so it is meant
//! for diagnostics and not for the request path.

use std::fmt;

use crate::attributes::{AttributeRef, Found};
use crate::bindings::{Operand, STATUS};
use crate::canonical::Sorted;
use crate::condition::{Alternative, Condition, Forms};
use crate::index::Index;
use crate::precedence::covers;
use crate::request::{Dropped, Values};
use crate::rule::{Matching, Mode, Rule};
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
    /// The patterns match and no other reason was found. That happens for `match: request` rules,
    /// which [`RuleTable::explain`] does not evaluate.
    ///
    /// Despite the variant's name and message, `explain` has no cap on the number of rules
    /// that match. `Dropped::TooMany` is unrelated, and comes from the cap of `RuleTable::gather`.
    BeyondTheCap,
    /// The descriptor has too many entries to match any rule.
    TooManyEntries,
}

/// Why one matching rule takes precedence over another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// It is unlimited and at least as specific, so it exempts the descriptor.
    Shielded,
    /// Both have `match: path`, and it comes first. For a rule from an envoyproxy/ratelimit file,
    /// this can also mean that the search of its tree took another branch, and no rule is then
    /// named.
    Earlier,
    /// Its `replaces` lists the other's limiter, which is the name of that rule's counters.
    Replaced,
}

fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl fmt::Display for Miss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Miss::Domain => f.write_str("it belongs to another domain"),
            Miss::Keys { missing, extra } if missing.is_empty() => {
                write!(f, "the rule does not name {}", extra.join(", "))
            }
            Miss::Keys { missing, extra } if extra.is_empty() => {
                write!(f, "the descriptor lacks {}", missing.join(", "))
            }
            Miss::Keys { missing, extra } => write!(
                f,
                "the descriptor lacks {}, and the rule does not name {}",
                missing.join(", "),
                extra.join(", ")
            ),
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
        let mut misses = Vec::with_capacity(self.rules().len());
        for (rule, index) in self.rules().iter().zip(0..) {
            // `for_each_match` visits rules in ascending order, so `matches` is sorted.
            let miss = if matches.binary_search(&index).is_ok() {
                None
            } else if rule.domain.as_bytes() != domain {
                Some(Miss::Domain)
            } else if report.too_many_entries {
                Some(Miss::TooManyEntries)
            } else if let Some(mismatch) = first_mismatch(rule, entries) {
                Some(mismatch)
            } else if rule.mode == Mode::Disabled {
                Some(Miss::Disabled)
            } else {
                Some(self.displaced_by(rule, index, domain, entries))
            };
            misses.push(miss);
        }
        misses
    }

    /// Finds what takes precedence over a rule whose patterns match the descriptor.
    fn displaced_by(
        &self,
        rule: &Rule,
        index: RuleIdx,
        domain: &[u8],
        entries: &[(&[u8], &[u8])],
    ) -> Miss {
        let others = self.rules().iter().zip(0..).filter(|(other, at)| {
            *at != index
                && other.domain.as_bytes() == domain
                && other.mode != Mode::Disabled
                && first_mismatch(other, entries).is_none()
        });
        let earlier = others.clone().find(|(other, at)| {
            rule.matching == Matching::Path && other.matching == Matching::Path && *at < index
        });
        if let Some((other, _)) = earlier {
            return Miss::Behind {
                rule: other.name.clone(),
                how: Behind::Earlier,
            };
        }
        // An unlimited rule exempts a descriptor only from rules that cover it.
        if rule.mode != Mode::Unlimited {
            for (other, _) in others {
                if other.mode == Mode::Unlimited && covers(rule, other) {
                    return Miss::Behind {
                        rule: other.name.clone(),
                        how: Behind::Shielded,
                    };
                }
            }
        }
        // A rule from an envoyproxy/ratelimit file is a node of a tree, whose search never
        // backtracks. Its patterns match, so the search must have taken another branch.
        if self.reference(index).is_some() {
            return Miss::Behind {
                rule: "another branch".to_owned(),
                how: Behind::Earlier,
            };
        }
        Miss::BeyondTheCap
    }

    /// Enabled rules that can never apply, each with the rule that always takes precedence. The
    /// list may be incomplete; for example, it ignores `last` and `match: request` rules.
    pub fn never_apply(&self) -> Vec<(RuleIdx, Miss)> {
        let rules = self.rules();
        // Only *plain* rules, which have no flag, condition or tier, are considered as hiding
        // others. A rule with a flag or a condition does not always apply.
        let paths = Index::new(rules, |rule| {
            rule.matching == Matching::Path && rule.is_plain()
        });
        let overriding = Index::new(rules, |rule| {
            let overrides = rule.mode == Mode::Unlimited || !rule.replaces.is_empty();
            rule.matching == Matching::All && rule.is_plain() && overrides
        });
        let mut hidden = Vec::new();
        for (rule, index) in rules.iter().zip(0..=RuleIdx::MAX) {
            if rule.mode == Mode::Disabled {
                continue;
            }
            // `covering` gives sorted lists of the indexed rules that match all that `rule` does.
            // The first in the configuration that takes precedence is reported.
            let found = match rule.matching {
                Matching::Request => None,
                Matching::Path => match paths.covering(rule).filter_map(<[_]>::first).min() {
                    Some(&first) if first < index => Some((first, Behind::Earlier)),
                    _ => None,
                },
                Matching::All => overriding
                    .covering(rule)
                    .flatten()
                    .filter_map(|by| Some((*by, self.overrides(*by, index)?)))
                    .min_by_key(|(by, _)| *by),
            };
            if let Some((by, how)) = found {
                let rule = rules[usize::from(by)].name.clone();
                hidden.push((index, Miss::Behind { rule, how }));
            }
        }
        hidden
    }

    /// Why rule `by` takes precedence over rule `index`, if it does. The caller ensures that `by`
    /// matches everything that `index` does. An unlimited rule exempts only from rules that are at
    /// least as broad as itself, so for `Shielded` each rule must match all that the other does.
    fn overrides(&self, by: RuleIdx, index: RuleIdx) -> Option<Behind> {
        let wide = self.rule(by)?;
        let rule = self.rule(index)?;
        if wide.mode == Mode::Unlimited && rule.mode != Mode::Unlimited && covers(rule, wide) {
            return Some(Behind::Shielded);
        }
        self.replaces(by, index).then_some(Behind::Replaced)
    }

    /// Describes why a rule does not apply to a request with these attributes.
    pub fn why_dropped(&self, index: RuleIdx, why: Dropped, values: &impl Values) -> String {
        // A `Step` is the rule in the compiled form that requests evaluate.
        let (Some(rule), Some(step)) = (self.rule(index), self.step(index)) else {
            return "there is no such rule".to_owned();
        };
        let bindings = step.bindings.as_ref();
        match why {
            Dropped::Flag => {
                let Some(switch) = &rule.switch else {
                    return String::new();
                };
                let is = if switch.on { "off" } else { "on" };
                let word = switch.word();
                let flag = &switch.flag.name;
                format!("{word}: the flag {flag} is {is} for this request")
            }
            Dropped::OnlyIf => {
                let misses = failed_clauses(&rule.only_if, &step.only_if, values);
                format!("only_if does not hold: {misses}")
            }
            Dropped::ExceptIf => {
                let first_holding = first_holding(&rule.except_if, &step.except_if, values);
                format!("except_if holds: {}", first_holding.unwrap_or_default())
            }
            Dropped::Absent | Dropped::Value => bindings
                .and_then(|refs| failed_key(rule, &refs.keys, values))
                .unwrap_or_else(|| "a value does not match".to_owned()),
            // The rule reads a lookup whose file or URL has not given any entries yet.
            Dropped::Unreadable if crate::lists::is_awaited_by(self, index) => {
                "a lookup that it needs has never been loaded".to_owned()
            }
            Dropped::Unreadable => "an attribute that it needs could not be read".to_owned(),
            // Rules are evaluated again after the response, for those that charge by its status.
            // This rule is not one of them.
            Dropped::Phase => {
                "the response is known, and the rule was charged before it".to_owned()
            }
            Dropped::Status => {
                let status = bindings.map(|_| values.value(STATUS.as_bytes(), step.status));
                let status = status.and_then(Found::value).unwrap_or_default();
                format!("it is not charged for the status {}", shown(status))
            }
            Dropped::Replaced(by) => format!("{} replaces it", self.name_of(by)),
            Dropped::AfterLast(by) => format!("{} is the last rule (last: true)", self.name_of(by)),
            // Only `gather` gives this reason, when its fixed-size output is full.
            Dropped::TooMany => "more rules apply than can be evaluated".to_owned(),
        }
    }

    fn name_of(&self, index: RuleIdx) -> &str {
        self.rule(index).map_or("?", |rule| &rule.name)
    }
}

/// Describes the first entry of a rule's key whose attribute is absent or does not match its
/// pattern. An entry with a fallback always has a value, and is skipped.
fn failed_key(rule: &Rule, refs: &[AttributeRef], values: &impl Values) -> Option<String> {
    for (part, at) in rule.descriptors.iter().zip(refs) {
        if part.fallback.is_some() {
            continue;
        }
        let value = match values.value(&part.key, *at) {
            Found::Absent => return Some(format!("the request has no {}", shown(&part.key))),
            Found::Value(value) if part.value.matches(value) => continue,
            Found::Value(value) => value,
            // Evaluation drops a rule that needs an unreadable value as `Unreadable`, which has its
            // own text. So the empty value is only a stand-in.
            Found::Failed => b"",
        };
        return Some(format!(
            "{}: the rule requires \"{}\", not \"{}\"",
            shown(&part.key),
            shown(&part.value.text()),
            shown(value)
        ));
    }
    None
}

/// Describes the first failing clause of each alternative, with the attribute's value.
fn failed_clauses(
    alternatives: &[Alternative],
    condition: &Condition,
    values: &impl Values,
) -> String {
    let mut failed = Vec::new();
    for (alternative, all) in alternatives.iter().zip(condition.alternatives()) {
        for (clause, bound) in alternative.clauses.iter().zip(all) {
            if bound.holds(values, Forms::Any) != Some(true) {
                failed.push(format!("{clause} ({})", value_text(&bound.operand, values)));
                break;
            }
        }
    }
    failed.join("; ")
}

/// The first alternative that holds.
fn first_holding(
    alternatives: &[Alternative],
    condition: &Condition,
    values: &impl Values,
) -> Option<String> {
    let mut all = alternatives.iter().zip(condition.alternatives());
    let (alternative, _) = all.find(|(_, clauses)| {
        let mut clauses = clauses.iter();
        clauses.all(|clause| clause.holds(values, Forms::Every) == Some(true))
    })?;
    Some(alternative.to_string())
}

fn value_text(operand: &Operand, values: &impl Values) -> String {
    let key = shown(&operand.name);
    match operand.read(values) {
        Found::Value(value) => format!("{key} is \"{}\"", shown(value)),
        Found::Absent => format!("{key} is absent"),
        Found::Failed => format!("{key} could not be read"),
    }
}

/// The first difference between a rule's patterns and a descriptor. `None` if they match, and also
/// if the descriptor has too many entries to sort, which `explain` tests first.
fn first_mismatch(rule: &Rule, entries: &[(&[u8], &[u8])]) -> Option<Miss> {
    let sorted = Sorted::new(entries)?;
    let patterns = rule.sorted_descriptors();
    let has: Vec<&[u8]> = sorted.keys().collect();
    let wants: Vec<&[u8]> = patterns.iter().map(|d| d.key.as_slice()).collect();
    let missing = surplus(&wants, &has);
    let extra = surplus(&has, &wants);
    if !missing.is_empty() || !extra.is_empty() {
        return Some(Miss::Keys { missing, extra });
    }
    let written = rule.descriptors.iter().map(|part| part.key.as_slice());
    let in_order = entries.iter().map(|(key, _)| *key).eq(written);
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

/// The occurrences of `keys` that have no counterpart in `others`.
fn surplus(keys: &[&[u8]], others: &[&[u8]]) -> Vec<String> {
    let mut found = Vec::new();
    for (at, key) in keys.iter().enumerate() {
        let so_far = keys[..=at].iter().filter(|other| *other == key).count();
        if so_far > others.iter().filter(|other| *other == key).count() {
            found.push(shown(key));
        }
    }
    found
}

#[cfg(test)]
mod tests;
