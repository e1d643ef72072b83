//! Selects the `match: request` rules that can apply to a request.
//!
//! A domain's rules are evaluated in configuration order for each set of attributes. Up to
//! `MAX_REQUEST_RULES` (256), all of them are evaluated, so that metrics can count why each was
//! skipped. A larger domain uses this index, and metrics do not record the rules that it excludes.
//!
//! A rule that requires an attribute to have an exact value or a prefix, in its descriptors or in a
//! single `only_if` alternative, is indexed by that value. Other rules are always candidates.
// defines: pol-2

use std::collections::{BTreeMap, BTreeSet};

use crate::attributes::value::Values;
use crate::attributes::{AttributeRef, Found, Glob};
use crate::condition::Test;
use crate::index::Shape;
use crate::limits::MAX_REQUEST_RULES;
use crate::matches::{RuleIdx, merge};
use crate::rule::Rule;
use crate::step::Step;

/// Which rules [`crate::RuleTable::for_each_request_rule`] reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scan {
    /// In a domain of more than [`MAX_REQUEST_RULES`] such rules, skips those that require another
    /// value of some attribute. For decisions.
    Indexed,
    /// Reports every rule of the domain. For explanations.
    All,
}

/// The rules of one domain. Each is in `unindexed` or in exactly one lookup.
#[derive(Debug)]
pub(crate) struct DomainIndex {
    /// All of them, in configuration order.
    pub(crate) rules: Vec<RuleIdx>,
    /// The rules that require no particular value, and so are candidates for every request.
    unindexed: Vec<RuleIdx>,
    lookups: Vec<Lookup>,
}

impl DomainIndex {
    /// Indexes each rule by the requirement that it shares with the fewest other rules.
    ///
    /// That requirement is the most selective one. If all rules require `method=GET` and each
    /// requires another `path`, they are indexed by `path`.
    pub(crate) fn new(indices: &[RuleIdx], all: &[Rule], steps: &[Step]) -> Self {
        let rules = &Vec::from_iter(indices.iter().map(|&index| {
            let at = usize::from(index);
            (index, requirements(&all[at], &steps[at]))
        }));
        let mut uses = BTreeMap::<&Requirement<'_>, usize>::new();
        for requirement in rules.iter().flat_map(|(_, required)| required) {
            *uses.entry(requirement).or_default() += 1;
        }
        let mut unindexed = Vec::new();
        let mut lookups = BTreeMap::new();
        for (rule, required) in rules {
            let Some(rarest) = required.iter().min_by_key(|one| uses.get(one)) else {
                unindexed.push(*rule);
                continue;
            };
            let entry = lookups.entry((rarest.attribute, rarest.shape));
            let lookup = entry.or_insert_with(|| Lookup {
                name: rarest.name.into(),
                attribute: rarest.attribute,
                shape: rarest.shape,
                rules: Vec::new(),
                by_value: BTreeMap::new(),
            });
            lookup.rules.push(*rule);
            for &value in &rarest.values {
                lookup.by_value.entry(value.into()).or_default().push(*rule);
            }
        }
        Self {
            rules: indices.to_vec(),
            unindexed,
            lookups: lookups.into_values().collect(),
        }
    }

    /// Whether every rule is a candidate for every request.
    #[inline(always)]
    pub(crate) fn is_scanned(&self, scan: Scan) -> bool {
        scan == Scan::All || self.rules.len() <= MAX_REQUEST_RULES
    }

    /// Visits the candidates for a request in configuration order.
    #[inline(never)]
    pub(crate) fn for_each(
        &self,
        scan: Scan,
        values: &(impl Values + ?Sized),
        visit: &mut dyn FnMut(RuleIdx),
    ) {
        if self.is_scanned(scan) {
            for &rule in &self.rules {
                visit(rule);
            }
            return;
        }
        let mut previous = None;
        merge(
            || self.candidates(values),
            |rule| {
                // A value and its normal form can both lead to one rule, which is visited only
                // once.
                if previous != Some(rule) {
                    previous = Some(rule);
                    visit(rule);
                }
            },
        );
    }

