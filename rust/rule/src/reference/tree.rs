//! An envoyproxy/ratelimit configuration as one tree of descriptors per domain.
//!
//! `read` builds these types from each file, and `flatten` converts them to native rules. In
//! between, this module checks that a domain is defined in only one file, unless merging is on. It
//! also checks that the composite keys of each level are unique.

use std::collections::BTreeMap;

use crate::error::Place;
use crate::policy::error::PolicyError;

/// The settings that the service takes from environment variables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether several files may define the same domain (`MERGE_DOMAIN_CONFIG`).
    pub merge_domains: bool,
    /// Whether every limit is a dry run (`SHADOW_MODE`).
    pub shadow_mode: bool,
    /// Whether every limit has `quota_mode` (`QUOTA_MODE`).
    pub quota_mode: bool,
}

/// One domain with its descriptors, in the order written.
#[derive(Debug)]
pub(super) struct Domain {
    pub(super) name: String,
    pub(super) place: Place,
    pub(super) branches: Vec<Branch>,
}

/// One descriptor of a file.
#[derive(Debug)]
pub(super) struct Branch {
    pub(super) key: String,
    pub(super) value: BranchValue,
    /// Whether the values of a wildcard share one counter.
    pub(super) shared: bool,
    pub(super) limit: Option<Limit>,
    /// Whether its limit is a dry run (`shadow_mode`).
    pub(super) shadow: bool,
    /// Whether its limit denies only once all quotas of a request are used (`quota_mode`).
    pub(super) quota: bool,
    /// Whether its metrics include the values of all levels above it too (`detailed_metric`).
    pub(super) detailed: bool,
    /// Whether its value is in the metrics of all limits at and below it (`value_to_metric`).
    pub(super) measured: bool,
    /// Its `metadata`, as JSON.
    pub(super) metadata: Option<String>,
    pub(super) branches: Vec<Branch>,
    pub(super) place: Place,
    /// Its key path in the file, for messages.
    pub(super) path: String,
}

/// A descriptor's `value`, classified by its last character. `Priority` gives the order in which
/// branches are tried.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BranchValue {
    /// A text that does not end in a star. A star elsewhere in it is still a wildcard.
    Exact(String),
    /// This text, followed by a star.
    Wildcard(String),
    /// No `value`, which matches anything.
    Absent,
}

/// How a branch matches, in the order in which the branches of a level are tried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Exact,
    Wildcard,
    KeyAlone,
}

/// A `rate_limit` block.
#[derive(Debug)]
pub(super) struct Limit {
    /// Requests per unit, and the unit's native suffix. `None` is unlimited.
    pub(super) rate: Option<(u32, &'static str)>,
    /// The name by which other limits can replace this one.
    pub(super) name: Option<String>,
    /// The names of the limits that are skipped for a request that this limit matches.
    pub(super) replaces: Vec<String>,
}

impl Branch {
    /// What the service calls this descriptor: `key`, or `key_value`.
    pub(super) fn composite(&self) -> String {
        match &self.value {
            BranchValue::Exact(value) => format!("{}_{value}", self.key),
            BranchValue::Wildcard(prefix) => format!("{}_{prefix}*", self.key),
            BranchValue::Absent => self.key.clone(),
        }
    }

    /// How the branch matches. The service looks for a star anywhere in the composite key, so a
    /// star in the key or inside the value makes a wildcard too.
    pub(super) fn priority(&self) -> Priority {
        match &self.value {
            _ if self.key.contains('*') => Priority::Wildcard,
            BranchValue::Exact(value) if !value.contains('*') => Priority::Exact,
            BranchValue::Exact(_) | BranchValue::Wildcard(_) => Priority::Wildcard,
            BranchValue::Absent => Priority::KeyAlone,
        }
    }
}

/// Adds one file's domain. A repeated domain is merged if the options allow it, or else an error.
///
/// `positions` has the index in `domains` of each name.
pub(super) fn add(
    domains: &mut Vec<Domain>,
    positions: &mut BTreeMap<String, usize>,
    domain: Domain,
    options: Options,
    errors: &mut Vec<PolicyError>,
) {
    let at = *positions
        .entry(domain.name.clone())
        .or_insert(domains.len());
    match domains.get_mut(at) {
        Some(known) if options.merge_domains => known.branches.extend(domain.branches),
        Some(known) => errors.push(PolicyError {
            message: format!(
                "domain {} is already given at {}; put each domain in one file, or enable \
                 merging (reference.merge_domains, MERGE_DOMAIN_CONFIG)",
                domain.name, known.place
            ),
            place: domain.place,
            key: "domain".to_owned(),
            suggestion: None,
        }),
        None => domains.push(domain),
    }
}

/// Reports each composite key that is repeated within a level, with both locations.
pub(super) fn find_duplicates(domain: &Domain, errors: &mut Vec<PolicyError>) {
    duplicates_in(&domain.branches, &domain.name, errors);
}

fn duplicates_in(level: &[Branch], above: &str, errors: &mut Vec<PolicyError>) {
    let mut seen: BTreeMap<String, &Place> = BTreeMap::new();
    for branch in level {
        let composite = branch.composite();
        let full = format!("{above}.{composite}");
        match seen.get(&composite) {
            Some(first) => errors.push(PolicyError {
                place: branch.place.clone(),
                key: branch.path.clone(),
                message: format!(
                    "composite key {full} is already given at {first}; remove one of the two"
                ),
                suggestion: None,
            }),
            None => {
                seen.insert(composite, &branch.place);
            }
        }
        duplicates_in(&branch.branches, &full, errors);
    }
}
