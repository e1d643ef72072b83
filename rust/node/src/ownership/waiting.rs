//! The driver's entry points for requests that wait in a queue, for a slot or for quota.
//!
//! The driver (the gossip thread's loop) passes such a request to [`Ownership::enqueue`], and later
//! gets its rulings as for any parked request. `queues` does the work.

use std::collections::BTreeMap;

use gabion_admit::exact::Claim;
use gabion_admit::queue::Queueing;

use super::{Books, ExactStatus, Ownership, Times};

/// A request that may wait in a queue.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// A new ticket.
    pub ticket: u64,
    /// Its claims, sorted.
    pub claims: Vec<Claim>,
    /// Their queues.
    pub queueing: Queueing,
    /// The longest wait that its caller allows.
    pub patience_ns: u64,
}

impl Ownership {
    /// As [`Ownership::ask`].
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn enqueue(&mut self, waiter: &Waiter, books: &mut dyn Books, times: Times) {
        self.with_queues(books, times, |queuer| {
            let ticket = waiter.ticket;
            queuer.enqueue(ticket, &waiter.claims, &waiter.queueing, waiter.patience_ns);
        });
    }

    /// Returns all waiters to their adapter with no claim asked, to be selected again.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn recall(&mut self, books: &mut dyn Books, times: Times) {
        self.with_queues(books, times, |queuer| queuer.recall());
    }

    /// Ends every wait by this monotonic time.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn close_queues(&mut self, mono_ns: u64) {
        self.queues.close(mono_ns);
    }

    /// Whether only a message, a change of a slot or a deadline can give it work.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn may_rest(&self) -> bool {
        self.asker.awaits_only_turns() && self.ledger.is_asleep()
    }
}

/// The number of waiters in a status, by the name of their rule.
pub fn waiters(status: &ExactStatus) -> &BTreeMap<u64, u64> {
    &status.waiters
}

/// Whether a peer is of a release that does not serve tenants in turn. spec: que-13
pub fn has_unfair_peer(status: &ExactStatus) -> bool {
    status.has_unfair_peer
}
