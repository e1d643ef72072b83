//! Turns the descriptors that release a slot into a [`Report`] of how the request ended.
//!
//! A rule with `reserve` holds an estimate while a request runs. The caller ends the request with a
//! *release*: descriptors with the entry `gabion_slot`, which may also state a cost in
//! `hits_addend`, attributes for a rule's price, `status` and `upstream`. One slot can cover a
//! *batch* of several *items*, each with a descriptor of its own.
//!
//! The slot may be at another member, and only that member knows which rules and keys have
//! reserved. The report therefore lists costs for whatever may have, and that member picks the most
//! specific:
//!
//! 1. the cost of one key, or the sum of the items that share it (see [`named`]);
//! 2. the cost under one rule, from its price or from the descriptors that match it;
//! 3. the *common* cost, for all other rules.
//!
//! `Amount::Exactly` replaces the estimate. `Amount::AtLeast` is a lower bound, so `AtLeast(0)`
//! leaves the estimate. A report is sent between members, and has room for only
//! `Transfer::PARTS_MAX` costs besides the common one.
// spec: slt-13

mod named;

use std::collections::BTreeMap;

use gabion::http_request::UNSERVED_STATUS_MIN;
use gabion_driver::monotonic_now;
use gabion_pipeline::{Descriptor, Entry, Rules};
use gabion_rule::in_flight::{Report, Transfer};
use gabion_rule::price::{self, Amount, Kind};
use gabion_rule::{RuleIdx, RuleTable};
use gabion_support::throttle::Throttle;

use super::RELEASE_KEY;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest};
use named::{NamedKeys, highest_hits};

/// The value of a descriptor's first entry with `key`, without surrounding white space.
fn value_of<'d>(descriptor: &'d RateLimitDescriptor, key: &str) -> Option<&'d [u8]> {
    let entry = descriptor.entries.iter().find(|entry| entry.key == key)?;
    Some(entry.value.trim_ascii())
}

/// The cost that a descriptor states. A refund is no cost.
fn hits_of(descriptor: &RateLimitDescriptor) -> Option<u64> {
    if descriptor.is_negative_hits {
        return None;
    }
    descriptor.hits_addend
}

fn status_of(descriptor: &RateLimitDescriptor) -> Option<u16> {
    let text = value_of(descriptor, "status")?;
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Whether the entry `upstream` names one; `None` without that entry. Envoy writes `-` for a value
/// that it lacks.
fn has_upstream(descriptor: &RateLimitDescriptor) -> Option<bool> {
    value_of(descriptor, "upstream").map(|name| !matches!(name, b"" | b"-"))
}

/// Whether the request failed or was refused before any upstream received it. Such a request has
/// used nothing, so it is not charged its estimate.
fn is_unserved(descriptor: &RateLimitDescriptor) -> bool {
    // Envoy writes status 0 if there was no response.
    let is_refused = |code: u16| code == 0 || code >= UNSERVED_STATUS_MIN;
    has_upstream(descriptor) == Some(false) && status_of(descriptor).is_none_or(is_refused)
}

/// Whether the descriptors are items of a batch that have ended differently, and not one request.
/// They are if their statuses differ, or if one is unserved while another reached an upstream.
fn are_mixed(descriptors: &[&RateLimitDescriptor]) -> bool {
    let all = descriptors.iter().copied();
    let mut statuses = all.clone().filter_map(status_of);
    statuses
        .next()
        .is_some_and(|first| statuses.any(|status| status != first))
        || (all.clone().any(is_unserved) && all.filter_map(has_upstream).any(|has| has))
}

/// The entries that describe the request, and not its release.
pub(crate) fn attributes_of(descriptor: &RateLimitDescriptor) -> Vec<Entry<'_>> {
    let entries = descriptor
        .entries
        .iter()
        .map(|entry| (&*entry.key, &*entry.value));
    entries
        .filter(|(key, _)| ![RELEASE_KEY, b"status", b"upstream"].contains(key))
        .collect()
}

/// The report of the `descriptors` of a call that name one slot.
///
/// The costs are listed under the numbers by which members name a rule's counters or one key.
pub(super) fn of(
    rules: &impl Rules,
    call: &RateLimitRequest,
    descriptors: &[&RateLimitDescriptor],
) -> Report {
    let all = descriptors.iter().copied();
    let mut report = Report::costing(highest_hits(descriptors));
    // One item's outcome must not decide for a mixed batch, whose items are priced one by one.
    if !are_mixed(descriptors) {
        report.status = all.clone().find_map(status_of);
        report.is_unserved = all.clone().any(is_unserved);
    }
    // Envoy's calls have a `hits_addend` of 1 by default, so only more states a cost.
    if report.cost.is_none() && call.hits_addend > 1 {
        report.cost = Some(call.hits_addend.into());
    }
    // The cost under each rule.
    let named = NamedKeys::of(rules, &call.domain, descriptors);
    let mut costs = named.hits_by_rule();
    if price::any(rules.table()) && !report.is_unserved {
        add_prices(rules, &call.domain, descriptors, report.cost, &mut costs);
    }
    // The costs of single keys.
    let of_keys = named.costs_of_keys(rules.table(), descriptors, report.is_unserved);
    costs.extend(of_keys.uniform);
    // `totals` and `singles` are each key's cost if every descriptor is an item of its own.
    // `others` are the less likely readings, which are cut first.
    let likeliest = [of_keys.totals, of_keys.singles].concat();
    if costs.len() + likeliest.len() + of_keys.others.len() > Transfer::PARTS_MAX {
        // A key whose cost finds no room pays its estimate, and never another key's cost.
        costs.extend(of_keys.rules.iter().map(|rule| (*rule, Amount::AtLeast(0))));
    }
    if costs.len() > Transfer::PARTS_MAX {
        make_most_frequent_common(rules, &call.domain, &mut report, &mut costs);
    }
    // The list is filled in order of importance, since its end may be cut off.
    let common = common_of(&report);
    for (rule, amount) in costs.into_iter().filter(|(_, amount)| *amount != common) {
        report
            .costs
            .extend(rules.table().counter_name(rule).map(|name| (name, amount)));
    }
    // Losing any of these is an error, but losing `others` is not.
    report.costs.extend(likeliest);
    if report.costs.len() > Transfer::PARTS_MAX {
        warn_of_too_many();
    }
    report.costs.extend(of_keys.others);
    report.costs.truncate(Transfer::PARTS_MAX);
    report
}

