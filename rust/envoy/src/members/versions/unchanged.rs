//! Lets the filters that an update leaves as they were serve at once.
//!
//! An update makes all filters of a listener again, even the unchanged filters. If each first
//! request woke the reconciler, the cost of an update would grow with the square of their number.

use std::collections::{BTreeMap, BTreeSet};

use crate::members::Entry;

/// The positions of the filters whose first request is still to come, and could change nothing: a
/// filter with the same text is active, and no change of their domains is pending. `are_active`
/// has an entry for each filter in `accepted`.
pub(super) fn successors(accepted: &[Entry], are_active: &[bool]) -> Vec<usize> {
    if !are_active.contains(&false) {
        return Vec::new();
    }
    // `accepted` is newest first. `serving` gets the texts that have had a request, `newest` the
    // newest filter of each domain, `served` the domains of active filters, and `pending` the
    // domains whose newest filter differs from an older one that may still serve.
    let mut serving = BTreeSet::new();
    let mut newest = BTreeMap::new();
    let mut served = BTreeSet::new();
    let mut pending = BTreeSet::new();
    for (index, entry) in accepted.iter().enumerate() {
        // If the member settings differ, any filter's first request can change which settings
        // apply. Every filter must then wait.
        if !entry.version.has_settings_of(&accepted[0].version) {
            return Vec::new();
        }
        if are_active[index] {
            serving.insert(entry.version.text_id());
        }
        for domain in &entry.version.domains {
            // Filters older than the one that serves a domain cannot take it back.
            if served.contains(domain) {
                continue;
            }
            if are_active[index] {
                served.insert(domain);
            }
            // A domain is not pending as long as its filters have the same text as its newest.
            let first = *newest.entry(domain).or_insert(index);
            if accepted[first].version.text_id() == entry.version.text_id() {
                continue;
            }
            // Other policies may read a derived attribute, so its change can affect the filters of
            // other domains too.
            let footprint = accepted[first].version.footprint();
            if !footprint
                .attributes_unlike(entry.version.footprint())
                .is_empty()
            {
                return Vec::new();
            }
            pending.insert(domain);
        }
    }
    let mut successors = Vec::new();
    for (index, entry) in accepted.iter().enumerate() {
        let is_pending = entry
            .version
            .domains
            .iter()
            .any(|domain| pending.contains(domain));
        if !are_active[index] && !is_pending && serving.contains(&entry.version.text_id()) {
            successors.push(index);
        }
    }
    successors
}
