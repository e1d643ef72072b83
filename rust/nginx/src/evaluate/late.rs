//! Charges a request once its status and its cost are known.

use gabion::internal::cost;
use gabion::pipeline::internal::lifecycle::{Charging, Lifecycle};
use gabion::pipeline::internal::prices;
use gabion::pipeline::{Check, Finding};
use gabion::rule::internal::price;
use gabion::stats::Counter;

use super::{Evaluator, RequestContext, Variable};
use crate::reported::{Reported, Upstream};

/// What a life cycle has kept, and the request's present upstream.
type Earlier<'e> = (&'e Reported, Option<Upstream>);

impl<R: RequestContext> Evaluator<'_, R> {
    /// Charges the rules that count the response's status.
    pub(crate) fn respond(&self, life: &mut Lifecycle, status: &[u8], earlier: Earlier<'_>) {
        if life.awaits_status() {
            self.charging(|charging| {
                let cost = |check: &Check| self.late_cost(check, false, earlier);
                life.respond(self, status, cost, charging);
            });
        }
    }

    /// Settles the reservations, and frees the slots.
    pub(crate) fn finish(&self, life: &mut Lifecycle, is_unserved: bool, earlier: Earlier<'_>) {
        self.charging(|charging| {
            life.finish(
                self,
                |check| self.late_cost(check, is_unserved, earlier),
                is_unserved,
                charging,
            );
        });
    }

    fn late_cost(&self, check: &Check, is_unserved: bool, earlier: Earlier<'_>) -> Option<u64> {
        let variable = Variable::Cost(check.rule);
        let (kept, upstream) = earlier;
        if let Some(earlier) = kept.before(upstream, check.rule) {
            let latest = self.request.value(variable).and_then(cost::parse);
            return Some(earlier.saturating_add(latest.unwrap_or(0)));
        }
        if is_unserved {
            // Nobody has sent the cost of such a request, which is no fault of the configuration.
            return cost::parse(self.request.value(variable)?);
        }
        let is_priced = price::is_set(self.catalog.table.extensions(check.rule));
        match self.cost(check.rule, variable) {
            None if is_priced => {
                let read = |slot| {
                    self.request
                        .value(Variable::Attribute(slot))
                        .unwrap_or_default()
                        .to_vec()
                };
                let given = kept.given(upstream, read);
                self.with_attributes_given(&given, |values| prices::late_cost(self, check, values))
            }
            own => own,
        }
    }

    fn charging(&self, step: impl FnOnce(&mut Charging<'_>)) {
        let now_ns = self.first_zone().map_or(0, |zone| self.zone_time_ns(zone));
        step(&mut Charging {
            now_ns,
            record: &mut |finding: Finding<'_>| {
                self.record(finding, false, Counter::Denied);
                if finding.check.notifies {
                    // The variables of its key may have changed since.
                    self.notify(finding, now_ns, None);
                }
            },
        });
    }
}
