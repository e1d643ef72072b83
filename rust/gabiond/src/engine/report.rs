//! Reads what the descriptors that release a slot say about the end of its request. spec: slt-13

use std::collections::BTreeMap;

use gabion::internal::http::UNSERVED_STATUS_MIN;
use gabion::pipeline::{Batch, Descriptor, Entry, Rules};
use gabion::rule::internal::in_flight::{Report, Transfer};
use gabion::rule::internal::price::{self, Amount, Kind};
use gabion::rule::RuleIdx;

use super::returns::RELEASE_KEY;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest};

/// The value of a descriptor's first entry with `key`, without surrounding white space.
fn value_of<'d>(descriptor: &'d RateLimitDescriptor, key: &str) -> Option<&'d [u8]> {
    let entry = descriptor.entries.iter().find(|entry| entry.key == key)?;
    Some(entry.value.trim_ascii())
}

fn hits_of(descriptor: &RateLimitDescriptor) -> Option<u64> {
    if descriptor.is_negative_hits {
        return None;
    }
    descriptor.hits_addend
}

/// The entries that describe the request, and not its release.
fn attributes_of(descriptor: &RateLimitDescriptor) -> Vec<Entry<'_>> {
    let entries = descriptor
        .entries
        .iter()
        .map(|entry| (&*entry.key, &*entry.value));
    entries
        .filter(|(key, _)| ![RELEASE_KEY, b"status", b"upstream"].contains(key))
        .collect()
}

/// The report of the `descriptors` of a call that name one slot.
pub(super) fn of(
    rules: &impl Rules,
    call: &RateLimitRequest,
    descriptors: &[&RateLimitDescriptor],
) -> Report {
    let mut report = Report::default();
    for descriptor in descriptors {
        let status = value_of(descriptor, "status")
            .and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        // Envoy writes `-` for a value that it lacks, and status 0 if there was no response.
        let has_no_upstream = matches!(value_of(descriptor, "upstream"), Some(b"" | b"-"));
        report.cost = hits_of(descriptor).max(report.cost);
        report.status = status.or(report.status);
        let is_refused = status.is_none_or(|code| code == 0 || code >= UNSERVED_STATUS_MIN);
        report.is_unserved |= has_no_upstream && is_refused;
    }
    // Envoy's calls have a `hits_addend` of 1 by default.
    if report.cost.is_none() && call.hits_addend > 1 {
        report.cost = Some(call.hits_addend.into());
    }
    let mut costs = named_costs(rules, &call.domain, descriptors);
    if price::any(rules.table()) && !report.is_unserved {
        add_prices(rules, &call.domain, descriptors, report.cost, &mut costs);
    }
    let common = report.cost.map_or(Amount::AtLeast(0), Amount::Exactly);
    for (rule, amount) in costs.into_iter().filter(|(_, own)| *own != common) {
        if report.costs.len() == Transfer::PARTS_MAX {
            rules.report_invalid_price(rule, "its place among the 24 costs of a release");
        } else if let Some(name) = rules.table().counter_name(rule) {
            report.costs.push((name, amount));
        }
    }
    report
}

/// The hits of the descriptors that have a rule's key.
fn named_costs(
    rules: &impl Rules,
    domain: &[u8],
    descriptors: &[&RateLimitDescriptor],
) -> BTreeMap<RuleIdx, Amount> {
    let mut most = BTreeMap::<RuleIdx, u64>::new();
    for descriptor in descriptors {
        let entries = attributes_of(descriptor);
        let (Some(hits), false) = (hits_of(descriptor), entries.is_empty()) else {
            continue;
        };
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
            let known = most.entry(check.rule).or_default();
            *known = hits.max(*known);
        }
    }
    most.into_iter()
        .map(|(rule, hits)| (rule, Amount::Exactly(hits)))
        .collect()
}

/// Only the member that has the slot knows its rules, so this prices all that could be among them.
fn add_prices(
    rules: &impl Rules,
    domain: &[u8],
    descriptors: &[&RateLimitDescriptor],
    common: Option<u64>,
    costs: &mut BTreeMap<RuleIdx, Amount>,
) {
    let table = rules.table();
    let entries = Vec::from_iter(descriptors.iter().flat_map(|own| attributes_of(own)));
    Descriptor(&entries).with_attributes(table, |values| {
        for (rule, index) in table.rules().iter().zip(0..=RuleIdx::MAX) {
            if rule.domain.as_bytes() != domain || !table.holds(index) {
                continue;
            }
            let amount = price::of_request(table, index, Kind::Cost, values, |name| {
                if !entries.is_empty() && !costs.contains_key(&index) {
                    rules.report_invalid_price(index, name);
                }
            });
            match amount {
                Some(Amount::AtLeast(hits)) => {
                    let hits = hits.max(common.unwrap_or(0));
                    costs.entry(index).or_insert(Amount::AtLeast(hits));
                }
                Some(whole) => {
                    costs.insert(index, whole);
                }
                None => {}
            }
        }
    });
}
