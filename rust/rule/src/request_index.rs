//! Selects the `match: request` rules that can apply to a request.
//!
//! A domain's rules are evaluated in configuration order for each set of attributes. From 8 rules
//! on, an index leaves out those that require another value or prefix of some attribute, in their
//! descriptors or in each alternative of `only_if`. Other rules are always candidates.
//!
//! Up to `MAX_REQUEST_RULES` (256), metrics count a rule that is left out as if it had been
//! evaluated. So a rule is indexed there only if the reason for skipping it is certain. In a larger
//! domain, metrics do not record the rules that the index excludes.
// defines: pol-2

mod exclusions;
mod trie;

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use crate::attributes::value::Values;
use crate::attributes::{AttributeRef, Found, SentPath};
use crate::bindings::STATUS;
use crate::condition::{BoundClause, Kind};
use crate::index::Shape;
use crate::limits::MAX_REQUEST_RULES;
use crate::matches::RuleIdx;
use crate::normal_form::{self, Examined, Readings};
use crate::rule::Rule;
use crate::step::Step;
use exclusions::Exclusions;
use trie::{Text, Trie};

/// The fewest rules for which a domain has an index.
const RULES_MIN: usize = 8;
/// The fewest rules that an index must be able to exclude, since a lookup costs about as much as
/// evaluating one or two.
const INDEXED_MIN: usize = 3;

/// Which rules of a domain are evaluated and reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scan {
    /// Only those that the index finds.
    Candidates,
    /// The same, for a request that metrics count. They get the other rules from
    /// [`crate::RuleTable::take_exclusions`].
    Tallied,
    /// Every rule whose skipping metrics would count, so all up to [`MAX_REQUEST_RULES`].
    Indexed,
    /// Every rule. For explanations.
    All,
}

/// Working memory for the rules that an index finds.
#[derive(Debug, Default)]
pub(crate) struct Candidates(SmallVec<[RuleIdx; 64]>);

impl Candidates {
    #[inline(always)]
    fn add(&mut self, rules: &[RuleIdx]) {
        for &rule in rules {
            self.0.push(rule);
        }
    }

    /// Puts them in configuration order. Several readings or texts can lead to one rule.
    #[inline(always)]
    fn order(&mut self) {
        if !self.0.is_sorted_by(|a, b| a < b) {
            self.0.sort_unstable();
            self.0.dedup();
        }
    }
}

/// The rules of one domain.
#[derive(Debug)]
pub(crate) struct DomainIndex {
    /// All of them, in configuration order.
    pub(crate) rules: Vec<RuleIdx>,
    /// Empty if the domain has no index.
    lookups: Vec<Lookup>,
    /// The rules that are in no lookup, and so are candidates for every request.
    unindexed: Vec<RuleIdx>,
    /// Set if there is an index, and metrics count the rules that it excludes.
    pub(crate) exclusions: Option<Exclusions>,
    /// The attribute whose presence marks an evaluation after the response.
    status: AttributeRef,
}

impl DomainIndex {
    /// Indexes each rule by the requirement that it shares with the fewest other rules.
    ///
    /// That requirement is the most selective one. If all rules require `method=GET` and each
    /// requires another `path`, they are indexed by `path`.
    pub(crate) fn new(indices: &[RuleIdx], all: &[Rule], steps: &[Step]) -> Self {
        let is_counted = indices.len() <= MAX_REQUEST_RULES;
        let rules = Vec::from_iter(indices.iter().map(|&index| {
            let at = usize::from(index);
            (index, requirements(&all[at], &steps[at], is_counted))
        }));
        let mut uses = BTreeMap::<&Requirement<'_>, usize>::new();
        for requirement in rules.iter().flat_map(|(_, cases)| cases).flatten() {
            *uses.entry(requirement).or_default() += 1;
        }
        let mut unindexed = Vec::new();
        let mut conditional = Vec::new();
        let mut drafts = BTreeMap::<_, Draft>::new();
        for (rule, cases) in &rules {
            let rarest = cases
                .iter()
                .map(|case| case.iter().min_by_key(|one| uses.get(one)));
            let Some(rarest) = rarest.collect::<Option<Vec<_>>>() else {
                unindexed.push(*rule);
                continue;
            };
            let has_condition = !steps[usize::from(*rule)].only_if.is_empty();
            if has_condition {
                conditional.push(*rule);
            }
            for one in rarest {
                let draft = drafts.entry(one.reading).or_default();
                draft.rules.push(*rule);
                if is_counted && !has_condition {
                    draft.keyed.push(*rule);
                }
                let texts = one.texts.iter();
                draft.texts.extend(texts.map(|text| (text.clone(), *rule)));
            }
        }
        let has_index =
            indices.len() >= RULES_MIN && indices.len() - unindexed.len() >= INDEXED_MIN;
        let drafts = drafts.into_iter().filter(|_| has_index);
        let first = indices.first().map(|first| &steps[usize::from(*first)]);
        Self {
            rules: indices.to_vec(),
            lookups: drafts.map(Lookup::new).collect(),
            unindexed,
            exclusions: (has_index && is_counted).then(|| Exclusions::new(conditional)),
            status: first.map_or(crate::bindings::UNBOUND, |step| step.status),
        }
    }

