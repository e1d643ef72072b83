//! Carries the entries of lookups across a reload.
//!
//! A reload compiles a new policy, whose lookups are empty. Without their old entries, rules would
//! not limit as they should until each source had been read again, which can take long or fail.

use std::collections::BTreeSet;

use gabion_observe::billing::{Names, Tracked};
use gabion_rule::RuleTable;
use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Followed, Status, entries_of, followed, list_of};

use super::{copy, unix_ms};

/// Gives each lookup of `rules` the entries that it had in `before`, whatever its source is now.
/// Call it before the new policy's followers start.
///
/// A lookup takes the entries of the earlier lookup with its name, or else of one that read the
/// same source in the same way. Two other places can supply entries:
///
/// - Its follower then looks on disk, for copies under that name or that reading, and for those of
///   release 0.3. Complete entries come first, and then the latest. The policy must be able to use
///   entries that are another lookup's. Copies of its name under other settings are removed an hour
///   after their last use. See `copy::Store::best`.
/// - In nginx, `before` is the master's policy, but only workers follow sources. They write what
///   they cannot save on disk to a [`crate::Handoff`], from which the master takes it at a reload.
///
/// `names` learns which customers have left the lookups that are written in the policy.
// defines: lkp-8
pub fn inherit(rules: &RuleTable, before: &RuleTable, names: Option<&Names>) {
    for lookup in followed(rules.attributes().attributes()) {
        let Some(old) = predecessor(lookup, rules, before) else {
            continue;
        };
        let Some(entries) = entries_of(old) else {
            continue;
        };
        // The new follower finds its own errors, and a reload never makes a member wait. Entries
        // that were written in the policy have been current until now.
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

/// Records for usage exports which keys have left the lookups that are written in the policy. Those
/// have no follower, and change with the reload itself.
fn note_written_changes(rules: &RuleTable, before: &RuleTable, names: &Names) {
    let attributes = rules.attributes().attributes().iter();
    // `list_of` is `None` for a plain table of `values`. `Tracked::of` is `None` unless a rule
    // bills by the lookup.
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

/// The attributes of the old policy that have this attribute's name and that it continues, the
/// closest first.
///
/// Each domain can define a name differently, so one name can have several old
/// attributes. An old attribute with the same definition comes first. Another counts if the new
/// policy no longer has its definition, or if a domain that declared it now declares this
/// attribute. spec: attr-15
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
        } else if !present.any(|new| new.name == old.name && new.derivation == old.derivation)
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

/// The old attribute whose entries `lookup` takes over.
///
/// The first choice has the same name, has been loaded, and has the same kind of keys (texts or
/// networks). The second choice is any lookup that read the same source in the same way, as after a
/// rename.
pub(super) fn predecessor<'r>(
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
