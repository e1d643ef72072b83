//! The bounded set of key resets and retirements. spec: ord-12, ord-15

use std::collections::BTreeMap;

use gabion_rule::Key;
use gabion_wire::{KeyReset, Tombstone};

use super::Merged;
use crate::limits::{MAX_TOMBSTONES, MS, SECOND};
use crate::Now;

/// How long a tombstone must look expired before it is dropped, since the clock may be wrong.
const LINGER_NS: u64 = 60 * SECOND;

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// Its place in the register log.
    place: u64,
    expired_since_ns: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    entries: BTreeMap<Tombstone, Entry>,
    resets: usize,
}

impl Tombstones {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// How many more key resets fit.
    pub(crate) fn room_for_resets(&self) -> usize {
        MAX_TOMBSTONES - self.resets
    }

    /// The resets of a key under one wire name, from `epoch` on.
    pub(crate) fn resets(
        &self,
        key: Key,
        limiter: u64,
        epoch: u64,
    ) -> impl Iterator<Item = KeyReset> + '_ {
        let first = KeyReset {
            key,
            limiter,
            epoch,
            forgiven: 0,
            at_ms: 0,
            until_ms: 0,
        };
        let rest = self.entries.range(Tombstone::Reset(first)..);
        rest.map_while(move |(tombstone, _)| match tombstone {
            Tombstone::Reset(reset) if (reset.key, reset.limiter) == (key, limiter) => Some(*reset),
            _ => None,
        })
    }

    pub(crate) fn reset(&self, key: Key, limiter: u64, epoch: u64) -> Option<KeyReset> {
        let next = self.resets(key, limiter, epoch).next();
        next.filter(|reset| reset.epoch == epoch)
    }

    /// Stores a new tombstone, and returns the place of the reset that it supersedes.
    pub(super) fn insert(&mut self, new: Tombstone, place: u64) -> Result<Option<u64>, Merged> {
        let mut superseded = None;
        match new {
            _ if self.entries.contains_key(&new) => return Err(Merged::Same),
            Tombstone::Reset(reset) => match self.reset(reset.key, reset.limiter, reset.epoch) {
                Some(old) if old > reset => return Err(Merged::Older),
                Some(old) => superseded = self.entries.remove(&Tombstone::Reset(old)),
                None if self.resets == MAX_TOMBSTONES => return Err(Merged::Refused),
                None => self.resets += 1,
            },
            _ if self.entries.len() - self.resets == MAX_TOMBSTONES => return Err(Merged::Refused),
            Tombstone::Retirement(_) => {}
        }
        self.entries.insert(
            new,
            Entry {
                place,
                expired_since_ns: None,
            },
        );
        Ok(superseded.map(|entry| entry.place))
    }

    /// Drops expired tombstones, calling `dropped` with each and its place.
    pub(super) fn expire(&mut self, now: Now, mut dropped: impl FnMut(&Tombstone, u64)) {
        self.entries.retain(|tombstone, entry| {
            let (until_ms, resets) = match tombstone {
                Tombstone::Reset(reset) => (reset.until_ms, 1),
                Tombstone::Retirement(retirement) => (retirement.until_ms, 0),
            };
            let since_ns = entry.expired_since_ns.unwrap_or(now.mono_ns);
            entry.expired_since_ns = (until_ms < now.cluster_ns / MS).then_some(since_ns);
            let keep = entry.expired_since_ns.is_none() || now.mono_ns < since_ns + LINGER_NS;
            if !keep {
                self.resets -= resets;
                dropped(tombstone, entry.place);
            }
            keep
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_set_still_raises_known_keys_and_empties_when_they_expire() {
        let reset = |n, forgiven| {
            Tombstone::Reset(KeyReset {
                key: Key::new(n, n),
                limiter: 1,
                epoch: 1,
                forgiven,
                at_ms: 0,
                until_ms: 5,
            })
        };
        let (mut set, max) = (Tombstones::default(), MAX_TOMBSTONES as u64);
        (0..max).for_each(|n| assert_eq!(set.insert(reset(n, 5), n), Ok(None)));
        assert_eq!(set.insert(reset(max, 5), max), Err(Merged::Refused));
        assert_eq!(set.insert(reset(7, 4), max), Err(Merged::Older));
        assert_eq!(set.insert(reset(7, 6), max), Ok(Some(7)));
        // The clock is wrong at first, and then corrected.
        for (step, cluster_ns) in (0..).zip([SECOND, 0, SECOND, SECOND]) {
            assert_eq!(set.room_for_resets(), 0);
            let mono_ns = step * LINGER_NS;
            set.expire(
                Now {
                    mono_ns,
                    cluster_ns,
                },
                |_, _| {},
            );
        }
        assert!(set.is_empty() && set.room_for_resets() == MAX_TOMBSTONES);
    }
}
