//! Refuses a policy whose rules would run without a local list. spec: lkp-6
//!
//! Such a list is part of the configuration, like any other file that it names, and without it a
//! block list blocks nobody. A server can be down for a while, so a URL is never refused.

use gabion_rule::RuleTable;
use gabion_rule::lists::{Followed, Location, entries_of, followed};
use gabion_support::heap;

use super::copy::Store;
use super::directory::{Directory, Workers};
use super::reader::Reader;
use super::{feed, inheritance};

/// Checks that each lookup with a `file` would have entries: those from `before`, the policy that a
/// reload replaces, or a saved copy, or at least the good rows of the file. Nothing is changed.
///
/// `workers` is set if other processes follow the lists, and so keep the copies.
///
/// # Errors
/// One line for each lookup that would have no entries.
pub fn check_usable(
    rules: &RuleTable,
    before: Option<&RuleTable>,
    workers: Option<&Workers>,
) -> Result<(), String> {
    let mut errors = Vec::new();
    for lookup in followed(rules.attributes().attributes()) {
        if !matches!(lookup.source.location, Location::File(_)) || !lookup.list.is_missing() {
            continue;
        }
        let predecessor = before.and_then(|before| inheritance::predecessor(lookup, rules, before));
        if predecessor.and_then(entries_of).is_some() {
            continue;
        }
        let reader = Reader::new(rules, lookup);
        if has_copy(&reader, lookup, workers) {
            continue;
        }
        // Parsing needs much memory for a short time.
        if let Err(why) = heap::trim_after(|| read(&reader, lookup)) {
            errors.push(format!(
                "lookup {} has no usable list and no saved copy: {why}",
                lookup.name
            ));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(errors.join("\n"))
}

fn has_copy(reader: &Reader, lookup: Followed<'_>, workers: Option<&Workers>) -> bool {
    let mut store = Store::new(lookup, reader.fingerprint());
    if let Some(workers) = workers {
        let copy_dir = lookup.source.copy_dir.as_deref();
        return store.has_candidate_in(&Directory::of_workers(copy_dir, workers));
    }
    let (_, own) = store.updates();
    own.is_some() || store.best(None, |entries| reader.passes(entries)).is_some()
}

/// Fails unless the file gives a follower entries, complete or partial.
fn read(reader: &Reader, lookup: Followed<'_>) -> Result<(), String> {
    let text = feed::read_once(lookup.source, false).map_err(|why| reader.about_source(&why))?;
    match reader.read(&text.unwrap_or_default()) {
        Err(refusal) if refusal.good_rows.is_none() => Err(refusal.why),
        _ => Ok(()),
    }
}
