//! Finds the counters that the descriptors of a release name by their keys.

use std::collections::{BTreeMap, BTreeSet};

use gabion::internal::http::CLIENT_CLOSED;
use gabion::pipeline::{Batch, Descriptor, Rules};
use gabion::rule::in_flight::Report;
use gabion::rule::price::{self, Amount, Kind};
use gabion::rule::{Key, RuleIdx, RuleTable};

use super::{are_mixed, attributes_of, hits_of, is_unserved, status_of};
use crate::protocol::RateLimitDescriptor;

type Descriptors<'d> = Vec<&'d RateLimitDescriptor>;
type Keys<'d> = BTreeMap<Key, Descriptors<'d>>;

/// The descriptors that have a key of a rule that reserves.
pub(super) struct Named<'d>(BTreeMap<RuleIdx, Keys<'d>>);

fn highest(descriptors: &[&RateLimitDescriptor]) -> Option<u64> {
    descriptors.iter().copied().filter_map(hits_of).max()
}

impl<'d> Named<'d> {
    pub(super) fn of(
        rules: &impl Rules,
        domain: &[u8],
        descriptors: &[&'d RateLimitDescriptor],
    ) -> Self {
        let mut named = Named(BTreeMap::new());
        for descriptor in descriptors {
            let entries = attributes_of(descriptor);
            if entries.is_empty() || descriptors.len() == 1 && hits_of(descriptor).is_none() {
                continue;
            }
            let mut batch = Batch::default();
            batch.select(
                rules,
                |_, _, _| {},
                |selector| {
                    selector.cost.hits = 0;
                    selector.descriptor(domain, Descriptor(&entries));
                },
            );
            for check in batch.checks.iter().filter(|check| check.reserves()) {
                let keys = named.0.entry(check.rule).or_default();
                keys.entry(check.key).or_default().push(descriptor);
            }
        }
        named
    }

    /// For each rule, the most hits that any of its descriptors has.
    pub(super) fn highest_hits(&self) -> BTreeMap<RuleIdx, Amount> {
        let costs = self.0.iter().filter_map(|(rule, keys)| {
            let hits = keys.values().filter_map(|own| highest(own)).max()?;
            Some((*rule, Amount::Exactly(hits)))
        });
        costs.collect()
    }

    /// The costs of single counters. A descriptor without a key of a rule is about each of them.
    pub(super) fn costs_of_keys(
        &self,
        table: &RuleTable,
        all: &[&RateLimitDescriptor],
        is_unserved: bool,
    ) -> KeyCosts {
        let mut costs = KeyCosts::default();
        if all.len() == 1 {
            return costs;
        }
        for (&rule, keys) in &self.0 {
            let Some(name) = table.counter_name(rule) else {
                continue;
            };
            let mut shared = all.to_vec();
            shared.retain(|descriptor| !keys.values().any(|own| own.contains(descriptor)));
            let pricing = Pricing {
                table,
                rule,
                shared,
                is_unserved,
                has_hits: highest(all).is_some(),
                is_mixed: are_mixed(all),
            };
            match pricing.uniform_cost(keys) {
                Some(cost) => costs.uniform.push((rule, cost)),
                None => costs.add(&pricing, name, keys),
            }
        }
        costs
    }
}

/// Entries of [`Report::costs`].
#[derive(Default)]
pub(super) struct KeyCosts {
    /// The rules whose keys all cost the same, and so take one entry.
    pub(super) uniform: Vec<(RuleIdx, Amount)>,
    /// The rules that have any of the following.
    pub(super) rules: BTreeSet<RuleIdx>,
    /// One for each key that items share, which takes each descriptor for an item.
    pub(super) totals: Vec<(u64, Amount)>,
    /// One for each other key.
    pub(super) singles: Vec<(u64, Amount)>,
    /// Those that apply if fewer items have reserved.
    pub(super) others: Vec<(u64, Amount)>,
}

impl KeyCosts {
    fn add(&mut self, pricing: &Pricing<'_>, name: u64, keys: &Keys<'_>) {
        for (&key, own) in keys {
            // Only the member that has the slot knows how many items have reserved.
            let mut readings = Vec::from_iter(pricing.total(name, key, own));
            let likeliest = if readings.is_empty() {
                &mut self.singles
            } else {
                &mut self.totals
            };
            let narrowest = narrowest(own);
            if narrowest.len() < own.len() {
                readings.extend(pricing.total(name, key, &narrowest));
            }
            if keys.len() > 1 || pricing.is_mixed {
                let cost = pricing.cost(own);
                readings.extend(cost.map(|cost| (Report::name_of(name, key), cost)));
            }
            if let [first, rest @ ..] = &readings[..] {
                self.rules.insert(pricing.rule);
                likeliest.push(*first);
                self.others.extend(rest);
            }
        }
    }
}

/// The descriptors with the fewest entries. The others may be meant for rules with longer keys.
fn narrowest<'d>(descriptors: &[&'d RateLimitDescriptor]) -> Descriptors<'d> {
    let fewest = descriptors.iter().map(|own| own.entries.len()).min();
    let all = descriptors.iter().copied();
    all.filter(|own| Some(own.entries.len()) == fewest)
        .collect()
}

