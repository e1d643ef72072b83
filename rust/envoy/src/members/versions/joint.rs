//! Lets a joint change of a derived attribute apply to its idle domains too.
//!
//! A new filter normally waits for its own first request, since its listener may be warming. The
//! other filters of a joint change cannot wait for that if they depend on what it derives.

use std::collections::BTreeMap;

use super::Version;
use crate::members::Entry;

/// The positions of the idle filters that share a change with one that has had a request.
/// `accepted` has the newest filter first.
pub(super) fn followers(accepted: &[Entry], are_reached: &[bool]) -> Vec<usize> {
    let mut reached = Vec::new();
    let mut idle = Vec::new();
    for (at, entry) in accepted.iter().enumerate() {
        if are_reached[at] {
            reached.push(entry);
        } else if entry.is_change {
            idle.push(at);
        }
    }
    let mut serving = BTreeMap::new();
    for entry in &reached {
        for domain in &entry.version.contents().domains {
            serving.entry(domain.clone()).or_insert(*entry);
        }
    }
    idle.retain(|&at| {
        let new = &accepted[at];
        let contents = new.version.contents();
        let mut others = contents.domains.iter().filter_map(|own| serving.get(own));
        let Some(old) = others.find(|old| old.update < new.update) else {
            return false;
        };
        let change = Change {
            names: contents
                .footprint
                .attributes_unlike(&old.version.footprint()),
            old: &old.version,
            new: &new.version,
        };
        let mut partners = reached.iter().take_while(|own| own.update >= new.update);
        partners.any(|own| change.is_joint_with(&own.version))
    });
    idle
}

/// The derived attributes that a filter adds, removes or changes.
struct Change<'v> {
    names: Vec<String>,
    old: &'v Version,
    new: &'v Version,
}

impl Change<'_> {
    fn is_joint_with(&self, partner: &Version) -> bool {
        if self.names.is_empty() {
            return false;
        }
        let new = self.new.contents();
        let theirs = partner.footprint();
        let runs_its_rules = partner.domain.iter().any(|own| new.domains.contains(own));
        if runs_its_rules || self.names.iter().any(|name| theirs.takes_from_others(name)) {
            return true;
        }
        // The partner does not depend on it, so the old filter must lose nothing by it.
        let unlike = theirs.attributes_unlike(&new.footprint);
        let mut shared = self.names.iter().filter(|name| theirs.derives(name));
        self.new.supplied.is_subset(&self.old.supplied) && shared.any(|name| !unlike.contains(name))
    }
}