/// What a report charges the rules that it does not list.
fn common_of(report: &Report) -> Amount {
    report.cost.map_or(Amount::AtLeast(0), Amount::Exactly)
}

/// The rules of a domain that reserve an estimate.
fn reserving<'t>(table: &'t RuleTable, domain: &'t [u8]) -> impl Iterator<Item = RuleIdx> + 't {
    let all = table.rules().iter().zip(0..=RuleIdx::MAX);
    let in_domain = all.filter(move |(rule, _)| rule.domain.as_bytes() == domain);
    let indices = in_domain.map(|(_, index)| index);
    indices.filter(|index| table.reserves(*index))
}

/// Makes room by taking the most frequent cost as the common one, if the other rules can then be
/// listed. Rules that relied on the old common cost get an entry of their own.
fn make_most_frequent_common(
    rules: &impl Rules,
    domain: &[u8],
    report: &mut Report,
    costs: &mut BTreeMap<RuleIdx, Amount>,
) {
    let mut frequencies = BTreeMap::<u64, usize>::new();
    for rule in reserving(rules.table(), domain) {
        if let Amount::Exactly(hits) = costs.entry(rule).or_insert(common_of(report)) {
            *frequencies.entry(*hits).or_default() += 1;
        }
    }
    if let Some((hits, count)) = frequencies.into_iter().max_by_key(|(_, count)| *count)
        && costs.len() - count <= Transfer::PARTS_MAX
    {
        report.cost = Some(hits);
    }
}

#[cold]
fn warn_of_too_many() {
    static THROTTLE: Throttle = Throttle::new();
    if THROTTLE.pass(monotonic_now()) {
        tracing::error!(
            event = "cost_invalid",
            "more than {} rules of a domain or keys of a call differ in their costs, so some were \
             charged their estimate or another rule's cost; split the domain or the call",
            Transfer::PARTS_MAX
        );
    }
}

#[cold]
fn warn_of_unknown_domain() {
    static THROTTLE: Throttle = Throttle::new();
    if THROTTLE.pass(monotonic_now()) {
        tracing::warn!(
            event = "cost_invalid",
            "a release names a domain without rules that hold anything, so its entries were not \
             priced; give it the domain of the call that took the slot"
        );
    }
}

/// Adds the cost under each rule that has a price. Only the member that has the slot knows its
/// rules, so this prices all that could be among them.
///
/// A price that has all its attributes overrides `hits_addend`. A price that lacks some is only a
/// lower bound, and yields to the hits of descriptors that match its rule.
fn add_prices(
    rules: &impl Rules,
    domain: &[u8],
    descriptors: &[&RateLimitDescriptor],
    common: Option<u64>,
    costs: &mut BTreeMap<RuleIdx, Amount>,
) {
    let table = rules.table();
    let entries = Vec::from_iter(descriptors.iter().copied().flat_map(attributes_of));
    // A release with no attributes and a cost of 0 is how callers end a request that never began.
    // Such a request is free, whatever the prices are.
    if entries.is_empty() && common == Some(0) {
        return;
    }
    let mut all = table.rules().iter().zip(0..=RuleIdx::MAX);
    if !entries.is_empty()
        && !all.any(|(rule, index)| rule.domain.as_bytes() == domain && table.holds(index))
    {
        warn_of_unknown_domain();
    }
    let mut lacking = Vec::new();
    // `true` says that the values decide a real charge, rather than an explanation.
    Descriptor(&entries).with_attributes_of(table, true, |values| {
        for index in reserving(table, domain) {
            let amount = price::of_request(table, index, Kind::Cost, values, |name| {
                if !entries.is_empty() && !costs.contains_key(&index) {
                    lacking.push((index, name.to_owned()));
                }
            });
            match amount {
                Some(Amount::AtLeast(hits)) => {
                    let hits = hits.max(common.unwrap_or(0));
                    costs.entry(index).or_insert(Amount::AtLeast(hits));
                }
                Some(exact) => {
                    costs.insert(index, exact);
                }
                None => {}
            }
        }
    });
    // `lacking` has the rules whose price missed an attribute. If another rule got a complete cost,
    // those rules may simply not apply to this request. They are then reported only if the
    // attribute was sent, which means that its value is invalid.
    let fits_any = costs
        .values()
        .any(|cost| matches!(cost, Amount::Exactly(_)));
    for (rule, name) in lacking {
        if !fits_any || entries.iter().any(|(key, _)| *key == name.as_bytes()) {
            rules.report_invalid_price(rule, &name);
        }
    }
}
