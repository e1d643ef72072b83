//! Prices the release of a batch key by key, so that each key pays for its own items.
//!
//! A release's descriptors go through rule selection again, which shows the counters that they
//! *name*. For example, a batch reserves for Ann twice and for Bob once, and its release has three
//! descriptors:
//!
//! ```text
//! user=ann hits=10, user=ann hits=30   a total of 40, if Ann's key has two reservations
//!                                      30, the highest, for any other number of them
//! user=bob hits=5                      5 for Bob's key
//! ```
//!
//! Ann's key gets two entries because her descriptors may be two items, or two descriptions of one.
//! Only the member that has the slot knows how many items have reserved. A total's name includes
//! its number of items, so that member finds only the total that fits.

use std::collections::{BTreeMap, BTreeSet};

use gabion::http_request::CLIENT_CLOSED;
use gabion_pipeline::{Batch, Descriptor, Rules};
use gabion_rule::in_flight::Report;
use gabion_rule::price::{self, Amount, Kind};
use gabion_rule::{Key, RuleIdx, RuleTable};

use super::{are_mixed, attributes_of, hits_of, is_unserved, status_of};
use crate::protocol::RateLimitDescriptor;

type Descriptors<'d> = Vec<&'d RateLimitDescriptor>;
/// The descriptors that name each key of one rule.
type Keys<'d> = BTreeMap<Key, Descriptors<'d>>;

/// For each rule that reserves, the keys that a release names.
pub(super) struct NamedKeys<'d>(BTreeMap<RuleIdx, Keys<'d>>);

/// The highest cost that any of the descriptors states.
pub(super) fn highest_hits(descriptors: &[&RateLimitDescriptor]) -> Option<u64> {
    descriptors.iter().copied().filter_map(hits_of).max()
}

