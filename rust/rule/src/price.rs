//! Computes a rule's `cost` and `estimate`, its two *prices*, in hits.
//!
//! The `estimate` is reserved when a request arrives, and the `cost` is what it is finally charged.
//! A price is a fixed number, or a sum of attributes times weights. With
//! `{input_tokens: 3, output_tokens: 0.5}`, a request with 10 and 5 tokens comes to 32.5. A weight
//! may also come from a lookup, such as a price for each model.
//!
//! Values and weights are in millionths, so the sum is exact in trillionths, and is rounded up only
//! once: to 33 hits here. A request that a lookup does not list gets the lookup's highest weight,
//! so that an unknown model is never undercharged. If a value is missing, the sum is only a lower
//! bound; see [`Amount`].
// spec: prc-1

mod read;
#[cfg(test)]
mod tests;
mod weight;

use std::fmt;

pub(crate) use read::check_weights;
pub use weight::Weight;

use super::cost;
use crate::attributes::{AttributeRef, Derivation, LookupTable};
use crate::error::RuleError;
use crate::request::Values;
use crate::rule::{Matching, Rule};
use crate::scalar::quoted_if_needed;
use crate::table::{RuleIdx, RuleTable};

/// One of a rule's two prices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// What a request holds while it runs.
    Estimate,
    /// What it is charged.
    Cost,
}

impl Kind {
    /// The name of its option.
    pub fn key(self) -> &'static str {
        match self {
            Kind::Estimate => "estimate",
            Kind::Cost => "cost",
        }
    }
}

/// How the hits of a request are found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Price {
    /// Every request has this many hits.
    Fixed(u64),
    /// The sum of these terms, which are sorted by the attribute's name.
    Sum(Vec<Term>),
}

/// An attribute, and what each unit of its value costs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    attribute: String,
    factor: Factor,
}

/// A term's weight: a number, or the name of the lookup that gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Factor {
    Fixed(Weight),
    Lookup(String),
}

/// What a price comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Amount {
    /// Every attribute had a number.
    Exactly(u64),
    /// Some attribute had no number. This is the sum of the other terms.
    AtLeast(u64),
}

impl Amount {
    /// The sum, which is exact if both are.
    #[must_use]
    pub fn plus(self, other: Amount) -> Amount {
        use Amount::{AtLeast, Exactly};
        match (self, other) {
            (Exactly(hits), Exactly(other)) => Exactly(hits.saturating_add(other)),
            (Exactly(hits) | AtLeast(hits), Exactly(other) | AtLeast(other)) => {
                AtLeast(hits.saturating_add(other))
            }
        }
    }

    /// The hits to charge, given the `estimate` that was reserved. `None` if the request pays that
    /// estimate, because only a lower bound is known and the bound does not exceed the estimate.
    pub fn over(self, estimate: u64) -> Option<u64> {
        match self {
            Amount::AtLeast(hits) if hits <= estimate => None,
            Amount::Exactly(hits) | Amount::AtLeast(hits) => Some(hits),
        }
    }
}

/// Whether any rule has one.
#[inline]
pub fn any(table: &RuleTable) -> bool {
    table.any_prices()
}

impl Price {
    /// The price of this kind among a rule's options.
    pub fn of(rule: &Rule, kind: Kind) -> Option<&Price> {
        match kind {
            Kind::Estimate => rule.estimate.as_ref(),
            Kind::Cost => rule.cost.as_ref(),
        }
    }

    /// The price that a rule reads before it admits a request: its estimate if it reserves, and
    /// otherwise its cost, unless the charge waits for the response.
    pub fn on_arrival(rule: &Rule) -> Option<(Kind, &Price)> {
        let kind = match (rule.reserve, &rule.charge) {
            (true, _) => Kind::Estimate,
            (false, None) => Kind::Cost,
            // `charge` defers the cost until the response, and nothing is reserved meanwhile.
            (false, Some(_)) => return None,
        };
        Some((kind, Price::of(rule, kind)?))
    }

    fn terms(&self) -> &[Term] {
        match self {
            Price::Fixed(_) => &[],
            Price::Sum(terms) => terms,
        }
    }

    /// The attributes that it reads: each term's own, and then any lookup of its weight.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let terms = self.terms().iter();
        terms.flat_map(|term| std::iter::once(&*term.attribute).chain(term.lookup()))
    }
}

impl Term {
    fn lookup(&self) -> Option<&str> {
        match &self.factor {
            Factor::Fixed(_) => None,
            Factor::Lookup(name) => Some(name),
        }
    }
}

/// As YAML.
impl fmt::Display for Price {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Price::Fixed(hits) = self {
            return write!(f, "{hits}");
        }
        let terms = self.terms().iter().map(|term| match &term.factor {
            Factor::Fixed(weight) => format!("{}: {weight}", quoted_if_needed(&term.attribute)),
            Factor::Lookup(name) => format!(
                "{}: {}",
                quoted_if_needed(&term.attribute),
                quoted_if_needed(name)
            ),
        });
        write!(f, "{{{}}}", Vec::from_iter(terms).join(", "))
    }
}

/// The prices that a rule has.
pub(crate) fn all(rule: &Rule) -> impl Iterator<Item = (Kind, &Price)> {
    let kinds = [Kind::Estimate, Kind::Cost].into_iter();
    kinds.filter_map(|kind| Some((kind, Price::of(rule, kind)?)))
}

/// Whether a rule takes a weight or a value from the lookup `name`.
pub(crate) fn has_weights(rule: &Rule, name: &str) -> bool {
    let mut terms = all(rule).flat_map(|(_, price)| price.terms());
    terms.any(|term| term.attribute == name || term.lookup() == Some(name))
}

