//! Applies an update that changes a derived attribute in several filters to all of them at once.
//!
//! A new filter normally takes effect at its own first request, since its listener may be warming.
//! But filters can read what others derive. Once one filter of such a *joint change* has had a
//! request, the idle ones must follow, or it would read their old attributes.

use std::collections::BTreeMap;

use gabion::proxy::Footprint;

use crate::members::Entry;

/// The positions of the idle filters that share a change with one that has had a request.
/// `accepted` has the newest filter first.
pub(super) fn followers(accepted: &[Entry], are_reached: &[bool]) -> Vec<usize> {
    // For each set of domains: its newest filter, and the newest that has had a request.
    let mut newest = BTreeMap::new();
    let mut serving = BTreeMap::new();
    let mut reached = Vec::new();
    for (index, entry) in accepted.iter().enumerate() {
        let domains = &entry.version.domains;
        newest.entry(domains).or_insert(index);
        if are_reached[index] {
            serving.entry(domains).or_insert(index);
            reached.push(entry);
        }
    }
    let mut followers = Vec::new();
    for (domains, old) in serving {
        let new = newest[domains];
        let before = accepted[old].version.footprint();
        let after = accepted[new].version.footprint();
        // The old filter may go on serving, so it must have the bindings for the new rules.
        if new == old
            || accepted[new].version.config.frame_fingerprint
                != accepted[old].version.config.frame_fingerprint
            || after.needs_more_than(before)
        {
            continue;
        }
        let changed = after.attributes_unlike(before);
        let is_joint = changed.iter().any(|name| {
            // Only a filter of the same or a later update can be part of the change.
            let mut partners = reached
                .iter()
                .take_while(|entry| entry.update >= accepted[new].update);
            partners.any(|entry| shares_change(entry.version.footprint(), name, before))
        });
        if is_joint {
            followers.push(new);
        }
    }
    followers
}

/// Whether a policy takes an attribute from others, or derives it otherwise than `before`.
fn shares_change(policy: &Footprint, name: &String, before: &Footprint) -> bool {
    policy.takes_from_others(name)
        || (policy.derives(name) && policy.attributes_unlike(before).contains(name))
}
