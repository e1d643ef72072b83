//! Serves parties in turn, by cost. This is self-clocked fair queueing.
//!
//! A party's next request is due when the clock has advanced by its cost, and serving it moves the
//! clock there. So one whose requests cost 3 is served once while another of cost 1 is served three
//! times. A party that has nothing waiting is forgotten, and saves up nothing.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, Hash)]
struct Party {
    /// The clock when it joined, or was last served.
    start: u64,
    /// Orders parties that are due together: the one that has waited longest goes first.
    number: u64,
    /// That of its next request.
    cost: u64,
}

impl Party {
    fn due(&self) -> u64 {
        self.start + self.cost
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Rotation<K> {
    parties: BTreeMap<K, Party>,
    /// By [`Party::due`] and [`Party::number`].
    order: BTreeSet<(u64, u64, K)>,
    clock: u64,
    numbers: u64,
}

impl<K: Copy + Ord> Rotation<K> {
    /// The party whose turn it is, with the cost of its next request.
    pub(super) fn first(&self) -> Option<(K, u64)> {
        let (_, _, key) = self.order.first()?;
        Some((*key, self.parties[key].cost))
    }

    /// Sets the cost of a party's next request, or removes one that has none. It keeps its place.
    pub(super) fn set(&mut self, key: K, cost: Option<u64>) {
        let known = self.remove(key);
        if let Some(cost) = cost {
            let party = known.unwrap_or_else(|| self.newcomer());
            self.insert(key, Party { cost, ..party });
        }
    }

    /// Ends a party's turn. [`Rotation::set`] puts it at the back.
    pub(super) fn serve(&mut self, key: K) {
        if let Some(party) = self.remove(key) {
            self.clock = self.clock.max(party.due());
        }
    }

    fn newcomer(&mut self) -> Party {
        self.numbers += 1;
        Party {
            start: self.clock,
            number: self.numbers,
            cost: 0,
        }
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
        let mut served = BTreeMap::<u32, u64>::new();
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
}
