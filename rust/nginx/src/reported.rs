//! What a request's costs need from before a redirect. spec: slt-16
//!
//! nginx replaces the URI then, and forgets an upstream's headers if there is another one.

use gabion::rule::internal::price::{Kind, Price};
use gabion::rule::RuleIdx;

use crate::catalog::Catalog;
use crate::cost::{is_among, is_upstream_header};
use crate::lint::timing::Inputs;
use crate::words::variables;

/// The variables that a redirect replaces.
const OF_URI: [&str; 5] = ["arg_", "args", "document_uri", "query_string", "uri"];

/// Identifies an upstream of one request.
pub(crate) type Upstream = usize;

/// An attribute that a price takes from an upstream's headers.
#[derive(Clone, Copy)]
pub(crate) struct PricedHeader {
    pub(crate) slot: usize,
    /// Otherwise it selects a weight.
    pub(crate) is_amount: bool,
}

/// The attributes of a rule's `cost` in a policy that a redirect can change.
#[derive(Default)]
pub(crate) struct PriceInputs {
    pub(crate) slots_of_uri: Vec<usize>,
    pub(crate) headers: Vec<PricedHeader>,
}

impl PriceInputs {
    pub(crate) fn of(catalog: &Catalog, rule: RuleIdx, inputs: Option<&Inputs>) -> Self {
        let mut all = Self::default();
        let Some(price) = Price::of(catalog.table.extensions(rule), Kind::Cost) else {
            return all;
        };
        let attributes = catalog.table.attributes().attributes();
        let names = Vec::from_iter(price.names().flat_map(|name| attributes.sources_of(name)));
        let sources = catalog.sources.iter().enumerate();
        for (slot, source) in sources.filter(|(_, source)| names.contains(&source.name)) {
            let read = match inputs {
                Some(inputs) => inputs.behind_maps(&source.template),
                None => variables(&source.template),
            };
            if is_upstream_header(&source.template) {
                let is_amount = price.names().any(|name| name == source.name);
                all.headers.push(PricedHeader { slot, is_amount });
            } else if read.iter().all(|name| is_among(name, &OF_URI)) {
                all.slots_of_uri.push(slot);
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
    /// Whether it failed and a fallback does its work, which then owes a report of its own.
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

    /// The answers of the upstreams before the `present` one, latest first.
    pub(crate) fn before(&self, present: Option<Upstream>) -> impl Iterator<Item = &Answer> {
        let all = self.answers.iter().rev();
        all.filter(move |answer| Some(answer.upstream) != present)
    }

    /// The attributes for the price of the `present` upstream, whose headers `read` gives. It need
    /// not repeat what an earlier one has reported.
    pub(crate) fn given<'v>(
        &self,
        present: Option<Upstream>,
        read: impl Fn(usize) -> &'v [u8],
    ) -> Given {
        let mut all = self.of_uri.clone();
        for answer in self.before(present).filter(|own| !own.is_superseded) {
            for (header, value) in &answer.headers {
                let is_known = all.iter().any(|(slot, _)| *slot == header.slot);
                if !is_known && !value.is_empty() && read(header.slot).is_empty() {
                    let value = if header.is_amount { &b"0"[..] } else { value };
                    all.push((header.slot, value.to_vec()));
                }
            }
        }
        all
    }
}
