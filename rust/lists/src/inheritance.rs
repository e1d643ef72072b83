//! Carries the entries of lookups across a reload.

use std::collections::BTreeSet;

use gabion_observe::billing::{Names, Tracked};
use gabion_rule::RuleTable;
use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Followed, Status, entries_of, followed, list_of};

use super::{copy, unix_ms};

/// Gives each lookup the entries that it had before a reload, whatever its source is now.
/// spec: lkp-8
pub fn inherit(rules: &RuleTable, before: &RuleTable, names: Option<&Names>) {
    for lookup in followed(rules.attributes().attributes()) {
        let Some(old) = predecessor(lookup, rules, before) else {
            continue;
        };
        let Some(entries) = entries_of(old) else {
            continue;
        };
        let status = match list_of(old) {
            Some(list) if list.source.is_some() => Status {
                error: None,
                is_awaited: false,
                ..(*list.status()).clone()
            },
            _ => Status {
                confirmed_unix_s: Some(unix_ms() / 1_000),
                ..Status::default()
            },
        };
        lookup.list.replace(entries);
        lookup.list.set_status(status);
    }
    if let Some(names) = names {
        note_written_changes(rules, before, names);
    }
}

/// Entries that are written in the policy have no follower, and change with the reload itself.
fn note_written_changes(rules: &RuleTable, before: &RuleTable, names: &Names) {
    let attributes = rules.attributes().attributes().iter();
    for attribute in attributes.filter(|attribute| list_of(attribute).is_none()) {
        let Some(tracked) = Tracked::of(rules, attribute) else {
            continue;
        };
        for old in earlier_namesakes(attribute, rules, before) {
            if let (Some(old), Some(new)) = (entries_of(old), tracked.entries()) {
                names.note_change(&tracked, &old, &new);
            }
        }
    }
}

/// The attributes of `before` that this one continues under their name, the closest first. There
/// are several when domains that have differed come to agree. spec: attr-15
fn earlier_namesakes<'b>(
    attribute: &Attribute,
    rules: &RuleTable,
    before: &'b RuleTable,
) -> Vec<&'b Attribute> {
    let earlier = before.attributes().attributes().iter();
    let mut continued = Vec::new();
    for old in earlier.filter(|old| old.name == attribute.name) {
        let mut present = rules.attributes().attributes().iter();
        if old.derivation == attribute.derivation {
            continued.insert(0, old);
        } else if !present.any(|own| own.name == old.name && own.derivation == old.derivation)
            || !declarers(before, old).is_disjoint(&declarers(rules, attribute))
        {
            continued.push(old);
        }
    }
    continued
}

/// The domains whose own policies declare an attribute.
fn declarers<'r>(rules: &'r RuleTable, attribute: &Attribute) -> BTreeSet<&'r str> {
    let attributes = rules.attributes().attributes();
    let domains = rules.rules().iter().map(|rule| &*rule.domain);
    domains
        .filter(|domain| attributes.declared_for(domain).has(attribute))
        .collect()
}

/// The earlier attribute of the same name, or else one that has read the same entries.
fn predecessor<'r>(
    lookup: Followed<'_>,
    rules: &RuleTable,
    before: &'r RuleTable,
) -> Option<&'r Attribute> {
    let attributes = before.attributes().attributes();
    let namesakes = earlier_namesakes(lookup.attribute, rules, before);
    let named = namesakes.into_iter().find(|old| {
        let has_networks = list_of(old).is_some_and(|list| list.has_networks);
        let is_missing = list_of(old).is_some_and(|list| list.is_missing());
        has_networks == lookup.list.has_networks && !is_missing
    });
    named.or_else(|| {
        let reading = copy::reading_of(lookup);
        let same = followed(attributes).find(|old| copy::reading_of(*old) == reading)?;
        Some(same.attribute)
    })
}
