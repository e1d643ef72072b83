//! The keys that have left a lookup lately. An export of usage still lists them. spec: use-7

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicI64;
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};

/// The most that one lookup remembers, and the most that a member replicates.
pub const FORMER_KEYS_MAX: usize = 65_536;
/// The most new entries that members are telling each other of. spec: use-12
pub const ARRIVALS_MAX: usize = 1_024;
/// Enough for a member that has started with a recent version to be answered.
const COMPARED_MAX: usize = 32;

/// What the time of a departure means. spec: use-13
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dating {
    /// A running member saw the entry leave then.
    Seen,
    /// A member found it gone when it started. That holds unless another saw it leave before.
    UnlessEntrySeen,
    /// The same, unless another saw its key leave with any value.
    UnlessKeySeen,
    /// The entry came back then, so it leaves later, if at all.
    Returned,
}

/// An entry that has left a lookup, because its key has, or has taken another value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Departure {
    /// The key.
    pub key: Box<[u8]>,
    /// The value that it had.
    pub value: Box<[u8]>,
    /// What its time means.
    pub dating: Dating,
}

impl Departure {
    /// That of a key with a value.
    pub fn new(key: &[u8], value: &[u8]) -> Self {
        Departure {
            key: key.into(),
            value: value.into(),
            dating: Dating::Seen,
        }
    }

    /// The departure among `all` that tells better than `left_s` when this entry has left.
    pub fn witness<'a>(&self, left_s: u64, all: &'a Departures) -> Option<&'a Departure> {
        if matches!(self.dating, Dating::Seen | Dating::Returned) {
            return None;
        }
        let same = all
            .range(Departure::new(&self.key, b"")..)
            .take_while(|(own, _)| own.key == self.key)
            .filter(|(own, _)| self.dating == Dating::UnlessKeySeen || own.value == self.value);
        let returns = same
            .clone()
            .filter(|(own, _)| own.dating == Dating::Returned);
        let returned_s = returns.map(|(_, time_s)| *time_s).max();
        let mut seen = same.filter(|(own, _)| own.dating == Dating::Seen);
        let (witness, _) =
            seen.find(|(_, &seen_s)| returned_s < Some(seen_s) && seen_s <= left_s)?;
        Some(witness)
    }

    /// Stands for the entries that found no room. No lookup has an empty key.
    pub fn unnamed() -> Self {
        Departure::new(b"", b"")
    }
}

/// The departures of one lookup, each with when it was last noticed, in seconds since 1970.
pub type Departures = BTreeMap<Departure, u64>;

/// A set of departures that threads share. A key that returns stays in it.
#[derive(Debug, Default)]
pub struct Former {
    departures: ArcSwap<Departures>,
    compared: ArcSwap<Vec<u64>>,
    arrivals: ArcSwap<Departures>,
    /// While the entries are a copy from before this process started, the departures known then.
    pub known_to_copy: ArcSwapOption<Departures>,
    /// Cluster time, in which periods end and departures are dated, minus the host's.
    pub clock_offset_s: AtomicI64,
}

/// Lookups are equal if they are declared alike, whatever has left them.
impl PartialEq for Former {
    fn eq(&self, _: &Former) -> bool {
        true
    }
}

impl Eq for Former {}

impl Former {
    /// The present set, which is replaced whenever it changes.
    pub fn all(&self) -> Arc<Departures> {
        self.departures.load_full()
    }

    /// The digests of the latest versions whose departures this process has recorded.
    pub fn compared(&self) -> Vec<u64> {
        self.compared.load().to_vec()
    }

    /// Adds to those.
    pub fn add_compared(&self, digests: &[u64]) {
        self.compared.rcu(|known| {
            Vec::from_iter(digests.iter().chain(&**known).copied().take(COMPARED_MAX))
        });
    }

    /// Notes the entries that a version has brought, each with its time.
    pub fn add_arrivals(&self, arrivals: &Departures) {
        self.arrivals.rcu(|known| {
            let all = known.iter().chain(arrivals).take(2 * ARRIVALS_MAX);
            Departures::from_iter(all.map(|(entry, arrived_s)| (entry.clone(), *arrived_s)))
        });
    }

    /// Gives those once.
    pub fn take_arrivals(&self) -> Arc<Departures> {
        self.arrivals.swap(Arc::default())
    }

    /// Adds departures. If any is new, those from before `since_s` are dropped, except for the
    /// witnesses of later ones.
    pub fn merge(&self, more: &Departures, since_s: u64) {
        if more.is_empty() {
            return;
        }
        let known = self.all();
        let mut witnesses = BTreeSet::new();
        for (own, &left_s) in known.iter().chain(more) {
            if left_s >= since_s {
                witnesses.extend(own.witness(left_s, &known).or(own.witness(left_s, more)));
            }
        }
        let recent = more
            .iter()
            .filter(|(own, left_s)| **left_s >= since_s || witnesses.contains(own));
        if recent
            .clone()
            .all(|(own, left_s)| known.get(own) >= Some(left_s))
        {
            return;
        }
        self.departures.rcu(|known| {
            let mut all = Departures::clone(known);
            all.retain(|own, left_s| *left_s >= since_s || witnesses.contains(own));
            for (own, &left_s) in recent.clone() {
                let has_room = all.len() < FORMER_KEYS_MAX - 1 || all.contains_key(own);
                let departure = if has_room {
                    own.clone()
                } else {
                    Departure::unnamed()
                };
                let latest_s = all.entry(departure).or_default();
                *latest_s = left_s.max(*latest_s);
            }
            if all == **known {
                Arc::clone(known)
            } else {
                Arc::new(all)
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn departures(keys: std::ops::Range<usize>, left_s: u64) -> Departures {
        keys.map(|n| (Departure::new(&n.to_le_bytes(), b"pro"), left_s))
            .collect()
    }

    #[test]
    fn a_witness_lasts_as_long_as_the_departure_that_it_corrects() {
        let former = Former::default();
        let assumed = Departure {
            dating: Dating::UnlessKeySeen,
            ..Departure::new(&0_usize.to_le_bytes(), b"free")
        };
        former.merge(&departures(0..2, 10), 0);
        former.merge(&[(assumed.clone(), 30)].into(), 20);
        assert_eq!(former.all().len(), 2);
        assert!(assumed.witness(30, &former.all()).is_some());
        assert!(assumed.witness(9, &former.all()).is_none());
        for (returned_s, has_witness) in [(9, true), (10, false)] {
            let mut all = departures(0..1, 10);
            let returned = Departure {
                dating: Dating::Returned,
                ..assumed.clone()
            };
            all.insert(returned, returned_s);
            assert_eq!(assumed.witness(30, &all).is_some(), has_witness);
        }
        former.merge(&departures(5..6, 50), 40);
        assert_eq!(*former.all(), departures(5..6, 50));
    }

    #[test]
    fn the_later_departure_holds_and_what_finds_no_room_leaves_a_mark() {
        let former = Former::default();
        former.merge(&departures(0..2, 20), 0);
        let before = former.all();
        former.merge(&departures(0..2, 10), 0);
        assert!(Arc::ptr_eq(&before, &former.all()));
        former.merge(&departures(1..3, 30), 25);
        assert_eq!(*former.all(), departures(1..3, 30));
        former.merge(&departures(0..FORMER_KEYS_MAX + 5, 40), 0);
        assert_eq!(former.all().len(), FORMER_KEYS_MAX);
        assert_eq!(former.all()[&Departure::unnamed()], 40);
    }
}
