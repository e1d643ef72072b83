//! The bounded set of tombstones: key resets, bans, retired origins and retained limiters.
//!
//! Counts only rise, so whatever cancels or moves them is replicated as a separate record, a
//! tombstone. A higher reset of the same key and epoch replaces the lower one, a later expiry
//! replaces an earlier one of the same limiter, and retired ranges that touch are joined.
//! spec: ord-12
//!
//! Tombstones replicate as registers, with or without authentication, until their epochs end. A
//! member drops them a minute later, in case its clock is wrong. It neither sends nor saves them in
//! that minute, so restarts and reloads do not prolong it.
//!
//! Each kind has its own capacity, and further tombstones are rejected. A member keeps `max` key
//! resets, `max` retirements of origins or ranges, `MAX_BANS` bans and 65,535 retained limiters.
//!
//! Retired origins and retained limiters both use the `Retirement` record. A ban uses the record of
//! a key reset, with an epoch that no count has.
// spec: ord-15

use std::collections::BTreeMap;

use gabion_rule::{Key, Monotonic};
use gabion_wire::{KeyReset, Retirement, Tombstone};

use super::Merged;
use crate::Now;
use crate::denials::ban_of;
use crate::incarnation::Ranges;
use crate::limits::{MAX_BANS, MAX_LIMITERS, SECOND};
use crate::retirement::{RetainedLimiter, Subject, of_limiter, of_range};

/// How long a tombstone must look expired before it is dropped, since the clock may be wrong.
const LINGER_NS: u64 = 60 * SECOND;

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// Its position in the register log.
    pos: u64,
    /// Since when it has looked expired.
    expired_since: Option<Monotonic>,
}

/// How a tombstone's state has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    /// It looks expired, and is kept in case the clock is wrong.
    Lingers,
    /// It no longer looks expired, so the clock was wrong. It must be sent again.
    Revived,
    /// It has looked expired for a minute, and is removed.
    Dropped,
}

impl Entry {
    /// Compares the tombstone's expiry with cluster time, and returns its change of state, if any.
    /// The minute is measured on the monotonic clock, which a wrong cluster time does not affect.
    fn review(&mut self, tombstone: &Tombstone, now: Now) -> Option<Expiry> {
        let until_ms = match tombstone {
            Tombstone::Reset(reset) => reset.until_ms,
            Tombstone::Retirement(retirement) => retirement.until_ms,
        };
        let looks_expired = until_ms < now.cluster.as_millis();
        match self.expired_since {
            None if looks_expired => {
                self.expired_since = Some(now.mono);
                Some(Expiry::Lingers)
            }
            Some(_) if !looks_expired => {
                self.expired_since = None;
                Some(Expiry::Revived)
            }
            Some(since) if now.mono >= since + LINGER_NS => Some(Expiry::Dropped),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    /// Resets sort by key, limiter, epoch and then the forgiven amount, so that those of one key
    /// are adjacent.
    entries: BTreeMap<Tombstone, Entry>,
    /// The most key resets, and the most retirements of origins.
    pub(super) max: usize,
    /// How many of the entries are key resets, and how many are bans.
    resets: usize,
    bans: usize,
    /// Indexes of the entries that retire ranges, and of those that retain limiters.
    ranges: Ranges,
    limiters: BTreeMap<u64, RetainedLimiter>,
}

/// Sorts before every reset of this key, limiter and epoch.
fn first_reset(key: Key, limiter: u64, epoch: u64) -> Tombstone {
    Tombstone::Reset(KeyReset {
        key,
        limiter,
        epoch,
        forgiven: 0,
        at_ms: 0,
        until_ms: 0,
    })
}

impl Tombstones {
    pub(super) fn new(max: usize) -> Self {
        Tombstones {
            max,
            ..Tombstones::default()
        }
    }

    /// Whether there is none that affects counts. Bans do not.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.len() == self.bans
    }

    /// Whether there is any tombstone. Unlike `is_empty`, this counts bans.
    pub(crate) fn has_any(&self) -> bool {
        !self.entries.is_empty()
    }

    /// How many more key resets fit.
    pub(crate) fn resets_left(&self) -> usize {
        self.max.saturating_sub(self.resets)
    }

    /// The resets of a key from `epoch` on. `limiter` is the id by which members name the limiter.
    pub(crate) fn resets(
        &self,
        key: Key,
        limiter: u64,
        epoch: u64,
    ) -> impl Iterator<Item = KeyReset> + '_ {
        let rest = self.entries.range(first_reset(key, limiter, epoch)..);
        rest.map_while(move |(tombstone, _)| match tombstone {
            Tombstone::Reset(reset) if (reset.key, reset.limiter) == (key, limiter) => Some(*reset),
            _ => None,
        })
    }