    /// Evaluates every rule whose skipping metrics count, in place of tallying.
    pub(crate) fn forgo_tallies(&mut self) {
        if self.exclusions.take().is_some() {
            self.lookups.clear();
        }
    }

    /// The rules to evaluate for a request, in configuration order.
    #[inline(always)]
    pub(crate) fn candidates<'c>(
        &'c self,
        scan: Scan,
        values: &(impl Values + ?Sized),
        found: &'c mut Candidates,
    ) -> &'c [RuleIdx] {
        if self.lookups.is_empty() {
            return &self.rules;
        }
        self.search(scan, values, found)
    }

    #[inline(never)]
    fn search<'c>(
        &'c self,
        scan: Scan,
        values: &(impl Values + ?Sized),
        found: &'c mut Candidates,
    ) -> &'c [RuleIdx] {
        if scan == Scan::All || scan == Scan::Indexed && self.exclusions.is_some() {
            return &self.rules;
        }
        found.0.clear();
        for lookup in &self.lookups {
            lookup.find(values, found);
        }
        found.order();
        // With a status, the values describe the response to a request that is counted already.
        if let (Scan::Tallied, Some(exclusions)) = (scan, &self.exclusions)
            && matches!(values.value(STATUS.as_bytes(), self.status), Found::Absent)
        {
            exclusions.count(&found.0);
        }
        if !self.unindexed.is_empty() {
            found.add(&self.unindexed);
            found.order();
        }
        &found.0
    }
}

/// An attribute, and the spellings of its value that count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reading<'r> {
    attribute: AttributeRef,
    kind: Kind,
    name: &'r [u8],
}

/// The parts of a [`Lookup`] while it is built.
#[derive(Default)]
struct Draft {
    rules: Vec<RuleIdx>,
    keyed: Vec<RuleIdx>,
    texts: Vec<(Text, RuleIdx)>,
}

/// Rules that compare the same attribute.
#[derive(Debug)]
struct Lookup {
    name: Box<[u8]>,
    attribute: AttributeRef,
    kind: Kind,
    /// All of them. They are candidates if the attribute is unreadable, because evaluating them is
    /// what reports the failure.
    rules: Vec<RuleIdx>,
    /// Those whose metrics count a request that lacks the attribute.
    keyed: Vec<RuleIdx>,
    trie: Trie,
}

