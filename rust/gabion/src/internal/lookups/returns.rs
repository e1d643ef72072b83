//! Finds the keys that have come back to a lookup, or have left it again, while no member could
//! compare two versions. spec: use-13

use gabion_rule::internal::lists::{Dating, Departure, Departures, Snapshot};

use super::former::Tracked;

/// Adds a record for each key whose last one the cluster's latest `entries` contradict.
pub(super) fn reconcile(tracked: &Tracked, entries: &Snapshot, now_s: u64) {
    let all = tracked.former.all();
    let mut missed = Departures::new();
    for (record, &time_s) in &*all {
        let present = entries.get(&record.key);
        let dating = match record.dating {
            // A departure is recorded just before the entries change.
            Dating::Seen if present == Some(&record.value) && time_s + 1 < now_s => {
                Dating::Returned
            }
            Dating::Returned if present.is_none() => Dating::UnlessKeySeen,
            _ => continue,
        };
        if !is_reversed(record, time_s, &all) {
            let entry = Departure {
                dating,
                ..record.clone()
            };
            missed.insert(entry, now_s);
        }
    }
    tracked.merge(&missed);
}

/// Whether a key has returned since this departure, or has left since this return.
fn is_reversed(record: &Departure, time_s: u64, all: &Departures) -> bool {
    let is_return = record.dating == Dating::Returned;
    all.range(Departure::new(&record.key, b"")..)
        .take_while(|(own, _)| own.key == record.key)
        .any(|(own, &own_s)| own_s >= time_s && (own.dating == Dating::Returned) != is_return)
}
