//! The keys that have left a lookup lately. An export of usage still lists them. spec: use-7

use std::collections::BTreeMap;
use std::sync::atomic::AtomicI64;
use std::sync::Arc;

use arc_swap::ArcSwap;

/// The most that one lookup remembers, and the most that a member replicates.
pub const FORMER_KEYS_MAX: usize = 65_536;
/// Stands for the keys that found no room. No lookup has an empty key.
pub const UNNAMED_KEYS: &[u8] = b"";

/// A key's leaving. Of two, the later holds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Departure {
    /// When it was noticed, in seconds since 1970.
    pub left_s: u64,
    /// The key's last value.
    pub value: Box<[u8]>,
}

/// The departures of one lookup, by key.
pub type Departures = BTreeMap<Box<[u8]>, Departure>;

/// A set of departures that threads share. A key that returns stays in it.
#[derive(Debug, Default)]
pub struct Former {
    departures: ArcSwap<Departures>,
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

fn is_new(known: &Departures, key: &[u8], departure: &Departure) -> bool {
    known.get(key).is_none_or(|old| old < departure)
}

impl Former {
    /// The present set, which is replaced whenever it changes.
    pub fn all(&self) -> Arc<Departures> {
        self.departures.load_full()
    }

    /// Adds departures. If any is new, those from before `since_s` are dropped.
    pub fn merge(&self, more: &Departures, since_s: u64) {
        let recent = more.iter().filter(|(_, own)| own.left_s >= since_s);
        let known = self.all();
        if !recent.clone().any(|(key, own)| is_new(&known, key, own)) {
            return;
        }
        self.departures.rcu(|known| {
            let mut all = Departures::clone(known);
            all.retain(|_, own| own.left_s >= since_s);
            for (key, departure) in recent.clone() {
                let has_room = all.len() < FORMER_KEYS_MAX - 1 || all.contains_key(key);
                let key = if has_room { key } else { UNNAMED_KEYS };
                if is_new(&all, key, departure) {
                    all.insert(key.into(), departure.clone());
                }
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
        let value = Box::from(*b"pro");
        let departure = Departure { left_s, value };
        let keys = keys.map(|n| n.to_string().into_bytes().into());
        keys.map(|key| (key, departure.clone())).collect()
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
        assert_eq!(former.all()[UNNAMED_KEYS].left_s, 40);
    }
}
