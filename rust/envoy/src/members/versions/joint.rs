//! Lets a joint change of a derived attribute apply to its idle domains too.
//!
//! A new filter normally waits for its own first request, since its listener may be warming. But
//! the other filters of a joint change may read what it derives.

use std::collections::BTreeMap;

use gabion::proxy::Footprint;

use crate::members::Entry;

/// The positions of the idle filters that share a change with one that has had a request.
/// `accepted` has the newest filter first.
pub(super) fn followers(accepted: &[Entry], are_reached: &[bool]) -> Vec<usize> {
    let mut newest = BTreeMap::new();
    let mut serving = BTreeMap::new();
    let mut reached = Vec::new();
    for (at, entry) in accepted.iter().enumerate() {
        let domains = &entry.version.domains;
        newest.entry(domains).or_insert(at);
        if are_reached[at] {
            serving.entry(domains).or_insert(at);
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
            let mut partners = reached
                .iter()
                .take_while(|own| own.update >= accepted[new].update);
            partners.any(|own| shares_change(own.version.footprint(), name, before))
        });
        if is_joint {
            followers.push(new);
        }
    }
    followers
}

/// Whether a policy takes an attribute from others, or derives it otherwise than `before`.
fn shares_change(own: &Footprint, name: &String, before: &Footprint) -> bool {
    own.takes_from_others(name)
        || (own.derives(name) && own.attributes_unlike(before).contains(name))
}