    /// The resets of a key's counts under any limiter, each with its log position.
    pub(crate) fn resets_of(&self, key: Key) -> impl Iterator<Item = (KeyReset, u64)> + '_ {
        let rest = self.entries.range(first_reset(key, 0, 0)..);
        let all = rest.map_while(move |(tombstone, entry)| match tombstone {
            Tombstone::Reset(reset) if reset.key == key => Some((*reset, entry.pos)),
            _ => None,
        });
        all.filter(|(reset, _)| ban_of(&Tombstone::Reset(*reset)).is_none())
    }

    pub(crate) fn reset(&self, key: Key, limiter: u64, epoch: u64) -> Option<KeyReset> {
        let next = self.resets(key, limiter, epoch).next();
        next.filter(|reset| reset.epoch == epoch)
    }

    /// Stores a new tombstone. Returns it as stored, since ranges are joined, and the log positions
    /// of those that it supersedes.
    ///
    /// `pos` is its position in the log. An error says why it was not stored: it is known, it is
    /// outdated, or its kind is at capacity.
    pub(super) fn insert(
        &mut self,
        new: Tombstone,
        pos: u64,
    ) -> Result<(Tombstone, Vec<u64>), Merged> {
        if self.entries.contains_key(&new) {
            return Err(Merged::Same);
        }
        let (new, superseded) = match new {
            Tombstone::Reset(reset) => {
                let old = self.admit_reset(reset)?;
                (new, Vec::from_iter(old.map(Tombstone::Reset)))
            }
            Tombstone::Retirement(retirement) => {
                let (new, old) = self.admit_retirement(retirement)?;
                let old = old.into_iter().map(Tombstone::Retirement);
                (Tombstone::Retirement(new), old.collect())
            }
        };
        let mut positions = Vec::new();
        for old in &superseded {
            if let Some(entry) = self.entries.remove(old) {
                positions.push(entry.pos);
            }
        }
        self.entries.insert(
            new,
            Entry {
                pos,
                expired_since: None,
            },
        );
        Ok((new, positions))
    }

    /// Checks that a reset or a ban is newer and fits, and counts it. Returns the one that it
    /// replaces.
    fn admit_reset(&mut self, reset: KeyReset) -> Result<Option<KeyReset>, Merged> {
        let old = self.reset(reset.key, reset.limiter, reset.epoch);
        let (count, max) = match ban_of(&Tombstone::Reset(reset)) {
            Some(_) => (&mut self.bans, MAX_BANS),
            None => (&mut self.resets, self.max),
        };
        match old {
            Some(old) if old > reset => return Err(Merged::Older),
            Some(_) => {}
            None if *count >= max => return Err(Merged::Refused),
            None => *count += 1,
        }
        Ok(old)
    }

    /// Checks that a retirement is newer and fits. Returns it as it must be stored, and the
    /// retirements that it replaces.
    fn admit_retirement(
        &mut self,
        new: Retirement,
    ) -> Result<(Retirement, Vec<Retirement>), Merged> {
        // All remaining entries retire origins or ranges, and share one capacity.
        let others = self.resets + self.bans + self.limiters.len();
        let is_full = self.entries.len() - others >= self.max;
        match Subject::of(&new) {
            Subject::Origin if is_full => Err(Merged::Refused),
            Subject::Origin => Ok((new, Vec::new())),
            Subject::Range(range) => {
                let old = self.ranges.touching(&range);
                if self.ranges.covers(&range) {
                    return Err(Merged::Older);
                } else if is_full && old.is_empty() {
                    return Err(Merged::Refused);
                }
                // A range that touches others replaces them, so it fits even in a full set.
                let joined = of_range(self.ranges.insert(range));
                Ok((joined, old.into_iter().map(of_range).collect()))
            }
            Subject::Limiter(limiter) => match self.limiters.get(&limiter.name) {
                Some(old) if old.until_ms >= limiter.until_ms => Err(Merged::Older),
                None if self.limiters.len() == MAX_LIMITERS => Err(Merged::Refused),
                _ => {
                    let old = self.limiters.insert(limiter.name, limiter);
                    Ok((new, Vec::from_iter(old.map(of_limiter))))
                }
            },
        }
    }

    /// Compares each tombstone with the clock, and reports those whose state changes, each with its
    /// log position.
    pub(super) fn expire(&mut self, now: Now, mut changed: impl FnMut(&Tombstone, Expiry, u64)) {
        self.entries.retain(|tombstone, entry| {
            let Some(expiry) = entry.review(tombstone, now) else {
                return true;
            };
            changed(tombstone, expiry, entry.pos);
            if expiry != Expiry::Dropped {
                return true;
            }
            match tombstone {
                Tombstone::Reset(_) if ban_of(tombstone).is_some() => self.bans -= 1,
                Tombstone::Reset(_) => self.resets -= 1,
                Tombstone::Retirement(retirement) => {
                    // A range never expires, so `ranges` needs no update.
                    if let Subject::Limiter(limiter) = Subject::of(retirement) {
                        self.limiters.remove(&limiter.name);
                    }
                }
            }
            false
        });
    }

    /// Records that a tombstone has moved in the register log.
    pub(super) fn set_position(&mut self, tombstone: &Tombstone, pos: u64) {
        if let Some(entry) = self.entries.get_mut(tombstone) {
            entry.pos = pos;
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::ClusterTime;

    use super::*;
    use crate::limits::MAX_TOMBSTONES;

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
        let mut set = Tombstones::new(MAX_TOMBSTONES);
        let max = MAX_TOMBSTONES as u64;
        (0..max).for_each(|n| assert_eq!(set.insert(reset(n, 5), n), Ok((reset(n, 5), vec![]))));
        assert_eq!(set.insert(reset(max, 5), max), Err(Merged::Refused));
        assert_eq!(set.insert(reset(7, 4), max), Err(Merged::Older));
        assert_eq!(set.insert(reset(7, 6), max), Ok((reset(7, 6), vec![7])));
        // The clock is wrong at first, and then corrected.
        for (step, cluster_ns) in (0..).zip([SECOND, 0, SECOND, SECOND]) {
            assert_eq!(set.resets_left(), 0);
            let now = Now {
                mono: Monotonic::from_nanos(step * LINGER_NS),
                cluster: ClusterTime::from_nanos(cluster_ns),
            };
            set.expire(now, |_, _, _| {});
        }
        assert!(set.is_empty() && set.resets_left() == MAX_TOMBSTONES);
    }
}
