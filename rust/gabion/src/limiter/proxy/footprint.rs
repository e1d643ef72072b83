//! Tells whether the policies of several filters can share one member, without reading or compiling
//! them again. The Envoy module asks that when a filter's configuration is added or changed.
//!
//! All domains of a member share its counter table, its flags, and its limited number of
//! attributes. A [`Footprint`] summarizes what one policy uses of those.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::RuleTable;
use gabion_rule::attributes::Attributes;
use gabion_rule::attributes::given::{Part, join};
use gabion_rule::limits::MAX_SOURCE_ATTRIBUTES;
use gabion_rule::policy::{FlagSpec, Policy};
use gabion_table::SubSpec;

use crate::config;
use crate::runtime::{Counters, Setup};

/// What a configuration takes of the things that all domains of a member share.
#[derive(Default)]
pub struct Footprint {
    /// The switches that it declares, which operators set at run time.
    flags: Vec<FlagSpec>,
    /// Its derived attributes.
    attributes: Attributes,
    /// The raw attributes that its filter binds to a source, such as a header.
    pub supplied: BTreeSet<String>,
    /// For each domain, the description of each rule's part of the counter table.
    counters: BTreeMap<String, Vec<SubSpec>>,
    /// The names of the raw attributes that its rules read, whether or not its filter supplies
    /// them.
    sources: Vec<Vec<u8>>,
    /// The size of the member's counter table, according to this configuration.
    table_bytes: usize,
}

impl Footprint {
    pub(super) fn new(policy: &Policy, table: &RuleTable, setup: &Setup) -> Self {
        let mut counters = BTreeMap::<_, Vec<_>>::new();
        for (rule, spec) in table.rules().iter().zip(&setup.specs.table) {
            counters
                .entry(rule.domain.clone())
                .or_default()
                .push(spec.clone());
        }
        Footprint {
            flags: policy.flags.clone(),
            attributes: policy.attributes.clone(),
            supplied: BTreeSet::new(),
            counters,
            sources: table.sources().iter().map(<[u8]>::to_vec).collect(),
            table_bytes: setup.table_bytes,
        }
    }

    /// The names of its derived attributes.
    pub fn derived(&self) -> impl Iterator<Item = &str> {
        self.attributes.iter().map(|attribute| &*attribute.name)
    }

    /// Whether it derives an attribute.
    pub fn derives(&self, name: &str) -> bool {
        self.attributes.is_derived(name)
    }

    /// Whether this policy would use another policy's derived attribute of this name. It would if
    /// it reads the name as a raw attribute, and its own filter does not supply that.
    pub fn takes_from_others(&self, name: &str) -> bool {
        !self.supplied.contains(name) && self.sources.iter().any(|source| source == name.as_bytes())
    }

    /// Whether this policy reads a raw attribute that `other` does not read, and that the filter of
    /// `other` does not supply. That filter then could not serve this policy.
    pub fn needs_more_than(&self, other: &Footprint) -> bool {
        let mut added = self
            .sources
            .iter()
            .filter(|source| !other.sources.contains(source));
        added.any(|source| other.supplied.iter().all(|name| name.as_bytes() != source))
    }

    /// The names that only one of the two derives, or that they derive differently.
    pub fn attributes_unlike(&self, other: &Footprint) -> Vec<String> {
        let mut names = Vec::new();
        for attribute in self.attributes.iter() {
            let namesake = other.attributes.unscoped().named(&attribute.name);
            if namesake.is_none_or(|theirs| theirs.derivation != attribute.derivation) {
                names.push(attribute.name.clone());
            }
        }
        let lacking = other
            .attributes
            .iter()
            .filter(|attribute| !self.derives(&attribute.name));
        names.extend(lacking.map(|attribute| attribute.name.clone()));
        names
    }

    /// Describes the first flag or derived attribute that two of these declare differently.
    pub fn disagreement(all: &[&Footprint]) -> Option<String> {
        let mut flags = BTreeMap::new();
        let mut attributes = BTreeMap::new();
        for footprint in all {
            for flag in &footprint.flags {
                let (first, other) = flags.entry(&flag.name).or_insert((flag, footprint));
                if !config::is_same_flag(first, flag) {
                    return Some(footprint.difference_from(other, "flag", &flag.name));
                }
            }
            for attribute in footprint.attributes.iter() {
                let name = &attribute.name;
                let (first, other) = attributes.entry(name).or_insert((attribute, footprint));
                if first.derivation != attribute.derivation {
                    return Some(footprint.difference_from(other, "attribute", name));
                }
            }
        }
        None
    }

    /// Words the conflict. A policy has no name, so each is named by its first domain.
    fn difference_from(&self, other: &Footprint, kind: &str, name: &str) -> String {
        let [one, other] = [self, other].map(|footprint| match footprint.counters.keys().next() {
            Some(domain) => format!("the domain {domain}"),
            None => "a policy without rules".to_owned(),
        });
        format!("{kind} {name} is declared differently for {one} and for {other}")
    }

    /// Whether one member has room for this policy together with the `older` policies. A domain
    /// that several have counts once, with the counters of the first.
    pub fn fits_with<'f>(&'f self, older: impl Iterator<Item = &'f Footprint>) -> bool {
        let mut domains = BTreeSet::new();
        let mut counters = Vec::new();
        let mut sources = BTreeSet::new();
        let mut declaring = Vec::new();
        for part in std::iter::once(self).chain(older) {
            for (domain, specs) in &part.counters {
                if domains.insert(domain) {
                    counters.extend_from_slice(specs);
                }
            }
            sources.extend(&part.sources);
            if !part.attributes.is_empty() {
                declaring.push(Part {
                    attributes: &part.attributes,
                    supplied: &part.supplied,
                    // The join only tests whether the derived attributes fit together, so it needs
                    // no domains.
                    domains: Vec::new(),
                });
            }
        }
        sources.len() <= MAX_SOURCE_ATTRIBUTES
            && join(&declaring).is_ok()
            && (counters.is_empty() || Counters::validate(self.table_bytes, &counters).is_ok())
    }
}
