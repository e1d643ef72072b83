//! Makes all workers switch to a lookup's new list at about the same time. spec: que-8
//!
//! Each worker loads its own copy of a list, and a list can change the limits of queued requests.
//! If one worker applied a change before the others, its requests would overtake theirs.
//!
//! So a worker whose lists have changed announces their revision in shared memory. The others then
//! load the copy that it has saved, and delay selecting their queued requests again until they
//! have. They wait for at most half the maximum of `gabion_exact_timeout` or 1 s, whichever is
//! less. The leader keeps a request's place meanwhile, so a change of leader ends the wait too.

use std::cell::Cell;

use gabion_rule::attributes::Attributes;
use gabion_rule::lists::{followed, revision};
use gabion_rule::{Monotonic, flag_name};
use gabion_table::denied::DeniedKeys;

use super::lookups;
use super::request::monotonic_now;

/// The longest wait for a list. A worker may never get the announced revision, as when its policy
/// refuses that list.
const PATIENCE_MAX_NS: u64 = 1_000_000_000;

/// The revisions as of this worker's last check.
#[derive(Clone, Copy)]
struct Seen {
    /// The revision of this worker's lists. Revisions are only compared for equality.
    own: u64,
    /// The revision that any worker has announced last.
    announced: u64,
    /// When this worker stops trying to get the announced revision.
    deadline: Monotonic,
}

thread_local! {
    static SEEN: Cell<Option<Seen>> = const { Cell::new(None) };
}

/// The name of the shared word (a *total*) that holds the announced revision. `None` if no lookup
/// follows a source. The name depends on the lookups, because a configuration with other lookups
/// has unrelated revisions.
fn total_name(attributes: &Attributes) -> Option<u64> {
    let names = followed(attributes).map(|lookup| flag_name(lookup.name));
    let all = names.reduce(|all, name| all.rotate_left(1) ^ name)?;
    // The constant sets this name apart from those of other totals.
    Some(all ^ u64::from_be_bytes(*b"lookups!"))
}

/// Announces this worker's revision if it is new, or else starts to load that of another worker.
/// Returns whether the caller should still wait for the other worker's revision.
///
/// `attributes` has the policy's lookups. `totals` is the shared memory of denied keys, which also
/// holds named words. `patience_ns` bounds the wait.
pub(super) fn catch_up(attributes: &Attributes, totals: &DeniedKeys, patience_ns: u64) -> bool {
    let Some(name) = total_name(attributes) else {
        return false;
    };
    let own = revision(attributes);
    let before = SEEN.get();
    if before.is_none_or(|seen| seen.own != own) {
        totals.set_total(name, own);
    }
    let announced = totals.total(name);
    // Each newly announced revision starts a new wait, and the same one never extends it.
    let deadline = match before {
        Some(seen) if seen.announced == announced => seen.deadline,
        _ => monotonic_now() + patience_ns.min(PATIENCE_MAX_NS),
    };
    SEEN.set(Some(Seen {
        own,
        announced,
        deadline,
    }));
    let is_behind = own != announced && monotonic_now() < deadline;
    if is_behind {
        lookups::take_copies();
    }
    is_behind
}
