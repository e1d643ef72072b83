//! Decides whether a new filter, or an edit of a rules file, can share a member with the others.
//!
//! Envoy makes the filters of an update one by one, and does not say which filter each replaces. So
//! a difference is a conflict only between filters that are certain to run together. That is
//! certain at Envoy's start, and for filters that declare different owners. In any other case the
//! later filter applies, with a warning if both came together.

use std::iter::once;
use std::sync::Arc;

use super::{Selection, Version};
use crate::members::Entry;

/// The state of the member when a new filter arrives.
pub(in crate::members) struct Arrival {
    /// The filters to check it against, newest first.
    pub(in crate::members) others: Vec<Entry>,
    /// Whether Envoy is starting. Later on, Envoy can apply several updates before the module
    /// learns that the first is over. So only at a start is it certain that two filters are meant
    /// to run together.
    pub(in crate::members) is_starting: bool,
}

/// Rejects a version that cannot share a member with the others.
pub(in crate::members) fn check(new: &Arc<Version>, arrival: &Arrival) -> Result<(), String> {
    let &Arrival {
        ref others,
        is_starting,
    } = arrival;
    if others.is_empty() {
        return Ok(());
    }
    let name = &new.name;
    check_owner(new, others, is_starting)?;
    // An accepted filter is from an earlier update, so the new filter may be its replacement. Only
    // the filters of the current update are compared.
    let mut recent = others.iter().filter(|other| !other.is_accepted);
    if let Some(what) = recent.find_map(|other| new.difference(&other.version)) {
        if is_starting {
            return Err(conflict(name, &what));
        }
        tracing::warn!(
            event = "filters_disagree",
            name,
            "two filters with different {what} came together, and the later one applies. Unless \
             it replaces the other, make them the same, or Envoy will reject a listener at its \
             next start"
        );
    }
    check_declarations(new, arrival)
        .and_then(|()| check_capacity(new, others))
        .map_err(|why| format!("the filters named {name} cannot share a member: {why}"))
}

/// The selection that the member would run, with `new` taking precedence over `others`.
fn together<'v>(new: &'v Arc<Version>, others: impl Iterator<Item = &'v Entry>) -> Selection {
    Selection::of(once(new).chain(others.map(|other| &other.version)))
}

/// Checks that the filters declare their flags and their derived attributes alike. That is required
/// only at a start, because in an update the other filters may be about to change too.
fn check_declarations(new: &Arc<Version>, arrival: &Arrival) -> Result<(), String> {
    if !arrival.is_starting {
        return Ok(());
    }
    match together(new, arrival.others.iter()).find_disagreement() {
        Some(what) => Err(format!(
            "{what}. Make the declarations the same, or give one a new name"
        )),
        None => Ok(()),
    }
}

/// Checks that the member has room for the new version beside the others. Filters with other member
/// settings are left out, since the update must replace them too.
fn check_capacity(new: &Arc<Version>, others: &[Entry]) -> Result<(), String> {
    let staying = others
        .iter()
        .filter(|other| other.version.has_settings_of(new));
    let mut selection = together(new, staying);
    if selection.fits() {
        return Ok(());
    }
    // An edit that no reload has seen yet may have made room. If not, the join gives the reason.
    for version in &mut selection.versions {
        *version = version.with_present_files()?;
    }
    selection.join().map(drop)
}

fn conflict(name: &str, what: &str) -> String {
    format!(
        "two filters have the filter_name {name}, but different {what}; make those the same, or \
         use another filter_name, with its own ports and state file"
    )
}

/// Whether `other` has another owner than `new`. A filter lists several names while its owner is
/// renamed, so one shared name makes the owners the same.
fn is_foreign(other: &Version, new: &Version, is_starting: bool) -> bool {
    if other.config.owners.is_empty() {
        // An update may give a listener its first owner, so `new` may be replacing `other`. At a
        // start, nothing is replaced.
        is_starting && !new.config.owners.is_empty()
    } else {
        other.config.owners.is_disjoint(&new.config.owners)
    }
}

/// Checks a version against the filters of other owners. Such filters never replace each other, so
/// a difference is a conflict even in an update.
fn check_owner(new: &Version, others: &[Entry], is_starting: bool) -> Result<(), String> {
    for other in others {
        check_domains(new, &other.version, is_starting)?;
    }
    // An owner that has no filter yet replaces none, so it cannot change the member's settings.
    let is_newcomer = !new.config.owners.is_empty()
        && others
            .iter()
            .all(|other| is_foreign(&other.version, new, is_starting));
    let differs = others
        .first()
        .is_some_and(|newest| !newest.version.has_settings_of(new));
    if is_newcomer && differs {
        return Err(conflict(&new.name, "member settings"));
    }
    Ok(())
}

/// Rejects a version that has a domain of another owner.
pub(super) fn check_domains(
    new: &Version,
    other: &Version,
    is_starting: bool,
) -> Result<(), String> {
    if !is_foreign(other, new, is_starting) {
        return Ok(());
    }
    let Some(domain) = new.domains.intersection(&other.domains).next() else {
        return Ok(());
    };
    Err(format!(
        "{} brings rules for the domain {domain} of the member {}, which {} has; one of them must \
         use another domain. To rename an owner, write owner: [NEW, OLD]",
        new.owner(),
        new.name,
        other.owner()
    ))
}
