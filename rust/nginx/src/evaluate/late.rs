//! Charges a request once its status and its cost are known.

use gabion::internal::cost;
use gabion::pipeline::internal::lifecycle::{self, Catalog, Charging, Lifecycle};
use gabion::pipeline::{Check, Finding};
use gabion::rule::internal::in_flight::Part;

use gabion::stats::Counter;

use super::{Evaluator, Host, Variable};
use crate::{newer_limits, relay};

impl<H: Host> lifecycle::Host for Evaluator<'_, H> {
    fn catalog(&self) -> &impl Catalog {
        self
    }

    fn newer_limit(&self, check: &Check) -> Option<u64> {
        let (_, own) = newer_limits::own(self.catalog, check.rule)?;
        let keys = self.zone(check.zone)?.table.denied_keys()?;
        newer_limits::newer(self.catalog, check.rule, keys)
            .filter(|_| check.full_limit() == Some(own))
    }

    fn diverts(&self, check: &Check, part: &Part) -> bool {
        let is_outdated = self.zone(check.zone).is_some_and(|zone| zone.is_outdated());
        is_outdated && relay::send(part)
    }
}

impl<H: Host> Evaluator<'_, H> {
    /// Charges the rules that count the response's status.
    pub(crate) fn respond(&self, life: &mut Lifecycle, status: &[u8]) {
        if life.awaits_status() {
            let cost = |check: &Check| self.cost(check.rule, Variable::Cost(check.rule));
            self.charging(|charging| life.respond(self, status, cost, charging));
        }
    }

    /// Settles the reservations, and frees the slots.
    pub(crate) fn finish(&self, life: &mut Lifecycle, is_unserved: bool) {
        let cost = |check: &Check| match is_unserved {
            // Nobody has sent the cost of such a request, which is no fault of the configuration.
            true => cost::parse(self.host.value(Variable::Cost(check.rule))?),
            false => self.cost(check.rule, Variable::Cost(check.rule)),
        };
        self.charging(|charging| life.finish(self, cost, is_unserved, charging));
    }

    fn charging(&self, step: impl FnOnce(&mut Charging<'_>)) {
        step(&mut Charging {
            now_ns: self.first_zone().map_or(0, |zone| self.zone_time_ns(zone)),
            record: &mut |finding: Finding<'_>| self.record(finding, false, Counter::Denied),
        });
    }
}
