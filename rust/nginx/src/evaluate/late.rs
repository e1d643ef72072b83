//! Charges a request once its status and its cost are known.

use gabion::internal::cost;
use gabion::pipeline::internal::lifecycle::{Charging, Lifecycle};
use gabion::pipeline::{Check, Finding};
use gabion::stats::Counter;

use super::{Evaluator, RequestContext, Variable};

impl<R: RequestContext> Evaluator<'_, R> {
    /// Charges the rules that count the response's status.
    pub(crate) fn respond(&self, life: &mut Lifecycle, status: &[u8]) {
        if life.awaits_status() {
            self.charging(|charging| {
                life.respond(self, status, |check| self.late_cost(check, false), charging);
            });
        }
    }

    /// Settles the reservations, and frees the slots.
    pub(crate) fn finish(&self, life: &mut Lifecycle, is_unserved: bool) {
        self.charging(|charging| {
            life.finish(
                self,
                |check| self.late_cost(check, is_unserved),
                is_unserved,
                charging,
            );
        });
    }

    fn late_cost(&self, check: &Check, is_unserved: bool) -> Option<u64> {
        let variable = Variable::Cost(check.rule);
        if is_unserved {
            // Nobody has sent the cost of such a request, which is no fault of the configuration.
            return cost::parse(self.request.value(variable)?);
        }
        self.cost(check.rule, variable)
    }

    fn charging(&self, step: impl FnOnce(&mut Charging<'_>)) {
        step(&mut Charging {
            now_ns: self.first_zone().map_or(0, |zone| self.zone_time_ns(zone)),
            record: &mut |finding: Finding<'_>| self.record(finding, false, Counter::Denied),
        });
    }
}
