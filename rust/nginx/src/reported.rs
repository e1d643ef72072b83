//! What a request's costs need from before a redirect. spec: slt-16
//!
//! nginx replaces the URI then, and forgets an upstream's headers if there is another one.

use gabion::rule::internal::price::{Kind, Price};
use gabion::rule::RuleIdx;

use crate::catalog::Catalog;
use crate::cost::is_upstream_header;
use crate::evaluate::Variable;
use crate::lint::timing::{Inputs, UriUse};

/// Identifies an upstream of one request.
pub(crate) type Upstream = usize;

/// An attribute that a price takes from an upstream's headers.
#[derive(Clone, Copy)]
pub(crate) struct PricedHeader {
    pub(crate) slot: usize,
    /// Otherwise it selects a weight.
    pub(crate) is_amount: bool,
}

/// What a rule's cost reads that a redirect can change.
#[derive(Default)]
pub(crate) struct CostInputs {
    /// The maps of the URI. Evaluating them at admission is enough.
    pub(crate) cached: Vec<Variable>,
    /// The attributes that read the URI itself, by slot.
    pub(crate) copied: Vec<usize>,
    pub(crate) headers: Vec<PricedHeader>,
}

impl CostInputs {
    /// `own_cost` is the template of its `cost=`.
    pub(crate) fn of(
        catalog: &Catalog,
        rule: RuleIdx,
        own_cost: Option<&String>,
        inputs: &Inputs,
    ) -> Self {
        let mut all = Self::default();
        if own_cost.is_some_and(|cost| inputs.use_of_uri(cost) == UriUse::Cached) {
            all.cached.push(Variable::Cost(rule));
        }
        let Some(price) = Price::of(catalog.table.extensions(rule), Kind::Cost) else {
            return all;
        };
        let attributes = catalog.table.attributes().attributes();
        let names = Vec::from_iter(price.names().flat_map(|name| attributes.sources_of(name)));
        let sources = catalog.sources.iter().enumerate();
        for (slot, source) in sources.filter(|(_, source)| names.contains(&source.name)) {
            match inputs.use_of_uri(&source.template) {
                UriUse::Cached => all.cached.push(Variable::Attribute(slot)),
                UriUse::Direct => all.copied.push(slot),
                UriUse::None if is_upstream_header(&source.template) => {
                    let is_amount = price.names().any(|name| name == source.name);
                    all.headers.push(PricedHeader { slot, is_amount });
                }
                UriUse::None => {}
            }
        }
        all
    }
}

/// Attributes, by slot.
pub(crate) type Given = Vec<(usize, Vec<u8>)>;

/// What one upstream has reported.
#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) upstream: Upstream,
    /// Whether its report, if it has one, leaves out work: that of the fallback which has taken its
    /// place, or of an upstream that has not answered.
    pub(crate) is_superseded: bool,
    /// Those of rules with `cost=`.
    pub(crate) costs: Vec<(RuleIdx, u64)>,
    /// Every header that a price reads. A missing one is empty.
    pub(crate) headers: Vec<(PricedHeader, Vec<u8>)>,
}

impl Answer {
    pub(crate) fn cost(&self, rule: RuleIdx) -> Option<u64> {
        let (_, cost) = self.costs.iter().find(|(own, _)| *own == rule)?;
        Some(*cost)
    }
}

/// The answers of one life cycle.
pub(crate) struct Reported {
    /// The upstream that had answered before the life cycle began.
    foreign: Option<Upstream>,
    /// The attributes that prices take from the URI, as they were when it began.
    of_uri: Given,
    /// Oldest first.
    answers: Vec<Answer>,
}

impl Reported {
    pub(crate) fn after(foreign: Option<Upstream>, of_uri: Given) -> Self {
        Self {
            foreign,
            of_uri,
            answers: Vec::new(),
        }
    }

    /// Keeps an answer, once. A request may pass several locations before its next upstream.
    pub(crate) fn keep(&mut self, answer: &Answer) {
        let is_known = self
            .answers
            .iter()
            .any(|own| own.upstream == answer.upstream);
        if !is_known && self.foreign != Some(answer.upstream) {
            self.answers.push(answer.clone());
        }
    }

    pub(crate) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    /// The present upstream has not answered, so the earlier reports are not the whole cost.
    pub(crate) fn supersede(&mut self) {
        if let Some(latest) = self.answers.last_mut() {
            latest.is_superseded = true;
        }
    }

    /// The answers of the upstreams before the `present` one, latest first.
    pub(crate) fn before(&self, present: Option<Upstream>) -> impl Iterator<Item = &Answer> {
        let all = self.answers.iter().rev();
        all.filter(move |answer| Some(answer.upstream) != present)
    }

    /// Those since the last that failed. The `present` upstream need not repeat their reports.
    pub(crate) fn standing(&self, present: Option<Upstream>) -> impl Iterator<Item = &Answer> {
        self.before(present).take_while(|own| !own.is_superseded)
    }

    /// The attributes for the price of the `present` upstream, whose headers `read` gives.
    pub(crate) fn given<'v>(
        &self,
        present: Option<Upstream>,
        read: impl Fn(usize) -> &'v [u8],
    ) -> Given {
        let mut all = self.of_uri.clone();
        let standing = self.standing(present).count();
        for (age, answer) in self.before(present).enumerate() {
            for (header, value) in &answer.headers {
                let is_known = all.iter().any(|(slot, _)| *slot == header.slot);
                if is_known || value.is_empty() || !read(header.slot).is_empty() {
                    continue;
                }
                if header.is_amount && age < standing {
                    all.push((header.slot, b"0".to_vec()));
                } else if !header.is_amount && !answer.is_superseded {
                    all.push((header.slot, value.clone()));
                }
            }
        }
        all
    }
}
