//! Reads and writes the prices of a rule : its `estimate` and its `cost`.
//!
//! The `estimate` is the hits that a request reserves when it arrives, and the `cost` is the hits
//! that it is finally charged. A price is a whole number, the name of an attribute, or a mapping
//! from attributes to weights. A weight is a number or the name of a lookup. For example,
//! `{input_tokens: 3, output_tokens: 15}` charges 3 hits for each input token and 15 for each
//! output token.

use std::fmt;

use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Factor, Price, Term, Weight, all};
use crate::attributes::{Attributes, Derivation};
use crate::error::RuleError;
use crate::rule::Rule;
use crate::scalar::nearest;

const TERMS_MAX: usize = 16;
const FORMS: &str = "write a whole number in digits, an attribute, or attributes with their \
                     weights, such as {input_tokens: 3, output_tokens: 15}";

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
}

fn parse_term(attribute: &str, weight: &str) -> Result<Term, String> {
    if !is_name(attribute) {
        return Err(format!(
            "{attribute:?} is not the name of an attribute; {FORMS}"
        ));
    }
    let factor = match Weight::parse(weight.as_bytes()) {
        Some(weight) => Factor::Fixed(weight),
        None if is_name(weight) => Factor::Lookup(weight.to_owned()),
        None => {
            return Err(format!(
                "{attribute}: {}, or the name of a lookup",
                Weight::HINT
            ));
        }
    };
    let attribute = attribute.to_owned();
    Ok(Term { attribute, factor })
}

impl<'d> Deserialize<'d> for Price {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(PriceVisitor)
    }
}

struct PriceVisitor;

impl<'d> Visitor<'d> for PriceVisitor {
    type Value = Price;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number, an attribute, or attributes with their weights")
    }

    /// The name of an attribute is a sum of one term with the weight 1.
    fn visit_str<E: Error>(self, text: &str) -> Result<Price, E> {
        let text = text.trim();
        match text.replace('_', "").parse() {
            Ok(hits) => Ok(Price::Fixed(hits)),
            // These words would otherwise pass as the name of an attribute.
            Err(_) if ["true", "false"].contains(&text) => Err(E::custom(FORMS)),
            Err(_) => Ok(Price::Sum(vec![parse_term(text, "1").map_err(E::custom)?])),
        }
    }

    fn visit_map<A: MapAccess<'d>>(self, mut mapping: A) -> Result<Price, A::Error> {
        let mut terms = Vec::new();
        while let Some((attribute, weight)) = mapping.next_entry::<String, String>()? {
            terms.push(parse_term(&attribute, &weight).map_err(Error::custom)?);
        }
        // The order in which the terms are written does not make two prices differ.
        terms.sort_by(|one, other| one.attribute.cmp(&other.attribute));
        match terms.len() {
            0 => Err(Error::custom(FORMS)),
            1..=TERMS_MAX => Ok(Price::Sum(terms)),
            _ => Err(Error::custom(format!(
                "a price has at most {TERMS_MAX} attributes"
            ))),
        }
    }
}

impl Serialize for Price {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Price::Fixed(hits) => to.serialize_u64(*hits),
            Price::Sum(terms) => {
                to.collect_map(terms.iter().map(|term| (&term.attribute, &term.factor)))
            }
        }
    }
}

impl Serialize for Factor {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            // A weight is written as text, because a float could round it.
            Factor::Fixed(weight) => to.collect_str(weight),
            Factor::Lookup(name) => to.serialize_str(name),
        }
    }
}

/// Checks that the attribute `name` can give weights. It must be a lookup, because a request
/// without a weight is charged by the highest one, and only a lookup has a known set of values.
fn check_lookup(name: &str, attributes: &Attributes) -> Result<(), String> {
    let found = attributes.iter().find(|attribute| attribute.name == name);
    let Some(Derivation::Lookup { values, .. }) = found.map(|attribute| &attribute.derivation)
    else {
        let advice = match nearest(name, attributes.iter().map(|other| &*other.name)) {
            Some(near) if near != name => format!("did you mean {near}?"),
            _ => FORMS.to_owned(),
        };
        return Err(format!(
            "the weight {name} is not a lookup of this file; {advice}"
        ));
    };
    // Only the entries in the policy are known here. Those of a file or a URL load later.
    match values
        .pairs()
        .find(|(_, text)| Weight::parse(text.as_bytes()).is_none())
    {
        Some((_, text)) => Err(format!("lookup {name} has {text:?}, but {}", Weight::HINT)),
        None => Ok(()),
    }
}

/// Checks that the lookups from which a rule takes weights exist and hold numbers.
pub(crate) fn check_weights(rule: &Rule, attributes: &Attributes) -> Result<(), RuleError> {
    for (kind, price) in all(rule) {
        for name in price.terms().iter().filter_map(Term::lookup) {
            check_lookup(name, attributes).map_err(|why| RuleError::invalid(kind.key(), why))?;
        }
    }
    Ok(())
}
