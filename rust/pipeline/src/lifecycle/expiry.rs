//! Charges the estimates of an expired lease, and corrects them if the cost arrives later. A caller
//! that never reports has probably crashed after the upstream did its work. spec: slt-9

use gabion_admit::Plan;
use gabion_rule::in_flight::Report;
use gabion_rule::{ClusterTime, Holds};

use super::{Catalog as _, Charging, Host, Lifecycle};
use crate::{Batch, Check};

impl Lifecycle {
    /// Whether it would pay anything if it ended without a cost.
    pub(crate) fn owes_estimate(&self) -> bool {
        let mut all = self.pending.iter();
        all.any(|pending| pending.holds == Holds::Reservation && pending.part.hits > 0)
    }

    /// Charges the estimates and frees everything, but keeps what [`Lifecycle::correct`] needs.
    pub(crate) fn pay_estimates(&mut self, host: &impl Host, charging: &mut Charging<'_>) {
        let mut reservations = self.pending.clone();
        reservations.retain(|pending| pending.holds == Holds::Reservation);
        self.finish(host, |_| None, false, charging);
        self.pending = reservations;
    }

    /// As [`Lifecycle::settle`], for a request that has paid its estimates at `paid_at`. It charges
    /// or refunds the difference.
    pub fn correct(
        &mut self,
        host: &impl Host,
        report: &Report,
        paid_at: ClusterTime,
        charging: &mut Charging<'_>,
    ) {
        if let Some(status) = report.status {
            self.respond_with(host, status, |_| None, charging);
        }
        let reported_cost = self.reported_costs(host, report);
        let now = charging.now;
        for pending in self.pending.drain(..) {
            let Some(check) = host.catalog().late_check(&pending.part, pending.rule) else {
                continue;
            };
            let paid = check.hits;
            let due = if pending.is_waived {
                0
            } else {
                reported_cost(&check).unwrap_or(if report.is_unserved { 0 } else { paid })
            };
            let table = host.counters(check.zone);
            let plan = table.and_then(|table| table.plan(check.index));
            let is_refund = due < paid && plan.is_some_and(|p| still_counts(p, paid_at, now));
            if due > paid || is_refund {
                let mut batch = Batch::default();
                batch.checks.push(Check {
                    refund: is_refund,
                    overdraft: None,
                    ..check.settled(Some(due.abs_diff(paid)))
                });
                batch.decide(host, now, |finding, _| (charging.record)(finding));
            }
        }
    }
}

/// Whether hits from `paid_at` can still be part of a key's usage. A refund of older hits would
/// cancel those of other requests instead, as in the next period of a quota.
fn still_counts(plan: &Plan, paid_at: ClusterTime, now: ClusterTime) -> bool {
    match plan.as_window() {
        Some(window) => plan.epoch_of(now) <= plan.epoch_of(paid_at) + u64::from(window.closed),
        None => now.nanos_since(paid_at) < plan.lifetime_ns(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_is_refunded_only_within_its_own_period() {
        const MINUTE_NS: u64 = 60_000_000_000;
        let plan = Plan::fixed_window(100, MINUTE_NS);
        let minute = |n| ClusterTime::from_nanos(n * MINUTE_NS);
        let paid_at = minute(10) + 5;
        assert!(still_counts(&plan, paid_at, minute(11) - 1));
        assert!(!still_counts(&plan, paid_at, minute(11)));
    }
}
