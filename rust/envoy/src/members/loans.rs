//! Keeps limits working at a filter whose domain has the rules of another filter, since those may
//! read attributes that only the other one binds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};

use gabion::internal::http::Field;

use super::versions::Selection;
use super::Entry;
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

/// What a filter has from the one that gives its default domain the rules.
#[derive(Default)]
pub(crate) struct Loan(RwLock<Terms>);

#[derive(Default)]
struct Terms {
    bind: Option<Arc<Bindings>>,
    /// What it has been warned of.
    unbound: BTreeSet<String>,
}

impl Loan {
    pub(crate) fn bindings(&self) -> Option<Arc<Bindings>> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .bind
            .clone()
    }
}

/// Lends a superseded filter the bindings of its successor. One that only names the domain gets a
/// warning instead, since its clients may not be trusted with the same headers.
pub(super) fn renew(name: &str, filters: &[Entry], applied: &Selection) {
    let mut lenders = BTreeMap::new();
    for lender in applied.versions().map(|version| &version.attributes) {
        for (domain, needed) in &lender.needed {
            lenders.entry(domain).or_insert((&lender.bind, needed));
        }
    }
    for entry in filters {
        let own = &entry.version.attributes;
        let domain = own.default_domain.as_ref();
        let Some((domain, (bind, needed))) = domain.and_then(|own| lenders.get_key_value(own))
        else {
            continue;
        };
        let mut terms = entry.loan.0.write().unwrap_or_else(PoisonError::into_inner);
        if own.needed.contains_key(*domain) {
            terms.bind = Some(Arc::clone(bind));
            continue;
        }
        for attribute in needed.iter().filter(|each| !own.bind.contains_key(*each)) {
            if terms.unbound.insert(attribute.clone()) {
                tracing::warn!(
                    event = "config_warning",
                    name,
                    "a filter names the domain {domain} but does not bind {attribute}, so it \
                     skips the rules that read that; bind it there too, or to off"
                );
            }
        }
    }
}
