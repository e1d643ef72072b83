//! Serves parties in turn, by cost. This is self-clocked fair queueing.
//!
//! A party's next request is due when a virtual clock has advanced by its cost, and serving it
//! moves the clock there. So a party whose requests cost 3 is served once while a party whose
//! requests cost 1 is served three times. A party that has nothing waiting saves up nothing.
//!
//! A cost may be an estimate. If a turn of 10 really costs 4, the party's next turn is due 6
//! sooner. That difference is the party's *balance*: a debt if it is positive, and a credit
//! otherwise.

use std::collections::{BTreeMap, BTreeSet};

/// The most balances of parties that have nothing waiting. One more, and all are forgotten.
const ABSENT_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug, Hash)]
struct Party {
    /// The clock when it joined, or was last served.
    start: i64,
    /// Orders parties that are due together: the one that has waited longest goes first.
    number: u64,
    /// The cost of its next request.
    cost: u32,
    /// By how much its earlier turns have cost more than their estimates.
    balance: i64,
}

impl Party {
    fn due(&self) -> i64 {
        self.start + i64::from(self.cost) + self.balance
    }
}

/// The parties that have a request waiting. A party is a tenant, or one of the members at which a
/// tenant's requests wait.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Rotation<K> {
    parties: BTreeMap<K, Party>,
    /// By [`Party::due`] and [`Party::number`].
    order: BTreeSet<(i64, u64, K)>,
    /// The balances of the parties that have nothing waiting.
    absent: BTreeMap<K, i64>,
    /// Virtual time, in units of cost.
    clock: i64,
    /// The last [`Party::number`] given out.
    numbers: u64,
}

impl<K: Copy + Ord> Rotation<K> {
    /// The party whose turn it is, with the cost of its next request.
    pub(super) fn first(&self) -> Option<(K, u32)> {
        let (_, _, key) = self.order.first()?;
        Some((*key, self.parties[key].cost))
    }

    /// The party whose turn it is, if its earlier turns have cost more than their estimates.
    pub(super) fn first_debt(&self) -> Option<(K, u64)> {
        let (_, _, key) = self.order.first()?;
        let balance = self.parties[key].balance;
        (balance > 0).then_some((*key, balance.unsigned_abs()))
    }

    /// The balances of the parties that have nothing waiting.
    pub(super) fn balances(&self) -> &BTreeMap<K, i64> {
        &self.absent
    }

    /// Sets the cost of a party's next request, or with `None` removes the party. A party that is
    /// already waiting keeps its start, so its wait so far still counts.
    pub(super) fn set(&mut self, key: K, cost: Option<u32>) {
        match (self.remove(key), cost) {
            (Some(party), Some(cost)) => self.insert(key, Party { cost, ..party }),
            // The party leaves, and its balance is kept for its return.
            (Some(party), None) => self.correct(key, party.balance),
            (None, Some(cost)) => self.join(key, cost),
            (None, None) => {}
        }
    }

    /// Credits a party that is about to leave unserved with its wait. Otherwise a turn that is
    /// further off than a request's timeout would never come.
    pub(super) fn credit_wait(&mut self, key: K) {
        if let Some(party) = self.parties.get(&key) {
            let waited = self.clock.min(party.due()) - party.start;
            self.correct(key, -waited.max(0));
        }
    }

    /// Ends a party's turn, which pays any debt, and removes the party. The caller's next
    /// [`Rotation::set`] adds it again, starting from the new clock.
    pub(super) fn serve(&mut self, key: K) {
        let Some(party) = self.remove(key) else {
            return;
        };
        self.clock = self.clock.max(party.due());
        // A credit that made the party due before the clock is not used up, and carries over. With
        // a start and a clock of 100, a cost of 2 and a balance of -6, the party was due at 96, so
        // -4 carries over.
        let unused_credit = party.balance.min(0).max(party.due() - self.clock);
        self.correct(key, unused_credit);
    }

    /// Notes that a party's turn has cost `excess` more than its estimate, or less if that is
    /// negative.
    pub(super) fn correct(&mut self, key: K, excess: i64) {
        if excess == 0 {
            return;
        }
        if let Some(mut party) = self.remove(key) {
            party.balance += excess;
            return self.insert(key, party);
        }
        if self.absent.len() >= ABSENT_MAX {
            self.absent.clear();
        }
        *self.absent.entry(key).or_default() += excess;
    }

    fn join(&mut self, key: K, cost: u32) {
        self.numbers += 1;
        let party = Party {
            start: self.clock,
            number: self.numbers,
            cost,
            balance: self.absent.remove(&key).unwrap_or(0),
        };
        self.insert(key, party);
    }

    fn insert(&mut self, key: K, party: Party) {
        self.order.insert((party.due(), party.number, key));
        self.parties.insert(key, party);
    }

    fn remove(&mut self, key: K) -> Option<Party> {
        let party = self.parties.remove(&key)?;
        self.order.remove(&(party.due(), party.number, key));
        Some(party)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parties_get_equal_cost_even_beside_a_stream_of_newcomers() {
        let mut rotation = Rotation::default();
        let cost_of = |key: u32| if key == 0 { 3 } else { 1 };
        let mut served = BTreeMap::<u32, u32>::new();
        for key in 0..3 {
            rotation.set(key, Some(cost_of(key)));
        }
        for newcomer in 3..703 {
            let (key, cost) = rotation.first().unwrap();
            rotation.serve(key);
            *served.entry(key.min(2)).or_default() += cost;
            let next = if key < 2 { key } else { newcomer };
            rotation.set(next, Some(cost_of(next)));
        }
        assert_eq!(Vec::from_iter(served.into_values()), [300; 3]);
    }

    #[test]
    fn a_party_whose_requests_time_out_before_its_turn_still_gets_its_share() {
        let mut rotation = Rotation::default();
        let mut served = [0; 2];
        for step in 0..1_010 {
            if step % 7 == 0 {
                rotation.credit_wait(0);
                rotation.set(0, None);
            }
            rotation.set(0, Some(100));
            rotation.set(1, Some(1));
            let (key, cost) = rotation.first().unwrap();
            rotation.serve(key);
            served[key] += cost;
        }
        assert_eq!(served, [1_000; 2]);
    }

    #[test]
    fn invented_parties_leave_a_bounded_number_of_balances() {
        let mut rotation = Rotation::default();
        for key in 0..3 * ABSENT_MAX {
            rotation.correct(key, 1);
            assert!(rotation.absent.len() <= ABSENT_MAX);
        }
    }
}
