//! Translates the configuration files of envoyproxy/ratelimit, the *reference service*, into native
//! rules with `match: path`, under which a descriptor gets the same single limit as in that
//! service.
//!
//! - A descriptor's *composite key* is `key_value`, or `key` if it has no value. For each entry of
//!   a request, the search takes the child named `key_value`, else the first child whose `*`
//!   wildcards match that text, else the child named `key`. It never backtracks, and only the last
//!   entry's node applies.
//! - A rule takes its limit's name if that is unique in the domain, and otherwise its composite
//!   keys joined with dots. Its limiter is the limit's name if there is one, and otherwise the
//!   composite keys.
//! - A node without a limit becomes an unlimited rule if it is a leaf, or if a later limit could
//!   otherwise match. A domain without descriptors gets one disabled rule.
//! - 0 requests per unit denies everything. By default a month has 30 days and a year 365, aligned
//!   to 1970 like all windows.
//!
//! A set of files is accepted or rejected as a whole. Every setting but the unused top-level `name`
//! is honoured, rejected with its position, or mentioned in a notice. `docs/reference/ratelimit.md`
//! lists the differences.
// defines: rule-24

use std::collections::BTreeMap;

use crate::conflicts::check_conflicts;
use crate::error::Place;
use crate::limits::{CALENDAR_MONTH_NS, MAX_REPORTED_ERRORS};
use crate::override_unit::OverrideUnit;
use crate::policy::Policy;
use crate::policy::error::{PolicyError, note_omitted};
use crate::rule::Algorithm;

pub(crate) mod entry;
mod flatten;
mod metadata;
mod read;
mod search;
mod tree;

pub use entry::Entry;
pub(crate) use flatten::drop_native_notices;
pub(crate) use metadata::parse as parse_metadata;
pub use read::SourceFile;
pub(crate) use search::{Forest, counter_key};
pub use tree::Options;

/// Translates a set of files. Rules are ordered by file, and within a domain from the most specific
/// to the least. Build their table with [`crate::RuleTable::with_attributes`] to get the service's
/// matching.
///
/// # Errors
/// Every error found in any of the files.
pub fn read(files: &[SourceFile], options: Options) -> Result<Policy, Vec<PolicyError>> {
    let mut domains = Vec::new();
    let mut errors = Vec::new();
    let mut notices = Vec::new();
    let mut positions = BTreeMap::new();
    for file in files {
        match read::domain(file, &mut notices) {
            Ok(domain) => tree::add(&mut domains, &mut positions, domain, options, &mut errors),
            Err(found) => errors.extend(found),
        }
    }
    // Duplicates are sought only now, since merged files can repeat each other's descriptors.
    for domain in &domains {
        tree::find_duplicates(domain, &mut errors);
    }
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
    // A conflict that names no position of its own is reported at the first file.
    let first_file = files.first().map_or("", |file| file.name.as_str());
    for error in check_conflicts(&policy.rules) {
        errors.push(PolicyError {
            place: error
                .place()
                .cloned()
                .unwrap_or_else(|| Place::new(first_file, 0, 0)),
            key: String::new(),
            message: error.to_string(),
            suggestion: None,
        });
    }
    if !errors.is_empty() {
        return Err(bounded(errors));
    }
    Ok(policy)
}

/// Makes the monthly limits that [`read`] returned follow calendar months.
pub fn use_calendar_months(policy: &mut Policy) {
    for rule in &mut policy.rules {
        let old = rule.algorithm;
        if old.window_ns() == Some(OverrideUnit::Month.window_ns()) {
            let sliding = old.sliding().unwrap_or_default();
            // `CALENDAR_MONTH_NS` is a marker, not a length. It is the bucket too, since a calendar
            // month is always a fixed window.
            rule.algorithm =
                Algorithm::window(old.limit(), CALENDAR_MONTH_NS, CALENDAR_MONTH_NS, sliding);
        }
    }
}

/// Truncates a list of errors, adding an entry with the number left out.
fn bounded(mut errors: Vec<PolicyError>) -> Vec<PolicyError> {
    let more = errors.len().saturating_sub(MAX_REPORTED_ERRORS);
    errors.truncate(MAX_REPORTED_ERRORS);
    note_omitted(&mut errors, more);
    errors
}

#[cfg(test)]
mod tests;
