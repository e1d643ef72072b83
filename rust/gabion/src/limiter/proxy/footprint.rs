//! Tells whether many configurations can share a member, without reading them again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_rule::limits::MAX_SOURCE_ATTRIBUTES;
use gabion_rule::policy::Policy;
use gabion_rule::RuleTable;
use gabion_table::SubSpec;

use crate::config;
use crate::runtime::{Counters, Setup};

/// What a configuration takes of the things that all domains of a member share.
#[derive(Default)]
pub struct Footprint {
    /// Its flags and derived attributes.
    pub(super) declarations: Policy,
    /// The counters of each domain.
    counters: BTreeMap<String, Vec<SubSpec>>,
    /// The names of its raw attributes.
    sources: Vec<Vec<u8>>,
    table_bytes: usize,
}

impl Footprint {
    pub(super) fn new(policy: &Policy, table: &RuleTable, setup: &Setup) -> Arc<Self> {
        let mut counters = BTreeMap::<_, Vec<_>>::new();
        for (rule, spec) in table.rules().iter().zip(&setup.specs.table) {
            counters
                .entry(rule.domain.clone())
                .or_default()
                .push(spec.clone());
        }
        Arc::new(Footprint {
            declarations: declarations_of(policy),
            counters,
            sources: table.sources().iter().map(<[u8]>::to_vec).collect(),
            table_bytes: setup.table_bytes,
        })
    }

    /// Adds the flags and derived attributes of `other`, unless it has one of them in another form.
    pub fn declare(&mut self, other: &Footprint) -> bool {
        let more = &other.declarations;
        if more.flags.is_empty() && more.attributes.is_empty() {
            return true;
        }
        let mut all = self.declarations.clone();
        let agrees = config::join(&mut all, more.clone()).is_empty();
        if agrees {
            self.declarations = all;
        }
        agrees
    }

    /// The names of the flags and derived attributes that `other` has in another form.
    pub fn differences(&self, other: &Footprint) -> Vec<String> {
        let own = &self.declarations;
        let other = &other.declarations;
        let flags = own.flags.iter().filter(|flag| {
            let mut namesakes = other.flags.iter().filter(|each| each.name == flag.name);
            namesakes.any(|each| !config::is_same_flag(each, flag))
        });
        let attributes = own.attributes.iter().filter(|attribute| {
            let mut all = other.attributes.iter();
            all.any(|each| each.name == attribute.name && each.derivation != attribute.derivation)
        });
        let names = flags.map(|flag| &flag.name);
        let names = names.chain(attributes.map(|attribute| &attribute.name));
        names.cloned().collect()
    }

    /// Whether it leaves room for the domains of `older` that it lacks.
    pub fn fits_with<'f>(&'f self, older: impl Iterator<Item = &'f Footprint>) -> bool {
        let mut domains = BTreeSet::new();
        let mut counters = Vec::new();
        let mut sources = BTreeSet::new();
        for part in std::iter::once(self).chain(older) {
            for (domain, specs) in &part.counters {
                if domains.insert(domain) {
                    counters.extend_from_slice(specs);
                }
            }
            sources.extend(&part.sources);
        }
        sources.len() <= MAX_SOURCE_ATTRIBUTES
            && (counters.is_empty() || Counters::validate(self.table_bytes, &counters).is_ok())
    }
}

/// A policy without its rules and their options.
pub(super) fn declarations_of(policy: &Policy) -> Policy {
    Policy {
        attributes: policy.attributes.without_extensions(),
        flags: policy.flags.clone(),
        ..Policy::default()
    }
}
