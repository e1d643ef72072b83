//! The metrics that show whether a member's lookups are loaded and up to date. A missing or stale
//! list gives clients the wrong limits, so each list has gauges to alert on.

use std::fmt;

use gabion_lists::LookupStatus;

use super::label::label;
use super::page::Page;

/// The name and help of each gauge, and its value in the status of one lookup.
type Gauge = (&'static str, &'static str, fn(&LookupStatus) -> Option<u64>);

const GAUGES: [Gauge; 5] = [
    (
        "gabion_lookup_loaded",
        "1 if the member has a complete copy of the lookup's list",
        |lookup| Some(is_loaded(lookup).into()),
    ),
    (
        "gabion_lookup_keys",
        "Keys in the member's copy of the list",
        |lookup| Some(lookup.keys),
    ),
    (
        "gabion_lookup_age_seconds",
        "Time since the list was last read or confirmed as unchanged",
        |lookup| lookup.age_s,
    ),
    (
        "gabion_lookup_failing",
        "1 if the last attempt to read the list failed",
        |lookup| Some(lookup.error.is_some().into()),
    ),
    (
        "gabion_lookup_differing_peers",
        "Peers whose copy of the list has differed for some time",
        |lookup| Some(lookup.differs_at.len() as u64),
    ),
];

/// Keeps the least healthy lookup of each name. Different domains can declare lookups of one name,
/// and a page must not repeat a series. spec: attr-15
fn worst_of_each_name(lookups: &[LookupStatus]) -> Vec<&LookupStatus> {
    let mut kept = Vec::<&LookupStatus>::new();
    for lookup in lookups {
        match kept.iter_mut().find(|other| other.name == lookup.name) {
            Some(other) if severity(lookup) > severity(other) => *other = lookup,
            Some(_) => {}
            None => kept.push(lookup),
        }
    }
    kept
}

/// Orders lookups by how bad their state is: not loaded is worst, then failing, then the oldest.
fn severity(lookup: &LookupStatus) -> impl Ord + use<> {
    (!is_loaded(lookup), lookup.error.is_some(), lookup.age_s)
}

fn is_loaded(lookup: &LookupStatus) -> bool {
    lookup.loaded && !lookup.partial
}

/// Writes the families of the lookups, if there are any.
pub(super) fn write(lookups: &[LookupStatus], page: &mut Page<'_, '_>) -> fmt::Result {
    if lookups.is_empty() {
        return Ok(());
    }
    let lookups = worst_of_each_name(lookups);
    for (name, help, value) in &GAUGES {
        let series = lookups
            .iter()
            .filter_map(|lookup| Some(([("lookup", label(&lookup.name))], value(lookup)?)));
        page.gauges(name, help, series)?;
    }
    Ok(())
}
