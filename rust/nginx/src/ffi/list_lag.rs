//! Has the workers take a new list together, so that the first one's waiters do not overtake the
//! rest. spec: que-8
//!
//! A worker whose lists have changed announces their revision. The others then take the copy that
//! it has saved, and select no waiter again until they have.

use std::cell::Cell;

use gabion::table::denied::DeniedKeys;

use super::lookups;
use super::request::monotonic_ns;

/// The name of the total that has the announced revision.
const ANNOUNCED: u64 = u64::from_be_bytes(*b"lookups!");
/// A worker of another configuration may never get that revision.
const PATIENCE_MAX_NS: u64 = 1_000_000_000;

#[derive(Clone, Copy)]
struct Seen {
    own: u64,
    announced: u64,
    /// When this worker stops trying to get the announced revision.
    until_ns: u64,
}

thread_local! {
    static SEEN: Cell<Option<Seen>> = const { Cell::new(None) };
}

/// Announces this worker's revision if it is new, or else starts to get that of another worker.
/// Returns whether that is still worth waiting for.
pub(super) fn catch_up(own: u64, totals: &DeniedKeys, patience_ns: u64) -> bool {
    let before = SEEN.get();
    if before.is_some_and(|seen| seen.own != own) {
        totals.set_total(ANNOUNCED, own);
    }
    let announced = totals.total(ANNOUNCED);
    let until_ns = match before {
        // It is from before this worker started.
        None => 0,
        Some(seen) if seen.announced == announced => seen.until_ns,
        Some(_) => monotonic_ns() + patience_ns.min(PATIENCE_MAX_NS),
    };
    SEEN.set(Some(Seen {
        own,
        announced,
        until_ns,
    }));
    let is_behind = own != announced && monotonic_ns() < until_ns;
    if is_behind {
        lookups::take_copies();
    }
    is_behind
}
