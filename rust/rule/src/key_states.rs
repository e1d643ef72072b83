//! Speeds up the hashing of counter keys, by caching SipHash's state after the part that many
//! requests have in common.
//!
//! The cache is direct-mapped by rule and by the length of the value. A miss only repeats the
//! hashing, and gives the same key.

use std::fmt;
use std::hash::Hasher as _;
use std::hint::cold_path;

use siphasher::sip128::SipHasher24;

use crate::identity::CounterIdentity;
use crate::key::{Key, KeyHasher};
use crate::table::{RuleIdx, RuleTable};

/// The number of states. They take 5 KiB.
const STATES: usize = 64;
/// The distance in the cache between the positions of two consecutive rules. The text of an IPv4
/// address has at most 15 bytes, so the addresses of neighbouring rules do not evict each other.
const RULE_STRIDE: usize = 17;

/// One thread's cache of hash states, for the rules of one table under one secret.
///
/// A key hashes the identity of the rule's counters, its reset generation (which an operator's
/// reset raises) and the length of the value, and then the value. For an address, the first part is
/// half of the work, and many requests have it in common. The default cache is empty, and hashes
/// every key from its start.
#[derive(Default)]
pub struct KeyStates(Box<[State]>);

#[derive(Clone, Default)]
struct State {
    /// `None` until the first use.
    of: Option<Start>,
    hasher: SipHasher24,
}

/// What a key has hashed before its value.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Start {
    rule: RuleIdx,
    generation: u32,
    length: usize,
}

impl KeyStates {
    /// A cache that keeps states.
    pub fn with_room() -> KeyStates {
        KeyStates(vec![State::default(); STATES].into())
    }

    /// [`KeyHasher::key`] of a descriptor with one value. `None` if there is no such rule.
    #[inline(always)]
    pub fn key(
        &mut self,
        table: &RuleTable,
        hasher: &KeyHasher,
        rule: RuleIdx,
        generation: u32,
        value: &[u8],
    ) -> Option<Key> {
        let start = Start {
            rule,
            generation,
            length: value.len(),
        };
        let position = (usize::from(rule) * RULE_STRIDE + value.len()) % STATES;
        // Only the default cache, which has no states, lacks the position.
        let Some(state) = self.0.get_mut(position) else {
            cold_path();
            return table.key(hasher, rule, &[(b"", value)], generation);
        };
        if state.of != Some(start) {
            let identity = table.key_identities.get(usize::from(rule))?;
            state.restart(hasher, identity, start);
        }
        Some(state.key(value))
    }
}

impl State {
    /// Fills the state for a new start, in the order in which `KeyHasher::key` hashes one value.
    #[cold]
    fn restart(&mut self, hasher: &KeyHasher, identity: &CounterIdentity, start: Start) {
        self.of = Some(start);
        self.hasher = hasher.start(identity, start.generation, 1);
        self.hasher.write_u64((start.length as u64).to_le());
    }

    /// Out of line, so that all rules share one copy of the rounds in the instruction cache.
    #[inline(never)]
    fn key(&self, value: &[u8]) -> Key {
        let hash = self.hasher.hash(value);
        Key::new(hash.h1, hash.h2)
    }
}

impl fmt::Debug for KeyStates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyStates(secret hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::parse_limits;

    #[test]
    fn cached_states_give_the_keys_of_the_table() {
        let rule = |n| format!("{{name: r{n}, domain: d, descriptors: [{{key: k}}], rate: 1r/s}}");
        let text = format!("limits: [{}]", Vec::from_iter((0..9).map(rule)).join(","));
        let table = RuleTable::build(parse_limits("test", &text).unwrap().rules).unwrap();
        let hasher = KeyHasher::new([7; 16]);
        for mut states in [KeyStates::default(), KeyStates::with_room()] {
            for n in 0..5_000_u16 {
                let value = n.to_string().repeat(usize::from(n) / 3 % 40);
                let rule = n % 10;
                let generation = u32::from(n) / 700;
                let entries = [(&b"k"[..], value.as_bytes())];
                assert_eq!(
                    states.key(&table, &hasher, rule, generation, value.as_bytes()),
                    table.key(&hasher, rule, &entries, generation)
                );
            }
        }
    }
}
