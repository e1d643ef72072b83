//! Which pairs of features, and of feature and operation, a scenario exercises.
//!
//! Two features have met when a request was decided by a rule that has both or, if no rule can have
//! both, by one rule with each. A feature has met an operation when that was done while a rule with
//! the feature had hits or requests in flight.

use std::collections::BTreeSet;
use std::fmt;

use super::draw::rules::{FEATURES, can_share_a_rule};
use super::draw::steps::{OPERATIONS, operation_of};
use super::ideal::Ideal;
use super::policy::Rule;
use super::scenario::Scenario;

type Pair = (&'static str, &'static str);

#[derive(Clone, Debug, Default)]
pub(super) struct Coverage {
    features: BTreeSet<Pair>,
    operations: BTreeSet<Pair>,
}

/// The names in [`FEATURES`] of what a rule has, in their order there.
fn features_of(rule: &Rule) -> Vec<&'static str> {
    let json = rule.json();
    let attributes = rule.attributes();
    let entries = json["descriptors"].as_array().unwrap();
    let names = FEATURES.iter().map(|feature| feature.name);
    Vec::from_iter(names.filter(|&name| {
        match name {
            "match" => rule.matching != "request",
            "pace" => rule.states_exact_pace(),
            "client_address" => attributes.contains(&"client"),
            "capture" => attributes.contains(&"project"),
            "lookup" => ["plan", "quota", "blocked"]
                .iter()
                .any(|own| attributes.contains(own)),
            _ => json.get(name).is_some() || entries.iter().any(|own| own.get(name).is_some()),
        }
    }))
}

fn pairs<'a>(first: &'a [&'static str], second: &'a [&'static str]) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for a in first {
        let others = second.iter().filter(|b| *b != a);
        pairs.extend(others.map(|b| (*a.min(b), *a.max(b))));
    }
    pairs
}

impl Coverage {
    /// Every valid pair.
    pub(super) fn whole() -> Self {
        let names = Vec::from_iter(FEATURES.iter().map(|feature| feature.name));
        let mut whole = Coverage::default();
        whole.features.extend(pairs(&names, &names));
        for operation in OPERATIONS {
            let each = names.iter().map(|name| (*name, operation.name));
            whole.operations.extend(each);
        }
        // There is one flag, so no request is decided under both.
        whole.features.remove(&("if_flag", "unless_flag"));
        whole
    }

    pub(super) fn of(scenario: &Scenario) -> Self {
        let mut ideal = Ideal::new(&scenario.setup).unwrap();
        let mut covered = Coverage::default();
        let mut across_rules = BTreeSet::new();
        let mut used = BTreeSet::new();
        for step in &scenario.steps {
            if let Some(operation) = operation_of(step) {
                let rules = ideal.policy.rules.iter();
                for rule in rules.filter(|rule| used.contains(rule.limiter())) {
                    let each = features_of(rule).into_iter().map(|name| (name, operation));
                    covered.operations.extend(each);
                }
            }
            let outcome = ideal.apply(step).unwrap();
            let mut all = BTreeSet::new();
            for check in &outcome.checks {
                let own = features_of(&check.rule);
                covered.features.extend(pairs(&own, &own));
                all.extend(own);
                if ideal.counter(check).is_some() {
                    used.insert(check.rule.limiter().to_owned());
                }
            }
            let all = Vec::from_iter(all);
            across_rules.extend(pairs(&all, &all));
        }
        across_rules.retain(|pair| !covered.features.contains(pair));
        across_rules.retain(|(a, b)| !can_share_a_rule(a, b));
        covered.features.extend(across_rules);
        covered
    }

    pub(super) fn add(&mut self, other: &Coverage) {
        self.features.extend(&other.features);
        self.operations.extend(&other.operations);
    }

    /// Its pairs that `other` lacks.
    pub(super) fn beyond(&self, other: &Coverage) -> Vec<Pair> {
        let features = self.features.difference(&other.features);
        let operations = self.operations.difference(&other.operations);
        features.chain(operations).copied().collect()
    }
}

/// The totals, and a line for each feature with what it has met.
impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for feature in FEATURES {
            let all = self.features.iter().chain(&self.operations);
            let met = all.filter_map(|&(a, b)| match feature.name {
                name if name == a => Some(b),
                name if name == b => Some(a),
                _ => None,
            });
            writeln!(f, "{}: {}", feature.name, Vec::from_iter(met).join(", "))?;
        }
        let whole = Coverage::whole();
        write!(
            f,
            "covered {} of {} pairs of options, and {} of {} pairs of option and operation",
            self.features.len(),
            whole.features.len(),
            self.operations.len(),
            whole.operations.len()
        )
    }
}
