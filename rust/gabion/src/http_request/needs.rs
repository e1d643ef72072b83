//! Works out which attributes a proxy must read from a request for a set of rules. It runs when a
//! policy loads, so that a request reads nothing else.
//!
//! For a rule that matches a whole descriptor, the proxy assembles that descriptor from the
//! attributes that have the names of the rule's keys. `status` is left out, because only the
//! response has it.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::{Matching, Rule, RuleTable};

/// The attributes and descriptors of the rules in one table.
#[derive(Clone, Debug)]
pub struct Needs {
    /// The names of the attributes to read, without `status`.
    pub attributes: Vec<String>,
    /// The keys of each of the [`descriptors`], as indices of `attributes`.
    pub descriptors: Vec<Vec<usize>>,
    /// Whether any rule has `match: request`.
    pub has_request_rules: bool,
}

impl Needs {
    /// The needs of all rules in `table`.
    pub fn of(table: &RuleTable) -> Needs {
        let mut attributes = Vec::new();
        // `sources` are the attributes that come straight from the request, as opposed to those
        // that the policy computes. Only rules with `match: request` read them singly.
        if table.any_requests() {
            for name in table.sources().iter().filter(|name| name != b"status") {
                intern(&mut attributes, name);
            }
        }
        let descriptors = descriptors(table.rules().iter())
            .iter()
            .map(|keys| {
                keys.iter()
                    .map(|key| intern(&mut attributes, key))
                    .collect()
            })
            .collect();
        Needs {
            attributes,
            descriptors,
            has_request_rules: table.any_requests(),
        }
    }

    /// Adds an attribute, unless it is listed already or is `status`.
    pub fn add(&mut self, name: &str) {
        if name != "status" {
            intern(&mut self.attributes, name.as_bytes());
        }
    }
}

/// The index of `name` in `attributes`, to which it is added if it is new.
fn intern(attributes: &mut Vec<String>, name: &[u8]) -> usize {
    let name = String::from_utf8_lossy(name);
    if let Some(index) = attributes.iter().position(|known| *known == name) {
        return index;
    }
    attributes.push(name.into_owned());
    attributes.len() - 1
}

/// The keys of each descriptor that the rules without `match: request` need.
///
/// One descriptor serves all rules with the same set of keys. Only a rule with `match: path`
/// depends on the order of the keys, so its order wins.
pub fn descriptors<'r>(rules: impl Iterator<Item = &'r Rule>) -> Vec<Vec<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for rule in rules.filter(|rule| rule.matching != Matching::Request) {
        let keys = Vec::from_iter(rule.descriptors.iter().map(|part| part.key.clone()));
        let set = BTreeSet::from_iter(keys.clone());
        if rule.matching == Matching::Path || !found.contains_key(&set) {
            found.insert(set, keys);
        }
    }
    found.into_values().collect()
}
