//! Warns of filters that run another filter's rules without binding their attributes.
//!
//! They cannot use the other's bindings, since its chain may overwrite a header that their own
//! clients are free to send.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion::internal::http::Field;

use super::versions::Selection;
use super::{with_hosted, Entry};
use crate::config::{Bindings, Config};

/// The attributes that a filter binds, and those that its rules need.
pub(super) struct Attributes {
    bind: Arc<Bindings>,
    default_domain: Option<String>,
    /// By domain.
    needed: BTreeMap<String, BTreeSet<String>>,
}

impl Attributes {
    pub(super) fn of(config: &Config) -> Self {
        let needed = config.member.domains().map(|(domain, names)| {
            let unknown = names.iter().filter(|name| Field::named(name).is_none());
            (domain.to_owned(), unknown.cloned().collect())
        });
        Attributes {
            bind: Arc::clone(&config.route.bind),
            default_domain: config.route.domain.clone().flatten(),
            needed: needed.collect(),
        }
    }
}

/// Domains, each with an attribute that some filter lacks.
pub(super) type Unbound = BTreeSet<(String, String)>;

fn find(filters: &[Entry], applied: &Selection) -> Unbound {
    let mut needed = BTreeMap::new();
    for (domain, names) in applied.versions().flat_map(|own| &own.attributes.needed) {
        needed.entry(domain).or_insert(names);
    }
    let mut found = Unbound::new();
    for own in filters.iter().map(|entry| &entry.version.attributes) {
        let Some(domain) = &own.default_domain else {
            continue;
        };
        let names = needed.get(domain).copied().into_iter().flatten();
        let missing = names.filter(|name| !own.bind.contains_key(*name));
        found.extend(missing.map(|name| (domain.clone(), name.clone())));
    }
    found
}

/// Logs what a member's filters have come to lack.
pub(super) fn report(name: &str, filters: &[Entry], applied: &Selection) {
    let found = find(filters, applied);
    let known = with_hosted(name, |hosted| {
        std::mem::replace(&mut hosted.unbound, found.clone())
    });
    for (domain, attribute) in found.difference(&known) {
        tracing::warn!(
            event = "config_warning",
            name,
            "a filter applies the domain {domain} but does not bind {attribute}, so its requests \
             lack that. It may be one that drains; bind an attribute in every filter before a \
             rule reads it"
        );
    }
}
