//! Remembers what tenants' reservations have cost beyond their estimates, while they have no ask.
//!
//! Otherwise a tenant that sends one request at a time and underestimates each would be forgiven
//! the difference every time.
//!
//! A queue with `fair_by` serves tenants in turn by cost, but a reservation's real cost is known
//! only after the response. The difference is the tenant's balance, which moves its next turn. A
//! schedule forgets its balances when its last ask has been served, so they are handed over to this
//! module. A credit is dropped then: it lasts only while some ask waits. A debt lasts until its
//! tenant's next turn, and the owner keeps the debts of up to 256 keys without asks and grants.
//!
//! Under a token bucket, a debt can also make an ask wait while no other does. That happens if the
//! tenant has a *rival*: the last ask that had to wait was another tenant's, and was served within
//! a minute and since the last debt was paid. The ask then waits until there is room for the debt
//! too, up to half the limit, unless that would take more than a minute. Asks that are due sooner
//! pass it.
// defines: que-16

use std::collections::BTreeMap;

use gabion_admit::exact::Counter;
use gabion_rule::Monotonic;
use gabion_rule::queue::Tenant;

use crate::limits::SECOND;

/// The most tenants in debt for one counter. One more, and all are forgotten.
const TENANTS_MAX: usize = 1_024;
/// The most idle counters whose debts are kept. One more, and all are forgotten.
const COUNTERS_MAX: usize = 256;
/// For how long after its turn a tenant is expected back.
const RIVAL_NS: u64 = 60 * SECOND;

/// When a tenant's ask was served.
#[derive(Clone, Copy, Debug, Hash)]
struct Turn {
    tenant: Tenant,
    at: Monotonic,
}

/// The debts under one counter, in hits.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Debts {
    by_tenant: BTreeMap<Tenant, i64>,
    /// The latest ask that was served after a wait, unless a debt has been paid since. Its tenant
    /// is the rival of all others.
    awaited: Option<Turn>,
}

impl Debts {
    pub(super) fn note_awaited_turn(&mut self, tenant: Tenant, at: Monotonic) {
        self.awaited = Some(Turn { tenant, at });
    }

    /// Notes that a tenant in debt has had its turn, which pays the debt and ends the rivalry.
    pub(super) fn note_payment(&mut self) {
        self.awaited = None;
    }

    /// Whether the last ask that had to wait was another tenant's, and was served within a minute.
    pub(super) fn has_rival(&self, tenant: Tenant, now: Monotonic) -> bool {
        self.awaited
            .is_some_and(|turn| turn.tenant != tenant && now < turn.at + RIVAL_NS)
    }

    /// Removes and returns a tenant's debt.
    pub(super) fn take(&mut self, tenant: Tenant) -> i64 {
        self.by_tenant.remove(&tenant).unwrap_or(0)
    }

    /// Adds to a tenant's debt. A credit is dropped, or a tenant could save up turns while quota is
    /// plentiful.
    pub(super) fn keep(&mut self, tenant: Tenant, balance: i64) {
        if balance <= 0 {
            return;
        }
        if self.by_tenant.len() >= TENANTS_MAX {
            self.by_tenant.clear();
        }
        *self.by_tenant.entry(tenant).or_default() += balance;
    }
}

/// The debts under the counters that have no asks and grants.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct IdleDebts(BTreeMap<Counter, Debts>);

impl IdleDebts {
    pub(super) fn take(&mut self, counter: Counter) -> Debts {
        self.0.remove(&counter).unwrap_or_default()
    }

    pub(super) fn keep(&mut self, counter: Counter, debts: Debts) {
        // Nothing is worth keeping without a debt or a rival, or under a rule without `fair_by`,
        // whose requests all have `Tenant::NONE`.
        let rival = debts.awaited.map(|turn| turn.tenant);
        let mut tenants = debts.by_tenant.keys().chain(&rival);
        if tenants.all(|tenant| *tenant == Tenant::NONE) {
            return;
        }
        if self.0.len() >= COUNTERS_MAX {
            self.0.clear();
        }
        self.0.insert(counter, debts);
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::{Key, KeyHasher};

    use super::*;

    #[test]
    fn invented_tenants_and_keys_leave_a_bounded_number_of_debts() {
        let mut debts = Debts::default();
        let mut idle = IdleDebts::default();
        for n in 1..1_100_u64 {
            let tenant = Tenant::of(&KeyHasher::new([0; 16]), &n.to_le_bytes());
            debts.keep(tenant, 1);
            idle.keep((0, Key::new(n, n)), debts.clone());
            assert!((1..=TENANTS_MAX).contains(&debts.by_tenant.len()));
            assert!((1..=COUNTERS_MAX).contains(&idle.0.len()));
        }
    }
}
