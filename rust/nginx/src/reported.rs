//! What a request's costs need from before a redirect. spec: slt-16
//!
//! nginx replaces the URI then, and forgets an upstream's headers if there is another one.

use std::collections::BTreeMap;

use gabion::rule::internal::price::{Kind, Price};
use gabion::rule::RuleIdx;

use crate::catalog::Catalog;
use crate::cost::{is_among, is_upstream_header};
use crate::words::variables;

/// The variables that a redirect replaces.
const OF_URI: [&str; 5] = ["arg_", "args", "document_uri", "query_string", "uri"];

/// Identifies an upstream of one request.
pub(crate) type Upstream = usize;

struct Entry {
    upstream: Upstream,
    rule: RuleIdx,
    cost: u64,
}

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
    pub(crate) fn of(catalog: &Catalog, rule: RuleIdx) -> Self {
        let mut all = Self::default();
        let Some(price) = Price::of(catalog.table.extensions(rule), Kind::Cost) else {
            return all;
        };
        let attributes = catalog.table.attributes().attributes();
        let names = Vec::from_iter(price.names().flat_map(|name| attributes.sources_of(name)));
        let sources = catalog.sources.iter().enumerate();
        for (slot, source) in sources.filter(|(_, source)| names.contains(&source.name)) {
            let read = variables(&source.template);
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

/// Those of one life cycle.
pub(crate) struct Reported {
    /// The upstream that had answered before the life cycle began.
    foreign: Option<Upstream>,
    entries: Vec<Entry>,
    /// The attributes that prices take from the URI, by slot, as they were when it began.
    of_uri: Given,
    /// Those that they take from each upstream, oldest first.
    of_upstreams: Vec<(Upstream, PricedHeader, Vec<u8>)>,
}

impl Reported {
    pub(crate) fn after(foreign: Option<Upstream>, of_uri: Given) -> Self {
        Self {
            foreign,
            entries: Vec::new(),
            of_uri,
            of_upstreams: Vec::new(),
        }
    }

    /// Keeps a cost, once. A request may pass several locations before its next upstream.
    pub(crate) fn keep(&mut self, upstream: Upstream, rule: RuleIdx, cost: u64) {
        let mut entries = self.entries.iter();
        let is_known = entries.any(|entry| entry.upstream == upstream && entry.rule == rule);
        if !is_known && self.foreign != Some(upstream) {
            self.entries.push(Entry {
                upstream,
                rule,
                cost,
            });
        }
    }

    /// The same for an attribute of a price.
    pub(crate) fn keep_header(&mut self, upstream: Upstream, header: PricedHeader, value: &[u8]) {
        let mut all = self.of_upstreams.iter();
        let is_known = all.any(|(from, own, _)| *from == upstream && own.slot == header.slot);
        if !is_known && self.foreign != Some(upstream) {
            self.of_upstreams.push((upstream, header, value.to_vec()));
        }
    }

    /// The attributes that prices read in place of the `present` upstream's and the present URI's.
    /// Amounts form a list, which a price adds up. Of other values the latest holds.
    pub(crate) fn given(
        &self,
        present: Option<Upstream>,
        read: impl Fn(usize) -> Vec<u8>,
    ) -> Given {
        let mut all = BTreeMap::from_iter(self.of_uri.iter().cloned());
        let latest_first = self.of_upstreams.iter().rev();
        for (_, header, earlier) in latest_first.filter(|(from, ..)| Some(*from) != present) {
            let value = all.entry(header.slot).or_insert_with(|| read(header.slot));
            if value.is_empty() {
                value.clone_from(earlier);
            } else if header.is_amount && !earlier.is_empty() {
                *value = [value, &b", "[..], earlier].concat();
            }
        }
        all.into_iter().collect()
    }

    /// The sum of a rule's costs at the upstreams before the `present` one, if any reported one.
    pub(crate) fn before(&self, present: Option<Upstream>, rule: RuleIdx) -> Option<u64> {
        self.entries
            .iter()
            .filter(|entry| entry.rule == rule && Some(entry.upstream) != present)
            .map(|entry| entry.cost)
            .reduce(u64::saturating_add)
    }
}
