//! What a request's life cycle needs of nginx: its tenant, and what reloads have changed.

use gabion::pipeline::Check;
use gabion::pipeline::lifecycle::{self, Catalog, Present};
use gabion::rule::in_flight::Part;
use gabion::rule::queue::{self, Tenant};
use gabion::rule::{Matching, RuleIdx};

use super::{Evaluator, RequestContext, Variable};
use crate::newer_limits::{Source, Waiter};
use crate::relay;

impl<R: RequestContext> lifecycle::Host for Evaluator<'_, R> {
    fn catalog(&self) -> &impl Catalog {
        self
    }

    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        if let Some(events) = crate::events::get() {
            events
                .history()
                .note_wait(&self.catalog.table, check, tenant, waited_ns);
        }
    }

    fn tenant(&self, check: &Check) -> Tenant {
        let rule = check.rule;
        let Some(by) = queue::fair_by(self.catalog.table.extensions(rule)) else {
            return Tenant::NONE;
        };
        let value = match self.request.value(Variable::Tenant(rule)) {
            Some(value) => value.to_vec(),
            None => self.attribute_of(rule, by.as_bytes()),
        };
        Tenant::of(self.hasher, &value)
    }

    fn present(&self, check: &Check) -> Option<Present> {
        let waiter = Waiter {
            table: &self.catalog.table,
            rule: &self.bound(check.rule).rule,
            value: &|name| self.attribute_of(check.rule, name),
        };
        self.request
            .present(self.counter_name(check.rule)?, &Source::Rule(waiter))
    }

    fn has_moved(&self, check: &Check) -> bool {
        self.zone(check.zone).is_some_and(|zone| zone.is_retired())
    }

    fn diverts(&self, check: &Check, part: &Part) -> bool {
        let is_outdated = self.zone(check.zone).is_some_and(|zone| zone.is_outdated());
        is_outdated && relay::send(part)
    }
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// The value of an attribute or of a descriptor, as a rule sees it. Empty if it has none.
    fn attribute_of(&self, rule: RuleIdx, name: &[u8]) -> Vec<u8> {
        let value = if self.bound(rule).rule.matching == Matching::Request {
            self.with_attribute(name, <[u8]>::to_vec)
        } else {
            let descriptors = &self.bound(rule).rule.descriptors;
            let at = descriptors.iter().position(|own| own.key == name);
            let value = at.and_then(|at| self.request.value(Variable::Binding(rule, at)));
            value.map(<[u8]>::to_vec)
        };
        value.unwrap_or_default()
    }
}