impl Lookup {
    fn new((reading, draft): (Reading<'_>, Draft)) -> Lookup {
        Lookup {
            name: reading.name.into(),
            attribute: reading.attribute,
            kind: reading.kind,
            rules: draft.rules,
            keyed: draft.keyed,
            trie: Trie::new(draft.texts),
        }
    }

    /// Adds the rules for each reading of the attribute's value.
    #[inline(always)]
    fn find(&self, values: &(impl Values + ?Sized), found: &mut Candidates) {
        let value = match values.value(&self.name, self.attribute) {
            Found::Value(value) => value,
            Found::Absent => return found.add(&self.keyed),
            Found::Failed => return found.add(&self.rules),
        };
        if self.kind != Kind::Path {
            self.find_text(value, found);
            if self.kind == Kind::Host {
                self.find_normal_host(value, found);
            }
            return;
        }
        self.find_path(value, found);
        match values.sent_path(self.attribute) {
            SentPath::AsValue => {}
            SentPath::Rewritten(sent) => self.find_path(sent, found),
            SentPath::Unusual(readings) => self.find_readings(readings, found),
            SentPath::Unexamined => self.find_target(value, found),
        }
    }

    #[inline]
    fn find_text(&self, value: &[u8], found: &mut Candidates) {
        self.trie.find(value, value.len(), |byte| *byte, found);
    }

    /// This is out of line, because the normal form takes a kilobyte of the frame.
    #[inline(never)]
    fn find_normal_host(&self, authority: &[u8], found: &mut Candidates) {
        self.find_text(&normal_form::host(authority), found);
    }

    #[inline]
    fn find_path(&self, path: &[u8], found: &mut Candidates) {
        let whole_length = without_final_slashes(path).len();
        self.trie
            .find(path, whole_length, u8::to_ascii_lowercase, found);
    }

    #[cold]
    fn find_readings(&self, readings: &Readings, found: &mut Candidates) {
        for path in readings.all() {
            self.find_path(path, found);
        }
    }

    /// Searches for a path that has not been normalized.
    #[inline(never)]
    fn find_target(&self, target: &[u8], found: &mut Candidates) {
        match Readings::examine(target) {
            Examined::Usual(path) => self.find_path(path, found),
            Examined::Unusual(readings) => self.find_readings(&readings, found),
        }
    }
}

#[inline]
fn without_final_slashes(mut path: &[u8]) -> &[u8] {
    while let [rest @ .., b'/'] = path {
        path = rest;
    }
    path
}

/// A condition on one attribute: its value is one of `texts`, or starts with one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Requirement<'r> {
    reading: Reading<'r>,
    texts: BTreeSet<Text>,
}

impl<'r> Requirement<'r> {
    /// Each text comes with whether it is the whole value. A path matches loosely, so it is indexed
    /// in lower case, and `/api/*` also takes `/api`.
    fn new(reading: Reading<'r>, leading: &[(&[u8], bool)]) -> Self {
        let mut texts = BTreeSet::new();
        for &(text, is_whole) in leading {
            let mut add = |bytes, is_whole| texts.insert(Text { bytes, is_whole });
            if reading.kind != Kind::Path {
                add(text.to_vec(), is_whole);
                continue;
            }
            add(without_final_slashes(text).to_ascii_lowercase(), true);
            if !is_whole {
                add(text.to_ascii_lowercase(), false);
            }
        }
        Requirement { reading, texts }
    }

    fn of_clause(clause: &'r BoundClause) -> Option<Self> {
        let reading = Reading {
            attribute: clause.operand.at,
            kind: clause.kind,
            name: &clause.operand.name,
        };
        Some(Requirement::new(reading, &clause.leading_texts()?))
    }
}

/// For each alternative of a rule's `only_if`, or for the rule if it has none, the requirements
/// without which the rule does not apply.
///
/// If metrics count skipped rules, only those requirements qualify that evaluation tests first.
fn requirements<'r>(rule: &'r Rule, step: &'r Step, is_counted: bool) -> Vec<Vec<Requirement<'r>>> {
    if is_counted && step.has_flag {
        return vec![Vec::new()];
    }
    let has_conditions = !step.only_if.is_empty() || !step.except_if.is_empty();
    let entries = match (is_counted, has_conditions) {
        (false, _) => rule.descriptors.len(),
        (true, false) => 1,
        (true, true) => 0,
    };
    let of_key = Vec::from_iter((0..entries).filter_map(|at| of_entry(rule, step, at)));
    if step.only_if.is_empty() {
        return vec![of_key];
    }
    let cases = step.only_if.alternatives().map(|clauses| {
        let of_clauses = clauses.iter().filter_map(Requirement::of_clause);
        of_key.iter().cloned().chain(of_clauses).collect()
    });
    cases.collect()
}

/// What the entry at this position of a rule's descriptor requires.
fn of_entry<'r>(rule: &'r Rule, step: &'r Step, at: usize) -> Option<Requirement<'r>> {
    let entry = rule.descriptors.get(at)?;
    let bindings = step.bindings.as_ref()?;
    let attribute = *bindings.keys.get(at)?;
    if matches!(attribute, AttributeRef::Path(_)) {
        return Requirement::of_clause(bindings.path_value.alternatives().next()?.first()?);
    }
    let (shape, value) = Shape::of(&entry.value);
    let reading = Reading {
        attribute,
        kind: Kind::Plain,
        name: &entry.key,
    };
    // A fallback stands in for an absent value, so an entry with one requires nothing.
    (shape != Shape::Any && entry.fallback.is_none())
        .then(|| Requirement::new(reading, &[(value, shape == Shape::Exact)]))
}
