//! Applies an update that changes a derived attribute in several filters to all of them at once.
//!
//! Suppose that one update changes the lookup of a plan in filter A, and the rules that read the
//! plan in filter B. If only B has had a request, B's new rules would read A's old lookup. So A is
//! activated together with B.

use std::collections::BTreeMap;

use gabion::proxy::Footprint;

use crate::members::Entry;

/// The positions of the filters that have had no request, but share a change with an active filter.
/// `accepted` has the newest filter first, and `are_active` has an entry for each filter.
pub(super) fn filters_to_activate_together(accepted: &[Entry], are_active: &[bool]) -> Vec<usize> {
    // For each set of domains: its newest filter, and the newest that has had a request.
    let mut newest = BTreeMap::new();
    let mut serving = BTreeMap::new();
    let mut active = Vec::new();
    for (index, entry) in accepted.iter().enumerate() {
        let domains = &entry.version.domains;
        newest.entry(domains).or_insert(index);
        if are_active[index] {
            serving.entry(domains).or_insert(index);
            active.push(entry);
        }
    }
    let mut together = Vec::new();
    for (domains, old) in serving {
        let new = newest[domains];
        let before = accepted[old].version.footprint();
        let after = accepted[new].version.footprint();
        // The old filter may go on serving, and would then run the new rules. So the two filters
        // must be equal apart from their policy, and the new rules must need no further binding.
        if new == old
            || accepted[new].version.config.non_policy_fingerprint
                != accepted[old].version.config.non_policy_fingerprint
            || after.needs_more_than(before)
        {
            continue;
        }
        let changed = after.attributes_unlike(before);
        let is_joint = changed.iter().any(|name| {
            // Only a filter of the same or a later update can be part of the change.
            let mut partners = active
                .iter()
                .take_while(|entry| entry.update >= accepted[new].update);
            partners.any(|entry| shares_change(entry.version.footprint(), name, before))
        });
        if is_joint {
            together.push(new);
        }
    }
    together
}

/// Whether `policy` is part of a change of the attribute `name`: it reads the attribute from other
/// policies, or derives it differently from the old policy `before`.
fn shares_change(policy: &Footprint, name: &String, before: &Footprint) -> bool {
    policy.takes_from_others(name)
        || (policy.derives(name) && policy.attributes_unlike(before).contains(name))
}
