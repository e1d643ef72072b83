//! Decides token buckets whose keys have rates of their own. Such a bucket counts parts of its
//! burst, so hits become parts on the way in, and readings become hits on the way out.
//! spec: pol-24

use gabion_admit::{GcraPlan, Outcome, Reading};
use gabion_table::Charge;
use smallvec::SmallVec;

use super::metered::{self, narrow, Action, HELD_WAIT_NS};
use super::{Check, Store};

impl Check {
    fn in_parts(&self) -> Check {
        let scale = u64::from(self.scale.max(1));
        Check {
            hits: self.hits.saturating_mul(scale),
            full_limit: self.full_limit * scale,
            scale: 0,
            ..*self
        }
    }

    fn in_hits(&self, plan: &GcraPlan, charge: &mut Charge) {
        let mut verdict = charge.verdict;
        let burst = self.full_limit;
        let parts = verdict.reading;
        let scale = u64::from(self.scale);
        let used = parts.used.div_ceil(scale);
        let is_held = verdict.outcome == Outcome::Denied && verdict.retry_after_ns == HELD_WAIT_NS;
        let reset_ns = if is_held {
            parts.reset_ns
        } else {
            // The time until one more whole hit fits.
            plan.drain_ns(&parts, narrow(used.min(burst).saturating_sub(1) * scale))
        };
        verdict.reading = Reading {
            limit: narrow(burst),
            remaining: narrow(burst.saturating_sub(used)),
            reset_ns,
            used,
        };
        let fail_open = charge.fail_open;
        *charge = self.charge();
        charge.verdict = verdict;
        charge.fail_open = fail_open;
    }
}

/// As [`metered::run`].
pub(super) fn run(
    store: &impl Store,
    checks: &[Check],
    charges: &mut [Charge],
    action: Action<'_>,
    now_ns: u64,
) -> bool {
    if checks.iter().all(|check| check.scale == 0) {
        return metered::run(store, checks, charges, action, now_ns);
    }
    let in_parts: SmallVec<[Check; 8]> = checks.iter().map(Check::in_parts).collect();
    let denied = metered::run(store, &in_parts, charges, action, now_ns);
    for (check, charge) in checks.iter().zip(charges) {
        if check.scale == 0 || !check.mode.counts() {
            continue;
        }
        let table = store.counters(check.zone);
        if let Some(plan) = table.and_then(|table| table.plan(check.index)?.as_bucket()) {
            check.in_hits(plan, charge);
        }
    }
    denied
}
