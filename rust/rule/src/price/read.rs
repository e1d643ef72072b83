//! Reads the prices of a rule from a policy: its `estimate` and its `cost`.
//!
//! The `estimate` is the hits that a request reserves when it arrives, and the `cost` is the hits
//! that it is finally charged. A price is a whole number, the name of an attribute, or a mapping
//! from attributes to weights. A weight is a number or the name of a lookup. For example,
//! `{input_tokens: 3, output_tokens: 15}` charges 3 hits for each input token and 15 for each
//! output token.
//!
//! An *attribute* is a named value of a request. A *lookup* is an attribute that maps another
//! attribute through a table, such as a model to its price.

use super::{Factor, Kind, Price, Term, Weight, all};
use crate::attributes::{Attributes, Derivation};
use crate::policy::yaml::{Node, nearest};
use crate::policy::{MapReader, Problems};
use crate::rule::Rule;
use crate::spec::RuleSpec;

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

/// Parses any of the three forms of a price. The name of an attribute is a sum of one term with the
/// weight 1.
fn parse(node: &Node) -> Result<Price, String> {
    if let Some(text) = node.as_text().map(str::trim) {
        return Ok(match text.replace('_', "").parse() {
            Ok(hits) => Price::Fixed(hits),
            // These words would otherwise pass as the name of an attribute.
            Err(_) if ["true", "false"].contains(&text) => return Err(FORMS.to_owned()),
            Err(_) => Price::Sum(vec![parse_term(text, "1")?]),
        });
    }
    let mut terms = Vec::new();
    for entry in node.as_map().unwrap_or_default() {
        terms.push(parse_term(
            &entry.key,
            entry.value.as_text().unwrap_or_default(),
        )?);
    }
    // The order in which the terms are written does not make two prices differ.
    terms.sort_by(|one, other| one.attribute.cmp(&other.attribute));
    match terms.len() {
        0 => Err(FORMS.to_owned()),
        1..=TERMS_MAX => Ok(Price::Sum(terms)),
        _ => Err(format!("a price has at most {TERMS_MAX} attributes")),
    }
}

fn read_one(map: &mut MapReader<'_, '_>, kind: Kind) -> Option<Price> {
    match parse(map.node(kind.key())?) {
        Ok(price) => Some(price),
        Err(why) => {
            map.problem(kind.key(), why);
            None
        }
    }
}

/// Reads both prices into `spec`. An estimate implies `reserve`, so `reserve` must have been
/// read already.
pub(crate) fn read(map: &mut MapReader<'_, '_>, spec: &mut RuleSpec) {
    spec.estimate = read_one(map, Kind::Estimate);
    spec.cost = read_one(map, Kind::Cost);
    if spec.estimate.is_some() && !spec.reserve {
        // `reserve` is off although it is written, so the rule says `reserve: false`.
        if map.has("reserve") {
            map.problem(
                "estimate",
                "an estimate is reserved; remove it, or reserve: false",
            );
        }
        spec.reserve = true;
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

/// Reports the lookups of the rule at `node` that cannot give its weights.
pub(crate) fn check_weights(
    node: &Node,
    path: &str,
    rule: &Rule,
    attributes: &Attributes,
    problems: &Problems,
) {
    for (kind, price) in all(rule) {
        for name in price.terms().iter().filter_map(Term::lookup) {
            if let Err(why) = check_lookup(name, attributes) {
                let key = kind.key();
                problems.at(
                    node.get(key).unwrap_or(node).pos,
                    &format!("{path}.{key}"),
                    why,
                );
            }
        }
    }
}
