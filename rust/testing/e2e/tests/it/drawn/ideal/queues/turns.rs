//! Follows the clock by which an owner gives tenants their turns. spec: que-12

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Ideal, Order, Request, Span, Waiter};
use crate::drawn::ideal::select::Key;

/// More than any request costs.
const ANY_CREDIT: Span = Span {
    least: 0,
    most: 100,
};

/// The values that a signed amount of hits can have.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::drawn::ideal) struct Range {
    least: i64,
    most: i64,
}

impl Range {
    fn of(span: Span) -> Range {
        Range {
            least: span.least.cast_signed(),
            most: span.most.cast_signed(),
        }
    }

    fn plus(self, other: Range) -> Range {
        Range {
            least: self.least + other.least,
            most: self.most + other.most,
        }
    }

    fn minus(self, other: Range) -> Range {
        Range {
            least: self.least - other.most,
            most: self.most - other.least,
        }
    }

    fn or(self, other: Range) -> Range {
        Range {
            least: self.least.min(other.least),
            most: self.most.max(other.most),
        }
    }

    fn not_negative(self) -> Span {
        Span {
            least: self.least.max(0).cast_unsigned(),
            most: self.most.max(0).cast_unsigned(),
        }
    }
}

/// A limiter and a key.
type Line = (String, Key);

/// By how much each tenant's reservations have cost more than their estimates.
pub(in crate::drawn::ideal) type Balances = BTreeMap<(Line, Option<String>), Range>;

fn line_of(check: &Check) -> Line {
    (check.rule.limiter().to_owned(), check.key.clone())
}

impl Ideal {
    /// Notes what a reservation has cost. One that is charged nothing keeps its estimate.
    pub(in crate::drawn::ideal) fn correct_turn(
        &mut self,
        request: &Request,
        check: &Check,
        cost: Span,
    ) {
        let (Some(by), 1..) = (&check.rule.queue_fair_by, cost.most) else {
            return;
        };
        let estimate = Range::of(Span::exactly(check.need(request)));
        let mut excess = Range::of(cost).minus(estimate);
        if cost.least == 0 {
            excess = excess.or(Range::default());
        }
        let tenant = self.attributes(&request.client).remove(by.as_str());
        let tenant = tenant.as_deref().map(super::super::select::counted);
        let balance = self.balances.entry((line_of(check), tenant)).or_default();
        *balance = balance.plus(excess);
    }

    /// A tenant whose last waiter leaves unserved is credited with its wait.
    pub(super) fn credit_wait(&mut self, waiter: &Waiter) {
        let name = (line_of(&waiter.line), self.tenant(waiter));
        let balance = self.balances.entry(name).or_default();
        *balance = balance.minus(Range::of(Span::up_to(waiter.credit.most)));
    }

    /// An owner keeps credits only while some request waits for their key. Any request that has not
    /// waited may have paid off a debt. spec: que-16
    pub(super) fn forget_idle_balances(&mut self) {
        let lines = Vec::from_iter(self.waiters.iter().map(|own| line_of(&own.line)));
        for ((line, _), balance) in &mut self.balances {
            if !lines.contains(line) {
                *balance = Range::of(Span::up_to(balance.not_negative().most));
            }
        }
    }

    /// After an operation, the owner may be another, or may have been without asks.
    pub(in crate::drawn::ideal) fn doubt_balances(&mut self) {
        for balance in self.balances.values_mut() {
            *balance = balance.or(Range::default());
        }
    }

    /// Allows for the balances that another order of turns has left.
    pub(super) fn allow_balances(&mut self, other: &Balances) {
        for (name, balance) in other {
            let own = self.balances.entry(name.clone()).or_default();
            *own = own.or(*balance);
        }
    }

    fn count_tenants(&self, waiters: &[&Waiter]) -> usize {
        BTreeSet::from_iter(waiters.iter().map(|own| self.tenant(own))).len()
    }

    /// By how much the clock must still advance before a front is due. Only tenants have balances,
    /// and not the members of one.
    fn until_due(&self, front: &Waiter, is_among_tenants: bool) -> Range {
        let mut due = Range::of(Span::exactly(front.cost(&front.line)));
        let name = (line_of(&front.line), self.tenant(front));
        if let (Some(balance), true) = (self.balances.get(&name), is_among_tenants) {
            due = due.plus(*balance);
        }
        due.minus(Range::of(front.credit))
    }

    /// Those of a line's fronts that the owner may serve next. A tie is open.
    pub(super) fn next_up<'w>(&self, mut fronts: Vec<&'w Waiter>, order: Order) -> Vec<&'w Waiter> {
        let tenants = self.count_tenants(&fronts);
        if order == Order::InTurn && (tenants == 1 || tenants == fronts.len()) {
            let until_due = |own: &Waiter| self.until_due(own, tenants > 1).not_negative();
            let soonest = fronts.iter().map(|own| until_due(own).most).min();
            fronts.retain(|own| Some(until_due(own).least) <= soonest);
        }
        fronts
    }

    /// Advances the owner's clock for the other lanes. Only that of the tenants is kept exactly.
    pub(super) fn credit_others(&mut self, served: &Waiter, order: Order) {
        let fronts = self.fronts(served);
        let tenants = self.count_tenants(&fronts);
        let is_exact = order == Order::InTurn && tenants == fronts.len();
        let until_due = self.until_due(served, true);
        let advance = match tenants {
            _ if is_exact => until_due.not_negative(),
            _ if order == Order::Any => ANY_CREDIT,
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
        // The turn pays off a debt, and uses as much of a credit as it needed to be due.
        let name = (line_of(&served.line), self.tenant(served));
        if let Some(balance) = self.balances.get_mut(&name) {
            if is_exact {
                balance.least = balance.least.max(until_due.least).min(0);
                balance.most = balance.most.max(until_due.most).min(0);
            } else {
                balance.least = balance.least.min(0);
                balance.most = 0;
            }
        }
    }
}