impl<'d> NamedKeys<'d> {
    /// Groups the descriptors of one release by rule and key.
    pub(super) fn of(
        rules: &impl Rules,
        domain: &[u8],
        descriptors: &[&'d RateLimitDescriptor],
    ) -> Self {
        let mut named = NamedKeys(BTreeMap::new());
        for descriptor in descriptors {
            let entries = attributes_of(descriptor);
            // A descriptor without attributes names no key. If the only descriptor states no hits,
            // there is no cost to assign to its keys.
            if entries.is_empty() || descriptors.len() == 1 && hits_of(descriptor).is_none() {
                continue;
            }
            // Only the keys of this selection are used, and nothing is charged.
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
    pub(super) fn hits_by_rule(&self) -> BTreeMap<RuleIdx, Amount> {
        let costs = self.0.iter().filter_map(|(rule, keys)| {
            let hits = keys.values().filter_map(|items| highest_hits(items));
            Some((*rule, Amount::Exactly(hits.max()?)))
        });
        costs.collect()
    }

    /// The costs of single keys, among `all` descriptors of the release. A descriptor that names no
    /// key of a rule applies to each of that rule's keys. `is_unserved` says that the request ended
    /// before any upstream received it, and so has used nothing.
    pub(super) fn costs_of_keys(
        &self,
        table: &RuleTable,
        all: &[&RateLimitDescriptor],
        is_unserved: bool,
    ) -> KeyCosts {
        let mut costs = KeyCosts::default();
        // With one descriptor, the cost under each rule says everything.
        if all.len() == 1 {
            return costs;
        }
        for (&rule, keys) in &self.0 {
            let Some(name) = table.counter_name(rule) else {
                continue;
            };
            let mut shared = all.to_vec();
            shared.retain(|descriptor| !keys.values().any(|items| items.contains(descriptor)));
            let pricing = Pricing {
                table,
                rule,
                shared,
                is_unserved,
                has_hits: highest_hits(all).is_some(),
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

/// Entries of [`Report::costs`]. Each `u64` is the name under which the slot's member looks up a
/// key's cost or a total.
#[derive(Default)]
pub(super) struct KeyCosts {
    /// The rules whose keys all cost the same, and so take one entry.
    pub(super) uniform: Vec<(RuleIdx, Amount)>,
    /// The rules that have an entry in `totals` or `singles`.
    pub(super) rules: BTreeSet<RuleIdx>,
    /// The sum for each key that several descriptors name, if each descriptor is an item.
    pub(super) totals: Vec<(u64, Amount)>,
    /// The likeliest cost of each other key.
    pub(super) singles: Vec<(u64, Amount)>,
    /// The alternatives that apply if fewer items have reserved. They are the first to be left out
    /// of a full report.
    pub(super) others: Vec<(u64, Amount)>,
}

impl KeyCosts {
    /// Adds the costs of one rule's keys. `name` identifies the rule's counters between members.
    fn add(&mut self, pricing: &Pricing<'_>, name: u64, keys: &Keys<'_>) {
        for (&key, items) in keys {
            // The likeliest reading comes first: every descriptor is an item. Then only the
            // narrowest descriptors are items, and finally all describe one item.
            let mut candidates = Vec::from_iter(pricing.total(name, key, items));
            let likeliest = if candidates.is_empty() {
                &mut self.singles
            } else {
                &mut self.totals
            };
            let narrowest = narrowest(items);
            if narrowest.len() < items.len() {
                candidates.extend(pricing.total(name, key, &narrowest));
            }
            // For a rule's only key, the cost under the rule already covers this reading, unless
            // the items have ended differently.
            if keys.len() > 1 || pricing.is_mixed {
                let cost = pricing.cost(items);
                candidates.extend(cost.map(|cost| (Report::name_of(name, key), cost)));
            }
            if let [first, rest @ ..] = &candidates[..] {
                self.rules.insert(pricing.rule);
                likeliest.push(*first);
                self.others.extend(rest);
            }
        }
    }
}

/// The descriptors with the fewest entries. The others may be meant for rules with longer keys.
fn narrowest<'d>(descriptors: &[&'d RateLimitDescriptor]) -> Descriptors<'d> {
    let fewest = descriptors.iter().map(|item| item.entries.len()).min();
    let all = descriptors.iter().copied();
    all.filter(|item| Some(item.entries.len()) == fewest)
        .collect()
}

/// What the descriptors of a release cost under one rule.
struct Pricing<'d> {
    table: &'d RuleTable,
    rule: RuleIdx,
    /// The descriptors that name none of the rule's keys, and so apply to all of them. Their hits
    /// are the *shared* hits.
    shared: Descriptors<'d>,
    is_unserved: bool,
    /// Whether any descriptor has hits, which replace those of the call.
    has_hits: bool,
    /// Whether the items have ended differently. Otherwise the report has one status, which the
    /// slot's member judges.
    is_mixed: bool,
}

impl Pricing<'_> {
    /// Whether each of these items of a mixed batch has a status that the rule does not charge. A
    /// hang-up, status 0 or 499, is always charged.
    // spec: slt-8
    fn is_waived(&self, items: &[&RateLimitDescriptor]) -> bool {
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
        let mut statuses = items.iter().copied().map(status_of);
        self.is_mixed && statuses.all(|status| status.is_some_and(is_free))
    }

    /// The cost of one item, which these descriptors describe; `None` if the call's own hits apply.
    fn cost(&self, items: &[&RateLimitDescriptor]) -> Option<Amount> {
        if self.is_waived(items) {
            return Some(Amount::Exactly(0));
        }
        // An item that no upstream received pays only what it states.
        if self.is_mixed && items.iter().copied().all(is_unserved) {
            return Some(Amount::Exactly(highest_hits(items).unwrap_or(0)));
        }
        let price = if self.is_unserved {
            None
        } else {
            price_of(self.table, self.rule, &[items, &self.shared].concat())
        };
        // A complete price comes first, then the item's own hits, then the shared hits. An
        // incomplete price is a lower bound. Without any of these, the item pays its estimate if
        // other descriptors state hits.
        let shared_hits = highest_hits(&self.shared);
        Some(match (price, highest_hits(items), shared_hits) {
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
        if keys.len() < 2 || keys.values().any(|items| items.len() > 1) {
            return None;
        }
        let mut costs = keys.values().map(|items| self.cost(items));
        let first = costs.next()??;
        costs.all(|cost| cost == Some(first)).then_some(first)
    }

    /// The entry for the sum of several items that share a key, unless none has a cost. Its name
    /// also says how many items are *unreported*, which pay their part of the estimate.
    fn total(&self, name: u64, key: Key, items: &[&RateLimitDescriptor]) -> Option<(u64, Amount)> {
        if items.len() < 2 {
            return None;
        }
        let mut costs = Vec::from_iter(items.chunks(1).filter_map(|item| self.cost(item)));
        // `AtLeast(0)` leaves the estimate, so such an item counts as unreported.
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

/// The rule's price, on the attributes of all these descriptors together; `None` if it has none. It
/// is only a lower bound if an attribute is missing.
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
