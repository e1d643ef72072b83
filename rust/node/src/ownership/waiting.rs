//! The driver's entry points for requests that wait in a queue, for a slot or for quota.

use std::collections::BTreeMap;

use gabion_admit::exact::Claim;
use gabion_admit::queue::Queueing;
use gabion_rule::Monotonic;

use super::{Books, ExactStatus, Ownership, Times};

/// A request that may wait in a queue.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// A number that identifies the request, and has not been used before.
    pub ticket: u64,
    /// Its claims, sorted, so that all members ask in the same order.
    pub claims: Vec<Claim>,
    /// The queue of each claim, and when the request arrived.
    pub queueing: Queueing,
    /// The longest wait that its caller allows.
    pub patience_ns: u64,
}

impl Ownership {
    /// As [`Ownership::ask`], for a request that waits in its rules' queues instead of being
    /// denied. [`Ownership::take_rulings`] returns the outcome.
    pub fn enqueue(&mut self, waiter: &Waiter, books: &mut dyn Books, times: Times) {
        self.with_queues(books, times, |queuer| {
            let ticket = waiter.ticket;
            queuer.enqueue(ticket, &waiter.claims, &waiter.queueing, waiter.patience_ns);
        });
    }

    /// Returns all waiters to their adapter without a decision. The adapter selects their rules
    /// again, as it must after a reload, and queues them anew.
    pub fn recall(&mut self, books: &mut dyn Books, times: Times) {
        self.with_queues(books, times, |queuer| queuer.recall());
    }

    /// Makes every wait time out by `deadline`, because the member is stopping.
    pub fn close_queues(&mut self, deadline: Monotonic) {
        self.queues.close(deadline);
    }

    /// Whether the driver may sleep, because only a message, a change of a slot or a deadline can
    /// give the protocol work.
    pub fn may_rest(&self) -> bool {
        self.asker.awaits_only_turns() && self.ledger.is_asleep()
    }
}

/// The number of waiters in a status, by the name of their rule.
pub fn waiters(status: &ExactStatus) -> &BTreeMap<u64, u64> {
    &status.waiters
}