    /// The sorted lists of the rules that can apply to a request.
    fn candidates<'a>(
        &'a self,
        values: &'a (impl Values + ?Sized),
    ) -> impl Iterator<Item = &'a [RuleIdx]> {
        self.lookups
            .iter()
            .flat_map(|lookup| lookup.candidates(values))
            .chain([self.unindexed.as_slice()])
    }
}

/// Rules that compare the same part of the same attribute.
#[derive(Debug)]
struct Lookup {
    name: Box<[u8]>,
    attribute: AttributeRef,
    shape: Shape,
    /// All rules of this lookup, for a request whose attribute cannot be read.
    rules: Vec<RuleIdx>,
    /// The rules that accept each value or prefix. A rule is listed under each that it accepts.
    by_value: BTreeMap<Box<[u8]>, Vec<RuleIdx>>,
}

impl Lookup {
    /// The rules for the attribute's value, and the rules for its normal form.
    fn candidates(&self, values: &(impl Values + ?Sized)) -> [&[RuleIdx]; 2] {
        match values.value(&self.name, self.attribute) {
            Found::Value(value) => {
                let normal = values.normal_form(&self.name, self.attribute);
                let for_normal = normal.map_or(&[][..], |normal| self.rules_for(normal));
                [self.rules_for(value), for_normal]
            }
            Found::Absent => [&[], &[]],
            // The attribute is unreadable. All its rules are candidates, because evaluating them is
            // what reports the failure.
            Found::Failed => [&self.rules, &[]],
        }
    }

    #[inline]
    fn rules_for(&self, value: &[u8]) -> &[RuleIdx] {
        let Some(part) = self.shape.part(value) else {
            return &[];
        };
        self.by_value.get(part).map_or(&[], Vec::as_slice)
    }
}

/// A necessary condition of a rule: the `shape` part of an attribute is one of `values`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Requirement<'r> {
    attribute: AttributeRef,
    shape: Shape,
    values: BTreeSet<&'r [u8]>,
    name: &'r [u8],
}

/// The necessary conditions of a rule by which it could be indexed. `only_if` counts only if it has
/// a single alternative, since no clause is necessary when another alternative can hold instead.
fn requirements<'r>(rule: &'r Rule, step: &Step) -> Vec<Requirement<'r>> {
    let mut found = Vec::new();
    let keys = step.bindings.iter().flat_map(|bindings| &bindings.keys);
    for (entry, attribute) in rule.descriptors.iter().zip(keys) {
        let (shape, value) = Shape::of(&entry.value);
        // A fallback stands in for an absent value, so an entry with one requires nothing.
        if shape != Shape::Any && entry.fallback.is_none() {
            found.push(Requirement {
                attribute: *attribute,
                shape,
                values: BTreeSet::from([value]),
                name: &entry.key,
            });
        }
    }
    if let [alternative] = &*rule.only_if {
        // The compiled clauses, which are in the same order and hold the references.
        let all = step.only_if.alternatives().flatten();
        for (clause, bound) in alternative.clauses.iter().zip(all) {
            if let Some((shape, values)) = literals(&clause.test) {
                found.push(Requirement {
                    attribute: bound.operand.at,
                    shape,
                    values,
                    name: &clause.key,
                });
            }
        }
    }
    found
}

/// The exact values of a test, or else its patterns' leading text cut to a common length.
///
/// `/api/*` and `/admin/*` give the 5-byte prefixes `/api/` and `/admi`. Returns `None` for
/// networks, or if a pattern does not start with text.
fn literals(test: &Test) -> Option<(Shape, BTreeSet<&[u8]>)> {
    let Test::Like(patterns) = test else {
        return None;
    };
    let leading: BTreeSet<_> = patterns
        .iter()
        .map(Glob::leading_text)
        .collect::<Option<_>>()?;
    if patterns.iter().all(Glob::is_literal) {
        return Some((Shape::Exact, leading));
    }
    let len = leading.iter().map(|text| text.len()).min()?;
    let prefixes = leading.into_iter().map(|text| &text[..len]);
    Some((Shape::Prefix(len), prefixes.collect()))
}
