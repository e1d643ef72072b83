//! Lengthens the `Retry-After` under `mode: deny`, and for a cost above the whole limit. A rate per
//! second would otherwise ask a client that is blocked for good to return every second. spec: adm-8

use gabion_admit::Outcome;
use gabion_admit::limits::SECOND_NS;
use gabion_rule::Mode;
use gabion_table::Charge;

use super::finding::hits_with;
use super::own_limit::Standing;
use super::{Check, Finding};

/// The wait of a request that only another configuration can admit, since nothing tells when that
/// comes.
pub(super) const CLOSED_WAIT_NS: u64 = 60 * SECOND_NS;

/// Lengthens the waits of such denials. Call it once a request is denied, and before its findings
/// are compared, since the longest wait decides which one the response shows.
#[cold]
#[inline(never)]
pub(super) fn extend_hopeless(checks: &[Check], charges: &mut [Charge]) {
    for (check, charge) in checks.iter().zip(charges) {
        if charge.verdict.outcome == Outcome::Allowed || check.is_passive() {
            continue;
        }
        if check.mode == Mode::DenyAll {
            charge.verdict.retry_after_ns = CLOSED_WAIT_NS;
            charge.verdict.reading.reset_ns = CLOSED_WAIT_NS;
        } else if never_fits(checks, Finding { check, charge }) {
            charge.verdict.retry_after_ns = charge.verdict.retry_after_ns.max(CLOSED_WAIT_NS);
        }
    }
}

/// Whether even an unused counter would deny the check. A ban or a limit of 0 is left out, since
/// the code for bans sets that wait.
fn never_fits(checks: &[Check], found: Finding<'_>) -> bool {
    let check = found.check;
    // An overdraft is already charged, so its cost is not retried.
    let hits = if check.overdraft.is_some() {
        1
    } else {
        hits_with(checks, check).max(1)
    };
    check.standing == Standing::Counted && hits > found.limit()
}
