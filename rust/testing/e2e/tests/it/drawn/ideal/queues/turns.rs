//! Follows the clock by which an owner gives tenants their turns. spec: que-12

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Ideal, Order, Request, Span, Waiter};

/// More than any request costs.
const ANY_CREDIT: Span = Span {
    least: 0,
    most: 100,
};

/// The most by which the real costs of a tenant's reservations have moved its next turn.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::drawn::ideal) struct Correction {
    sooner: u64,
    later: u64,
}

/// By limiter and tenant, since no request last waited.
pub(in crate::drawn::ideal) type Corrections = BTreeMap<(String, Option<String>), Correction>;

impl Ideal {
    /// Notes what a reservation has cost, if others wait for its counter.
    pub(in crate::drawn::ideal) fn correct_turn(
        &mut self,
        request: &Request,
        check: &Check,
        cost: Span,
    ) {
        let is_contended = self
            .waiters
            .iter()
            .any(|own| own.line.has_counter_of(check));
        let (Some(by), true) = (&check.rule.queue_fair_by, is_contended) else {
            return;
        };
        let tenant = self.attributes(&request.client).remove(by.as_str());
        let name = (check.rule.limiter().to_owned(), tenant);
        let correction = self.corrections.entry(name).or_default();
        let estimate = check.need(request);
        correction.sooner += estimate.saturating_sub(cost.least);
        correction.later += cost.most.saturating_sub(estimate);
    }

    fn count_tenants(&self, waiters: &[&Waiter]) -> usize {
        BTreeSet::from_iter(waiters.iter().map(|own| self.tenant(own))).len()
    }

    /// By how much the owner's clock must still advance before a front is due. spec: que-12
    fn until_due(&self, front: &Waiter) -> Span {
        let cost = front.cost(&front.line);
        let name = (front.line.rule.limiter().to_owned(), self.tenant(front));
        let correction = self.corrections.get(&name).copied().unwrap_or_default();
        Span {
            least: cost.saturating_sub(front.credit.most + correction.sooner),
            most: (cost + correction.later).saturating_sub(front.credit.least),
        }
    }

    /// Those of a line's fronts that the owner may serve next. A tie is open.
    pub(super) fn next_up<'w>(&self, mut fronts: Vec<&'w Waiter>, order: Order) -> Vec<&'w Waiter> {
        let tenants = self.count_tenants(&fronts);
        if order == Order::InTurn && (tenants == 1 || tenants == fronts.len()) {
            let soonest = fronts.iter().map(|own| self.until_due(own).most).min();
            fronts.retain(|own| Some(self.until_due(own).least) <= soonest);
        }
        fronts
    }

    /// Advances the owner's clock for the other lanes. Only that of the tenants is kept exactly.
    pub(super) fn credit_others(&mut self, served: &Waiter, order: Order) {
        let fronts = self.fronts(served);
        let advance = match self.count_tenants(&fronts) {
            _ if order == Order::Any => ANY_CREDIT,
            tenants if tenants == fronts.len() => self.until_due(served),
            1 => Span::up_to(served.cost(&served.line)),
            _ => ANY_CREDIT,
        };
        let mut ids = Vec::from_iter(fronts.iter().map(|own| own.id));
        if order == Order::Any {
            ids.extend(self.waiters.iter().map(|own| own.id));
        }
        for waiter in self.waiters.iter_mut().filter(|own| ids.contains(&own.id)) {
            waiter.credit += advance;
        }
    }
}
