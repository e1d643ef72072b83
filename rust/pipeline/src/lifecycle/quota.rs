//! The checks of windows and token buckets that wait in a queue. Such a rule is exact, and the
//! owner keeps a claim that does not fit until enough quota has accrued. spec: que-10

use gabion_admit::exact::Claim;
use gabion_admit::queue::Place;
use gabion_rule::own_limits::rows::is_kin;
use gabion_rule::{ClusterTime, Counted};

use super::Host;
use super::queue::{Outcome, Queued, place_of, queue_of};
use crate::metered::{HELD_WAIT_NS, Sight};
use crate::stats::Said;
use crate::{Batch, Check, Finding};

/// Whether a claim is that of a check which waits for quota. A key can be counted in several rows,
/// and `is_kin` matches a claim on any of them.
pub(super) fn is_for(claim: &Claim, check: &Check, host: &impl Host) -> bool {
    let (name, key) = claim.counter;
    check.is_queued && is_kin(check.key, key) && host.exact_name(check) == Some(name)
}

/// Where a claim waits, if it is for quota in a queue.
pub(super) fn place(claim: &Claim, batch: &Batch, host: &impl Host) -> Option<Place> {
    let check = batch
        .checks
        .iter()
        .find(|check| is_for(claim, check, host))?;
    place_of(check, host)
}

/// The least time until a denied check fits. It is 0 if only reservations fill the limit, since
/// their requests may end at any moment. Such a denial has the fixed wait `HELD_WAIT_NS`.
pub(super) fn least_wait_ns(found: Finding<'_>) -> u64 {
    match found.charge.verdict.retry_after_ns {
        HELD_WAIT_NS if found.check.reserves() => 0,
        wait_ns => wait_ns,
    }
}

/// The checks of a previewed batch that lack quota by this member's counts, and can wait for it.
/// That leaves out a banned key, and a cost above the whole limit.
fn lacking(batch: &Batch) -> impl Iterator<Item = Finding<'_>> {
    let denials = batch
        .findings()
        .filter(|found| found.said() == Said::Denied);
    denials.filter(|found| batch.awaits_quota(*found))
}

/// Whether a request lacks quota although the owners have granted its claims. That happens if this
/// member's clock is behind the owner's, so that its window is still used up.
pub(super) fn is_lacking(batch: &mut Batch, host: &impl Host, now: ClusterTime) -> bool {
    if !batch.checks.iter().any(|check| check.is_queued) {
        return false;
    }
    // Without the rulings, the preview shows the local counts alone.
    batch.apply(&|check: &Check| host.exact_name(check), &[]);
    // `Sight::Own` also leaves out what peers have reserved, which the owner has allowed for.
    batch.preview_with(host, Sight::Own, now);
    lacking(batch).next().is_some()
}

/// A check of a previewed batch that even an empty queue could not serve in time. spec: que-11
pub(super) fn too_late<'b>(
    batch: &'b Batch,
    host: &impl Host,
    waited_ns: u64,
) -> Option<&'b Check> {
    let mut late = lacking(batch).filter(|found| {
        let timeout_ns = queue_of(found.check, host).map_or(0, |queue| queue.timeout_ns);
        least_wait_ns(*found).saturating_add(waited_ns) > timeout_ns
    });
    Some(late.next()?.check)
}

/// Counts the denial of a check that is [`too_late`].
pub(super) fn refuse(check: &Check, waited_ns: u64, host: &impl Host) -> Queued {
    Queued::count(check, Outcome::Full, waited_ns, host)
}

/// Lets only the owner decide the checks whose counters a reload of nginx has replaced. spec: que-8
pub(super) fn trust_grants(batch: &mut Batch, host: &impl Host) {
    for check in &mut batch.checks {
        let is_charged_now = check.counted == Counted::Now && !check.holds();
        if check.is_queued && is_charged_now && host.has_moved(check) {
            // A reload has replaced this worker's counters, so they must not overrule the owner's
            // grant. A late check is charged, but never denied.
            check.counted = Counted::Late;
        }
    }
}
