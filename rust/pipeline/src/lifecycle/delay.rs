//! Puts a request's delay before its queues and slots, which it should not hold while delayed.
//!
//! The delay follows from the charge of a bucket, so the rules with `delay` are decided first. The
//! request keeps that charge even if it is then denied, so it is previewed against all its rules
//! beforehand. spec: que-14

use gabion_rule::{ClusterTime, Counted, Holds};

use super::{Catalog as _, Host, queue, quota};
use crate::metered::Sight;
use crate::{Batch, Check, Finding};

/// What a request does first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum First {
    /// It is denied whatever it waits for. Decide the whole batch.
    Refusal,
    /// The batch has only the rules with `delay` now. Decide them, wait, and select the others.
    Delay,
    /// Nothing needs to come before its queues and slots. Go on with the whole batch.
    Rest,
}

/// Previews a batch that has been selected, and finds what comes first. `is_queued_elsewhere` if
/// the request has a queue that is not in the batch. Call it before `Lifecycle::begin`.
#[cold]
pub fn delay_first(
    batch: &mut Batch,
    host: &impl Host,
    is_queued_elsewhere: bool,
    now: ClusterTime,
) -> First {
    // Take the limits of any newer configuration, and mark the checks that can wait in a queue, so
    // that the preview does not count their lack of room as a refusal.
    queue::follow_present(batch, host);
    let has_queue = queue::select(batch, host);
    // Only this member's own slots count, since those of peers may have been freed.
    let is_refused = batch.is_refused(host, Sight::Own, now);
    // A request is also refused if its quota could not accrue within its queue's timeout.
    let is_refused = is_refused || quota::too_late(batch, host, 0).is_some();
    // The marks were only for the preview. `Lifecycle::begin` sets them again.
    for check in &mut batch.checks {
        check.is_seated = false;
        check.is_queued = false;
    }
    if is_refused {
        return First::Refusal;
    }
    // With a queue, the delay comes first even if there is none now. A queue can let several
    // requests go together, and they would then be delayed while they hold their slots.
    let must_be_first = has_queue || is_queued_elsewhere;
    let comes_first = batch
        .findings()
        .any(|found| found.check.may_delay(host) && (must_be_first || is_delayed(found, host)));
    if !comes_first {
        return First::Rest;
    }
    batch.checks.retain(|check| check.may_delay(host));
    First::Delay
}

/// Whether a previewed check is delayed. An exact check is assumed to be, since only the member
/// that owns its key knows the bucket's true debt.
fn is_delayed(found: Finding<'_>, host: &impl Host) -> bool {
    let check = found.check;
    // The excess requests that the rule serves at once, before it delays any.
    let undelayed = host.catalog().undelayed(check.rule).unwrap_or(0);
    let mut excess = found.charge.verdict.reading.used;
    // A preview leaves out the request's own hits, so they are added. The bucket's first hit is no
    // excess: with a debt of 3, a request of one hit is the third excess request.
    if check.counted == Counted::Now {
        excess = excess.saturating_add(check.hits).saturating_sub(1);
    }
    excess > undelayed.into() || host.exact_name(check).is_some()
}

impl Check {
    /// Whether it has `delay`, and holds nothing while its request runs. Only such a check can be
    /// decided first, since any other would hold its slot or its grant during the delay.
    fn may_delay(&self, host: &impl Host) -> bool {
        // An exact check that is charged after the response keeps its owner's grant until then.
        let holds_grant = self.counted == Counted::Read && host.exact_name(self).is_some();
        let holds = self.meter.holds != Holds::Nothing || holds_grant;
        self.is_enforced() && !holds && host.catalog().undelayed(self.rule).is_some()
    }
}

impl Batch {
    /// Whether the request has both a rule with `delay`, and a slot or a queue. Otherwise the order
    /// does not matter, and the adapter can skip `delay_first`.
    pub fn may_delay_first(&self, host: &impl Host) -> bool {
        let mut checks = self.checks.iter();
        checks.clone().any(|check| check.may_delay(host))
            && checks.any(|check| check.meter.holds == Holds::Slot || host.queue(check).is_some())
    }
}
