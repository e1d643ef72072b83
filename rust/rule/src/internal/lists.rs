//! The lookups of a policy that follow a file or a URL.

use std::sync::Arc;

pub use crate::attributes::list::{BadLine, Builder, Bytes, List, Snapshot, Status, BARE_VALUE};
pub use crate::attributes::list::{Location, Remote, Source};
use crate::attributes::{Attribute, Attributes, Derivation};
use crate::table::{RuleIdx, RuleTable};

/// The list of a lookup that follows a source or has networks.
pub fn list_of(attribute: &Attribute) -> Option<&Arc<List>> {
    match &attribute.derivation {
        Derivation::Lookup { values, .. } => values.list(),
        _ => None,
    }
}

/// A lookup that follows a source.
#[derive(Clone, Copy)]
pub struct Followed<'a> {
    /// The attribute's name.
    pub name: &'a str,
    /// Its entries.
    pub list: &'a Arc<List>,
    /// Where they come from.
    pub source: &'a Source,
}

/// The lookups that follow a source, in the order of the policy.
pub fn followed(attributes: &Attributes) -> impl Iterator<Item = Followed<'_>> {
    attributes.iter().filter_map(|attribute| {
        let list = list_of(attribute)?;
        Some(Followed {
            name: &attribute.name,
            list,
            source: list.source.as_ref()?,
        })
    })
}

/// Whether a rule depends on a lookup that has never had a copy.
pub fn is_awaited_by(table: &RuleTable, rule: RuleIdx) -> bool {
    let lists = table.compiled(rule).map_or(&[][..], |rule| &rule.lists);
    lists.iter().any(|list| list.is_missing())
}

/// A number that changes with the entries of any list that follows a source.
pub fn revision(attributes: &Attributes) -> u64 {
    let copies = followed(attributes).filter_map(|lookup| lookup.list.snapshot());
    copies.fold(0, |all, copy| all.rotate_left(1) ^ copy.digest())
}
