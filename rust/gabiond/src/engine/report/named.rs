//! Finds the counters that the descriptors of a release name by their keys.

use std::collections::{BTreeMap, BTreeSet};

use gabion::pipeline::{Batch, Descriptor, Rules};
use gabion::rule::internal::in_flight::Report;
use gabion::rule::internal::price::{self, Amount, Kind};
use gabion::rule::{Key, RuleIdx, RuleTable};

use super::{attributes_of, hits_of};
use crate::protocol::RateLimitDescriptor;

type Descriptors<'d> = Vec<&'d RateLimitDescriptor>;

/// The descriptors that have a key of a rule that reserves.
pub(super) struct Named<'d>(BTreeMap<RuleIdx, BTreeMap<Key, Descriptors<'d>>>);

fn highest(descriptors: &[&RateLimitDescriptor]) -> Option<u64> {
    descriptors.iter().copied().filter_map(hits_of).max()
}

fn names(descriptor: &RateLimitDescriptor) -> BTreeSet<&[u8]> {
    let entries = attributes_of(descriptor).into_iter();
    entries.map(|(name, _)| name).collect()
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

    /// The cost of each key of the rules that have several, and the total of each key that the
    /// items of a batch share. A descriptor without a key of a rule is about each of them.
    pub(super) fn costs_of_keys(
        &self,
        table: &RuleTable,
        all: &[&RateLimitDescriptor],
        is_unserved: bool,
    ) -> Vec<(u64, Amount)> {
        let mut costs = Vec::new();
        if all.len() == 1 {
            return costs;
        }
        for (&rule, keys) in &self.0 {
            let Some(name) = table.counter_name(rule) else {
                continue;
            };
            let mut shared = all.to_vec();
            shared.retain(|descriptor| !keys.values().any(|own| own.contains(descriptor)));
            let cost = |own: &[&RateLimitDescriptor]| {
                let price = if is_unserved {
                    None
                } else {
                    price_of(table, rule, &[own, &shared].concat())
                };
                Some(match (price, highest(own), highest(&shared)) {
                    (Some(Amount::Exactly(hits)), ..)
                    | (_, Some(hits), _)
                    | (None, _, Some(hits)) => Amount::Exactly(hits),
                    (Some(Amount::AtLeast(hits)), _, common) => {
                        Amount::AtLeast(hits.max(common.unwrap_or(0)))
                    }
                    // The call's own hits apply, unless another key's have replaced them.
                    (None, None, None) if highest(all).is_none() => return None,
                    (None, None, None) => Amount::AtLeast(0),
                })
            };
            for (&key, own) in keys {
                if keys.len() > 1 {
                    costs.extend(cost(own).map(|cost| (Report::name_of(name, key), cost)));
                }
                if own.len() > 1 && own.iter().all(|each| names(each) == names(own[0])) {
                    let total = own.chunks(1).filter_map(cost).reduce(Amount::plus);
                    costs.extend(total.map(|total| (Report::name_of_total(name, key), total)));
                }
            }
        }
        costs
    }
}

fn price_of(
    table: &RuleTable,
    rule: RuleIdx,
    descriptors: &[&RateLimitDescriptor],
) -> Option<Amount> {
    let entries = Vec::from_iter(descriptors.iter().copied().flat_map(attributes_of));
    Descriptor(&entries).with_attributes(table, |values| {
        price::of_request(table, rule, Kind::Cost, values, |_| {})
    })
}