/// Rejects a price on a `concurrency` rule, and a sum on a rule that cannot read attributes.
pub(crate) fn check(rule: &Rule) -> Result<(), RuleError> {
    for (kind, price) in all(rule) {
        let second = kind.key();
        let (first, why) = if rule.is_concurrency() {
            ("concurrency", "a request takes one slot, whatever it costs")
        } else if rule.matching != Matching::Request && !price.terms().is_empty() {
            (
                "match",
                "only a rule with match: request reads attributes; add that",
            )
        } else {
            continue;
        };
        return Err(RuleError::Conflict { first, second, why });
    }
    Ok(())
}

/// The table of the attribute `name`, as this rule sees it. `None` if that is not a lookup.
fn lookup<'t>(table: &'t RuleTable, rule: RuleIdx, name: &str) -> Option<&'t LookupTable> {
    match &table.scope(table.rule(rule)?).named(name)?.derivation {
        Derivation::Lookup { values, .. } => Some(values),
        _ => None,
    }
}

/// Whether a lookup has only the good rows of a faulty list, and so may lack its highest weight.
fn is_partial(table: &RuleTable, rule: RuleIdx, name: &str) -> bool {
    let entries = lookup(table, rule, name).and_then(|values| values.list()?.snapshot());
    entries.is_some_and(|entries| entries.is_partial())
}

/// The highest weight in a lookup; `None` if it has no entries.
fn highest(table: &RuleTable, rule: RuleIdx, name: &str) -> Option<Weight> {
    let values = lookup(table, rule, name)?;
    match values.list() {
        Some(list) => list.snapshot()?.highest_weight(),
        None => values
            .pairs()
            .filter_map(|(_, text)| Weight::parse(text.as_bytes()))
            .max(),
    }
}

/// What a request comes to under a rule; `None` if the rule has no such price. `invalid` gets each
/// attribute without a number. Does not allocate.
pub fn of_request(
    table: &RuleTable,
    rule: RuleIdx,
    kind: Kind,
    values: &(impl Values + ?Sized),
    invalid: impl FnMut(&str),
) -> Option<Amount> {
    match table.price(rule, kind)? {
        Price::Fixed(hits) => Some(Amount::Exactly(*hits)),
        Price::Sum(_) => sum(table, rule, kind, values, |_| true, invalid),
    }
}

/// The part of a rule's cost that comes from the attributes which `counts` accepts.
///
/// nginx uses this to add the amounts that an earlier upstream of the same request has reported. A
/// fixed cost has no terms, and gives 0.
pub fn of_some_terms(
    table: &RuleTable,
    rule: RuleIdx,
    values: &(impl Values + ?Sized),
    counts: impl Fn(&str) -> bool,
    invalid: impl FnMut(&str),
) -> Amount {
    sum(table, rule, Kind::Cost, values, counts, invalid).unwrap_or(Amount::Exactly(0))
}

/// Adds up the terms that `counts` accepts, and passes each attribute that lacks a number to
/// `invalid`. `None` unless the rule has such a price and it is a sum.
///
/// An unknown value adds nothing, and an unknown weight counts as 1. The `bindings` are the
/// attributes' names resolved to references, in the order of `Price::names`.
fn sum(
    table: &RuleTable,
    rule: RuleIdx,
    kind: Kind,
    values: &(impl Values + ?Sized),
    counts: impl Fn(&str) -> bool,
    mut invalid: impl FnMut(&str),
) -> Option<Amount> {
    let Price::Sum(terms) = table.price(rule, kind)? else {
        return None;
    };
    let bindings = table.step(rule)?.bindings.as_ref()?;
    let references: &[AttributeRef] = match kind {
        Kind::Estimate => &bindings.estimate,
        Kind::Cost => &bindings.cost,
    };
    let mut references = references.iter().copied();
    let mut trillionths = 0_u128;
    let mut is_whole = true;
    for term in terms {
        let text = values.value(term.attribute.as_bytes(), references.next()?);
        // The lookup, if any, that lacks this request and so gives its highest value.
        let mut unlisted = None;
        let units = match text.value() {
            Some(text) => cost::parse_scaled(text, weight::PLACES),
            None => {
                // A value that comes from a lookup defaults to its highest. Any other stays
                // unknown.
                unlisted = Some(&term.attribute);
                highest(table, rule, &term.attribute).map(|most| most.0.into())
            }
        };
        let weight = match &term.factor {
            Factor::Fixed(weight) => Some(*weight),
            Factor::Lookup(name) => {
                let text = values.value(name.as_bytes(), references.next()?).value();
                if text.is_none() {
                    unlisted = Some(name);
                }
                text.and_then(Weight::parse)
                    .or_else(|| highest(table, rule, name))
            }
        };
        // A term is skipped only here, so that `references` has advanced past it and stays in step
        // with `terms`.
        if !counts(&term.attribute) {
            continue;
        }
        let unknown = match (units, weight) {
            (None, _) => Some(&*term.attribute),
            (_, None) => term.lookup(),
            // A partial list may lack its true highest value.
            _ => unlisted
                .map(String::as_str)
                .filter(|name| is_partial(table, rule, name)),
        };
        if let Some(name) = unknown {
            invalid(name);
            is_whole = false;
        }
        let product = weight.unwrap_or(Weight::ONE).times(units.unwrap_or(0));
        trillionths = trillionths.saturating_add(product);
    }
    let hits = weight::hits_of(trillionths);
    Some(if is_whole {
        Amount::Exactly(hits)
    } else {
        Amount::AtLeast(hits)
    })
}
