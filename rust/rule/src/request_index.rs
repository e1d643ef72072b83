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

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use crate::attributes::value::Values;
use crate::attributes::{AttributeRef, Found, Glob, SentPath};
use crate::condition::{Kind, Test};
use crate::index::Shape;
use crate::limits::MAX_REQUEST_RULES;
use crate::matches::{RuleIdx, merge};
use crate::normal_form;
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
            for value in &rarest.values {
                lookup
                    .by_value
                    .entry(value[..].into())
                    .or_default()
                    .push(*rule);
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
                // Several readings of a value can lead to one rule, which is visited only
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
    /// The rules for each reading of the attribute's value.
    fn candidates(&self, values: &(impl Values + ?Sized)) -> ArrayVec<&[RuleIdx], 5> {
        let mut lists = ArrayVec::new();
        match values.value(&self.name, self.attribute) {
            Found::Value(path) if matches!(self.attribute, AttributeRef::Path(_)) => {
                lists.push(self.rules_for_path(path));
                match values.sent_path(self.attribute) {
                    SentPath::AsValue | SentPath::Unexamined => {}
                    SentPath::Rewritten(sent) => lists.push(self.rules_for_path(sent)),
                    SentPath::Unusual(readings) => {
                        lists.extend(readings.all().map(|path| self.rules_for_path(path)));
                    }
                }
            }
            Found::Value(value) => {
                lists.push(self.rules_for(value));
                if *self.name == *b"host" {
                    lists.push(self.rules_for(&normal_form::host(value)));
                }
            }
            Found::Absent => {}
            // The attribute is unreadable. All its rules are candidates, because evaluating them is
            // what reports the failure.
            Found::Failed => lists.push(&self.rules[..]),
        }
        lists
    }

    fn rules_for_path(&self, path: &[u8]) -> &[RuleIdx] {
        match self.shape {
            Shape::Prefix(length) => {
                self.rules_for(&in_lower_case(path.get(..length).unwrap_or(path)))
            }
            _ => self.rules_for(&in_lower_case(without_final_slashes(path))),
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

fn in_lower_case(text: &[u8]) -> SmallVec<[u8; 1_024]> {
    text.iter().map(u8::to_ascii_lowercase).collect()
}

fn without_final_slashes(mut path: &[u8]) -> &[u8] {
    while let Some(rest) = path.strip_suffix(b"/") {
        path = rest;
    }
    path
}

/// A necessary condition of a rule: the `shape` part of an attribute is one of `values`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Requirement<'r> {
    attribute: AttributeRef,
    shape: Shape,
    values: BTreeSet<Vec<u8>>,
    name: &'r [u8],
}

impl<'r> Requirement<'r> {
    /// Requires one of `texts`, as the whole value if `is_exact`, or else at its start.
    ///
    /// Prefixes are cut to a common length, so `/api/` and `/admin/` give `/api` and `/adm`. A path
    /// is indexed in lower case and without a final slash, since it matches loosely.
    fn new(name: &'r [u8], attribute: AttributeRef, texts: &[&[u8]], is_exact: bool) -> Self {
        let mut values = Vec::from_iter(texts.iter().map(|text| match attribute {
            AttributeRef::Path(_) => {
                without_final_slashes(&normal_form::readable(text)).to_ascii_lowercase()
            }
            _ => text.to_vec(),
        }));
        let mut shape = Shape::Exact;
        if !is_exact {
            let length = values.iter().map(Vec::len).min().unwrap_or(0);
            shape = Shape::Prefix(length);
            for value in &mut values {
                value.truncate(length);
            }
        }
        Requirement {
            attribute,
            shape,
            values: values.into_iter().collect(),
            name,
        }
    }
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
            let is_exact = shape == Shape::Exact;
            found.push(Requirement::new(&entry.key, *attribute, &[value], is_exact));
        }
    }
    if let [alternative] = &*rule.only_if {
        // The compiled clauses, which are in the same order and hold the references.
        let all = step.only_if.alternatives().flatten();
        for (clause, bound) in alternative.clauses.iter().zip(all) {
            // A network has no leading text, and neither has a pattern that starts with a wildcard.
            let Test::Like(patterns) = &clause.test else {
                continue;
            };
            let leading: Option<Vec<_>> = patterns.iter().map(Glob::leading_text).collect();
            if let Some(texts) = leading
                && bound.kind != Kind::Network
            {
                let is_exact = patterns.iter().all(Glob::is_literal);
                found.push(Requirement::new(
                    &clause.key,
                    bound.operand.at,
                    &texts,
                    is_exact,
                ));
            }
        }
    }
    found
}
