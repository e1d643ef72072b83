//! The configuration files of the Envoy project's reference rate-limit service.
//!
//! I own reading them and saying them in native rules. I promise that a set of files is taken whole
//! or refused whole, that each setting is honoured, refused at its place or named in a notice, and
//! that a descriptor gets the one limit that the service's documentation gives it. I never read a
//! directory: the edge hands me names and bytes.
//!
//! What is honoured and what differs is in `docs/guides/migrate-ratelimit.md`.

use std::collections::BTreeMap;

use crate::conflicts::check_conflicts;
use crate::error::Place;
use crate::limits::{CALENDAR_MONTH_NS, MAX_REPORTED_ERRORS};
use crate::policy::{Policy, PolicyError};
use crate::{Algorithm, OverrideUnit};

mod entry;
mod flatten;
mod metadata;
mod read;
mod search;
mod tree;

pub use entry::Entry;
pub(crate) use flatten::drop_native_notices;
pub(crate) use metadata::parse as parse_metadata;
pub(crate) use search::{counter_key, Forest};

/// One file, as the edge found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// Its name, for messages.
    pub name: String,
    /// Its content.
    pub bytes: Vec<u8>,
}

/// What the service has as settings of its process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether files may add to a domain that another file began (`MERGE_DOMAIN_CONFIG`).
    pub merge_domains: bool,
    /// Whether no limit denies, and all only watch (`SHADOW_MODE`).
    pub shadow_mode: bool,
    /// Whether every limit has `quota_mode` (`QUOTA_MODE`).
    pub quota_mode: bool,
}

/// The rules of a set of files: by file, and within a domain from the most specific to the least.
/// Build their table with [`crate::RuleTable::with_attributes`] to get the service's matching.
///
/// # Errors
/// Every fault of every file that can be found at once.
// spec: rule-24
pub fn read(files: &[SourceFile], options: Options) -> Result<Policy, Vec<PolicyError>> {
    let (mut domains, mut errors, mut notices) = (Vec::new(), Vec::new(), Vec::new());
    let mut positions = BTreeMap::new();
    for file in files {
        match read::domain(file, &mut notices) {
            Ok(domain) => tree::add(&mut domains, &mut positions, domain, options, &mut errors),
            Err(found) => errors.extend(found),
        }
    }
    domains
        .iter()
        .for_each(|domain| tree::find_doubles(domain, &mut errors));
    if !errors.is_empty() {
        return Err(bounded(errors));
    }
    let mut policy = Policy {
        notices,
        ..Policy::default()
    };
    for domain in &domains {
        flatten::domain(domain, options, &mut policy, &mut errors);
    }
    let start = || Place::new(files.first().map_or("", |file| file.name.as_str()), 0, 0);
    errors.extend(
        check_conflicts(&policy.rules)
            .into_iter()
            .map(|error| PolicyError {
                place: error.place().cloned().unwrap_or_else(start),
                key: String::new(),
                message: error.to_string(),
                suggestion: None,
            }),
    );
    if !errors.is_empty() {
        return Err(bounded(errors));
    }
    Ok(policy)
}

/// Makes the monthly limits that [`read`] returned follow calendar months.
pub fn use_calendar_months(policy: &mut Policy) {
    for rule in &mut policy.rules {
        if let Algorithm::Window {
            window_ns,
            bucket_ns,
            ..
        } = &mut rule.algorithm
        {
            if *window_ns == OverrideUnit::Month.window_ns() {
                (*window_ns, *bucket_ns) = (CALENDAR_MONTH_NS, CALENDAR_MONTH_NS);
            }
        }
    }
}

/// The first errors in full, and how many there are beyond them.
fn bounded(mut errors: Vec<PolicyError>) -> Vec<PolicyError> {
    let more = errors.len().saturating_sub(MAX_REPORTED_ERRORS);
    errors.truncate(MAX_REPORTED_ERRORS);
    if let (true, Some(last)) = (more > 0, errors.last()) {
        errors.push(PolicyError {
            place: last.place.clone(),
            key: String::new(),
            message: format!("{more} more errors after this one are not shown"),
            suggestion: None,
        });
    }
    errors
}

#[cfg(test)]
mod tests;
