//! Decides token buckets whose keys have rates of their own, from `tiers` or `limit_from`.
//!
//! The table refills all keys of a rule at one speed, so such a bucket counts parts of its burst.
//! Of 1,000 parts, a hit takes 100 under a burst of 10, and 10 under a burst of 100. spec: pol-24

mod plans;
#[cfg(test)]
mod tests;

use gabion_admit::{GcraPlan, Outcome, Reading};
use gabion_rule::ClusterTime;
use gabion_table::Charge;
use smallvec::SmallVec;

use super::metered::{self, Action, HELD_WAIT_NS, narrow};
use super::{Check, Store};
pub use plans::Plans;

/// The parts that count against a check, and that its row does not show.
#[derive(Clone, Copy, Default)]
struct Beside {
    /// The debt from the key's earlier plan, as far as the new plan's row does not have it yet.
    owed: u64,
    /// The estimates that requests in flight have reserved under the key's other plans.
    reserved: u64,
}

impl Check {
    /// The same check counted in parts, under the limit that `beside` leaves. `full_limit` is the
    /// key's burst, in hits before this conversion and in parts after it.
    fn in_parts(&self, beside: Beside) -> Check {
        let scale = u64::from(self.scale);
        let limit = (self.full_limit * scale).saturating_sub(beside.owed + beside.reserved);
        Check {
            hits: self.hits.saturating_mul(scale),
            // At least 1, because a `full_limit` of 0 means that the check has none.
            full_limit: limit.max(1),
            scale: 0,
            ..*self
        }
    }

    /// Converts the result of [`Check::in_parts`] back to hits, and adds what is `beside` the row.
    /// `plan` is the arithmetic of the table's bucket here, and not a key's rate.
    fn in_hits(&self, plan: &GcraPlan, beside: Beside, charge: &mut Charge) {
        let mut verdict = charge.verdict;
        let burst = self.full_limit;
        let mut parts = verdict.reading;
        let scale = u64::from(self.scale);
        parts.used += beside.owed;
        if verdict.outcome == Outcome::Denied && beside.owed + beside.reserved > 0 {
            // The wait is for at least one hit, and for at most a full bucket.
            let wanted = self.hits.clamp(1, burst) * scale;
            // The table's wait is for the lowered limit. The real one is the time in which the
            // excess refills. Without an excess, only reservations are in the way. Nothing tells
            // when those end, so the wait is the fixed `HELD_WAIT_NS`. The shift converts parts to
            // the bucket's unit of time, ticks.
            verdict.retry_after_ns = match (parts.used + wanted).saturating_sub(burst * scale) {
                0 => HELD_WAIT_NS,
                excess => plan.ticks_to_ns(excess << plan.tick_shift()),
            };
        }
        let used = (parts.used + beside.reserved).div_ceil(scale);
        let is_held = verdict.outcome == Outcome::Denied && verdict.retry_after_ns == HELD_WAIT_NS;
        let reset_ns = if is_held {
            HELD_WAIT_NS
        } else {
            // The time until one more whole hit fits. With a scale of 100 and 250 parts owed,
            // `used` is 3, and falls to 2 when the debt has drained to 200.
            plan.drain_ns(&parts, narrow(used.min(burst).saturating_sub(1) * scale))
        };
        verdict.reading = Reading {
            limit: narrow(burst),
            remaining: narrow(burst.saturating_sub(used)),
            reset_ns,
            used,
        };
        let fail_open = charge.fail_open;
        // The charge gets the check's own key and hits back, in place of the converted ones.
        *charge = self.charge();
        charge.verdict = verdict;
        charge.fail_open = fail_open;
    }
}

/// As [`metered::run`], for checks of which some may be counted in parts.
pub(super) fn run<S: Store>(
    store: &S,
    checks: &[Check],
    charges: &mut [Charge],
    action: Action<'_>,
    now: ClusterTime,
) -> bool {
    if checks.iter().all(|check| check.scale == 0) {
        return metered::run(store, checks, charges, action, now);
    }
    let is_real = matches!(action, Action::Decide { .. });
    let mut in_parts = SmallVec::<[Check; 8]>::from_slice(checks);
    let mut scaled = SmallVec::<[(usize, Plans<'_, S::Mem>, Beside); 8]>::new();
    for (position, check) in checks.iter().enumerate() {
        let Some(mut plans) = Plans::of(store, check, now) else {
            continue;
        };
        // A new plan's row is given the key's debt first. A preview writes nothing, so it gets that
        // debt through `owed` instead.
        if is_real {
            plans.begin(check);
        }
        let beside = Beside {
            owed: plans.lacking(check),
            reserved: plans.reserved(store, check),
        };
        in_parts[position] = check.in_parts(beside);
        in_parts[position].key = plans.row();
        scaled.push((position, plans, beside));
    }
    let denied = metered::run(store, &in_parts, charges, action, now);
    for (position, plans, beside) in &scaled {
        let check = &checks[*position];
        let charge = &mut charges[*position];
        // The hits also count in the rows of the key's other plans. An overdraft is charged even if
        // the request is denied.
        if is_real && charge.fail_open.is_none() {
            let is_charged = charge.hits > 0 && (!denied || check.overdraft.is_some());
            let hits = if is_charged { check.hits } else { 0 };
            plans.conclude(check, hits, charge.verdict.reading.used);
        }
        let table = store.counters(check.zone);
        if let Some(plan) = table.and_then(|table| table.plan(check.index)?.as_bucket()) {
            check.in_hits(plan, *beside, charge);
        }
    }
    denied
}
