//! Finds the keys that have come back to a lookup, or have left it again. spec: use-13

use gabion_rule::internal::lists::{Dating, Departure, Departures, Snapshot};

use super::former::Tracked;

/// The keys and entries that had left, and are back in `new`.
pub(super) fn between(old: &Snapshot, new: &Snapshot, all: &Departures, now_s: u64) -> Departures {
    let mut returns = Departures::new();
    for left in all.keys() {
        let Some(value) = new.get(&left.key) else {
            continue;
        };
        let before = old.get(&left.key);
        if before.is_none() || (before != Some(value) && *left.value == *value) {
            let entry = Departure {
                dating: Dating::Returned,
                ..Departure::new(&left.key, value)
            };
            returns.insert(entry, now_s);
        }
    }
    returns
}

/// Adds a record for each key whose last one the cluster's latest `entries` contradict, as after
/// a change while no member could compare two versions.
pub(super) fn reconcile(tracked: &Tracked, entries: &Snapshot, now_s: u64) {
    let all = tracked.former.all();
    let assumed = tracked.assumed();
    let mut missed = Departures::new();
    for (record, &time_s) in &*all {
        let present = entries.get(&record.key);
        let is_same = |value: &[u8]| assumed == Dating::UnlessKeySeen || *value == *record.value;
        let dating = match record.dating {
            // A departure is recorded just before the entries change.
            Dating::Seen if present == Some(&record.value) && time_s + 1 < now_s => {
                Dating::Returned
            }
            Dating::Returned if !present.is_some_and(is_same) => assumed,
            _ => continue,
        };
        if !reversals(record, time_s, &all).any(is_same) {
            let entry = Departure {
                dating,
                ..record.clone()
            };
            missed.insert(entry, now_s);
        }
    }
    tracked.merge(&missed);
}

/// The values with which a key has returned since this departure, or has left since this return.
fn reversals<'a>(
    record: &'a Departure,
    time_s: u64,
    all: &'a Departures,
) -> impl Iterator<Item = &'a [u8]> {
    let is_return = record.dating == Dating::Returned;
    all.range(Departure::new(&record.key, b"")..)
        .take_while(|(own, _)| own.key == record.key)
        .filter(move |(own, &own_s)| {
            own_s >= time_s && (own.dating == Dating::Returned) != is_return
        })
        .map(|(own, _)| &*own.value)
}
