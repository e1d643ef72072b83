//! Charges a request once its status and its cost are known.

use gabion_pipeline::lifecycle::{Charging, Lifecycle};
use gabion_pipeline::stats::Counter;
use gabion_pipeline::{Check, Finding, Rules as _};
use gabion_rule::cost;
use gabion_rule::price::{self, Amount, Kind};
use gabion_rule::{ClusterTime, RuleIdx};

use super::{Evaluator, RequestContext, Variable};
use crate::request::reported::{Reported, Upstream};

/// The upstreams that a request has used.
#[derive(Clone, Copy)]
pub(crate) struct Upstreams<'e> {
    /// What the life cycle has saved from before internal redirects.
    pub(crate) earlier: &'e Reported,
    pub(crate) current: Option<Upstream>,
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// Charges the rules that count the response's status.
    pub(crate) fn respond(&self, life: &mut Lifecycle, status: &[u8], upstreams: Upstreams<'_>) {
        if life.awaits_status() {
            self.charging(|charging| {
                let cost = |check: &Check| self.late_cost(check, false, upstreams);
                life.respond(self, status, cost, charging);
            });
        }
    }

    /// Replaces each reserved estimate with the real cost, and frees the request's concurrency
    /// slots. `is_unserved` is set if the request failed before any upstream or other content
    /// received it.
    pub(crate) fn finish(&self, life: &mut Lifecycle, is_unserved: bool, upstreams: Upstreams<'_>) {
        if life.is_over() {
            return;
        }
        self.charging(|charging| {
            life.finish(
                self,
                |check| self.late_cost(check, is_unserved, upstreams),
                is_unserved,
                charging,
            );
        });
    }

    /// A check's real cost, from `cost=` or else from the rule's price. `None` if it is unknown.
    ///
    /// `check.hits` is the estimate from admission. An `Amount` is either exact, or a lower bound
    /// if some upstream has not reported its part.
    fn late_cost(&self, check: &Check, is_unserved: bool, upstreams: Upstreams<'_>) -> Option<u64> {
        let variable = Variable::Cost(check.rule);
        if let Some(sum) = self.sum_of_costs(check.rule, upstreams) {
            // A sum that is a mere lower bound is charged only if it exceeds the estimate, `hits`.
            return sum.over(check.hits);
        }
        if is_unserved {
            // No upstream has reported a cost, which is no fault of the configuration. So this
            // parses the value directly, without the warning that `self.cost` would log.
            return cost::parse(self.request.value(variable)?);
        }
        let is_priced = self.catalog.table.has_price(check.rule);
        // A redirect may have emptied a cost that was read from the URI. The copy from admission
        // then applies.
        let is_lost = |_: &u64| self.request.value(variable).is_none_or(<[u8]>::is_empty);
        let copied = upstreams.earlier.copied_cost(check.rule).filter(is_lost);
        match copied.or_else(|| self.cost(check.rule, variable)) {
            None if is_priced => self.sum_of_prices(check.rule, upstreams)?.over(check.hits),
            cost => cost,
        }
    }

    /// A rule's `cost=` over all upstreams, if an earlier one has reported it.
    fn sum_of_costs(&self, rule: RuleIdx, upstreams: Upstreams<'_>) -> Option<Amount> {
        let costs = upstreams
            .earlier
            .before(upstreams.current)
            .filter_map(|answer| answer.cost(rule));
        let earlier = costs.reduce(u64::saturating_add)?;
        let variable = Variable::Cost(rule);
        // After a complete report from an earlier upstream, the last one need not report anything.
        let latest = if upstreams
            .earlier
            .standing(upstreams.current)
            .any(|answer| answer.cost(rule).is_some())
        {
            self.request
                .value(variable)
                .and_then(cost::parse)
                .or(Some(0))
        } else {
            self.cost(rule, variable)
        };
        Some(
            latest
                .map_or(Amount::AtLeast(0), Amount::Exactly)
                .plus(Amount::Exactly(earlier)),
        )
    }

    /// A rule's price, with the amounts of each upstream at the weights that it has named.
    fn sum_of_prices(&self, rule: RuleIdx, upstreams: Upstreams<'_>) -> Option<Amount> {
        let table = &self.catalog.table;
        let invalid = |name: &str| self.report_invalid_price(rule, name);
        let read = |index| {
            self.request
                .value(Variable::Attribute(index))
                .unwrap_or_default()
        };
        // The current upstream is priced first. If it lacks a header, a weight is taken from an
        // earlier upstream, and an amount that was reported earlier is 0.
        let latest = upstreams.earlier.given(upstreams.current, read);
        let mut sum = self.with_attributes_given(&latest, |values| {
            price::of_request(table, rule, Kind::Cost, values, invalid)
        })?;
        // Each earlier upstream adds only the terms whose amounts it has reported, with its own
        // headers in place of the current ones.
        for answer in upstreams.earlier.before(upstreams.current) {
            let reported = answer.headers.iter().filter(|(_, value)| !value.is_empty());
            let is_reported = |name: &str| {
                reported
                    .clone()
                    .any(|(header, _)| self.catalog.sources[header.index].name == name)
            };
            let mut given = latest.clone();
            given.extend(
                reported
                    .clone()
                    .map(|(header, value)| (header.index, value.clone())),
            );
            sum = sum.plus(self.with_attributes_given(&given, |values| {
                price::of_some_terms(table, rule, values, is_reported, invalid)
            }));
        }
        Some(sum)
    }

    /// Runs a step of a life cycle with the current time, and counts what it charges.
    fn charging(&self, step: impl FnOnce(&mut Charging<'_>)) {
        let now = self
            .first_zone()
            .map_or(ClusterTime::ZERO, |zone| self.zone_time(zone));
        step(&mut Charging {
            now,
            record: &mut |finding: Finding<'_>| {
                self.record(finding, false, Counter::Denied);
                // The rule has `notify`, which raises an event when a key reaches a threshold.
                if finding.check.notifies {
                    // The event has no text of the key, whose variables may have changed since the
                    // admission.
                    self.notify_without_key(finding, now);
                }
            },
        });
    }
}