/// What the descriptors of a release cost under one rule.
struct Pricing<'d> {
    table: &'d RuleTable,
    rule: RuleIdx,
    /// Those that have none of its keys.
    shared: Descriptors<'d>,
    is_unserved: bool,
    /// Whether any descriptor has hits, which replace those of the call.
    has_hits: bool,
    /// Whether the items have ended differently. Otherwise the slot's member judges that.
    is_mixed: bool,
}

impl Pricing<'_> {
    /// Whether each of these items has a status that the rule does not charge. spec: slt-8
    fn is_waived(&self, own: &[&RateLimitDescriptor]) -> bool {
        let Some(charge) = self
            .table
            .rule(self.rule)
            .and_then(|rule| rule.charge.as_ref())
        else {
            return false;
        };
        let is_free = |status: u16| {
            ![0, CLIENT_CLOSED].contains(&status) && !charge.fits(status.to_string().as_bytes())
        };
        self.is_mixed && own.iter().all(|item| status_of(item).is_some_and(is_free))
    }

    /// `None` if the call's own hits apply.
    fn cost(&self, own: &[&RateLimitDescriptor]) -> Option<Amount> {
        if self.is_waived(own) {
            return Some(Amount::Exactly(0));
        }
        if self.is_mixed && own.iter().copied().all(is_unserved) {
            return Some(Amount::Exactly(highest(own).unwrap_or(0)));
        }
        let price = if self.is_unserved {
            None
        } else {
            price_of(self.table, self.rule, &[own, &self.shared].concat())
        };
        Some(match (price, highest(own), highest(&self.shared)) {
            (Some(Amount::Exactly(hits)), ..) | (_, Some(hits), _) | (None, _, Some(hits)) => {
                Amount::Exactly(hits)
            }
            (Some(Amount::AtLeast(hits)), _, common) => {
                Amount::AtLeast(hits.max(common.unwrap_or(0)))
            }
            (None, None, None) if !self.has_hits => return None,
            (None, None, None) => Amount::AtLeast(0),
        })
    }

    /// The cost of each of several keys, if each has one item and they do not differ.
    fn uniform_cost(&self, keys: &Keys<'_>) -> Option<Amount> {
        if keys.len() < 2 || keys.values().any(|own| own.len() > 1) {
            return None;
        }
        let mut costs = keys.values().map(|own| self.cost(own));
        let first = costs.next()??;
        costs.all(|own| own == Some(first)).then_some(first)
    }

    /// The sum of several items that share a key, unless none has a cost.
    fn total(&self, name: u64, key: Key, items: &[&RateLimitDescriptor]) -> Option<(u64, Amount)> {
        if items.len() < 2 {
            return None;
        }
        let mut costs = Vec::from_iter(items.chunks(1).filter_map(|item| self.cost(item)));
        costs.retain(|cost| *cost != Amount::AtLeast(0));
        // A request that nobody has served pays no estimate.
        let unreported = if self.is_unserved {
            0
        } else {
            items.len() - costs.len()
        };
        let total = costs.into_iter().reduce(Amount::plus)?;
        Some((
            Report::name_of_total(name, key, items.len(), unreported),
            total,
        ))
    }
}

fn price_of(
    table: &RuleTable,
    rule: RuleIdx,
    descriptors: &[&RateLimitDescriptor],
) -> Option<Amount> {
    let entries = Vec::from_iter(descriptors.iter().copied().flat_map(attributes_of));
    Descriptor(&entries).with_attributes_of(table, true, |values| {
        price::of_request(table, rule, Kind::Cost, values, |_| {})
    })
}
