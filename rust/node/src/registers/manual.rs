//! The registers of bans and exemptions that an operator has given manually. spec: ban-13
//!
//! An entry that has ended (`term.until_ms()`) or was lifted stays until its register expires
//! (`until_ms`), so that an older copy at a peer cannot bring it back.
//!
//! A member stores 24,576 registers, and refuses a command that would make more than 4,096 bans and
//! exemptions active, or keep more than 4,096 adjustments.
//! When the store is full, the register that was lifted or ended first is evicted. A peer that
//! missed that lifting can then bring the ban back.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::manual::{self, Manual};
use gabion_wire::ManualEntry;

use super::{Merged, Name, Registers};
use crate::limits::MAX_MANUAL;

#[derive(Clone, Debug, Default)]
pub(super) struct ManualEntries {
    /// Each with its log position.
    entries: BTreeMap<manual::Name, (ManualEntry, u64)>,
    /// The same entries, ordered by [`end_of`], to find the first to evict.
    by_end: BTreeSet<(u64, manual::Name)>,
}

/// The key of an entry in `by_end`: when it ends or was lifted, and its name.
fn end_of(manual: &Manual) -> (u64, manual::Name) {
    let end_ms = manual.until_ms().max(manual.term.at_ms());
    (end_ms, manual.name())
}

impl Registers {
    /// Merges an entry. The greater term wins, which is the command that was given later. The later
    /// expiry is kept, whichever entry it came with.
    ///
    /// Returns `Newer` if the entry has changed, and `Refused` if the set is full of active
    /// entries. `Older` covers every other case, including an entry that has expired or is known
    /// already.
    pub(crate) fn merge_manual(&mut self, mut new: ManualEntry, now_ms: u64) -> Merged {
        if new.until_ms <= now_ms {
            return Merged::Older;
        }
        let name = new.manual.name();
        if let Some(old) = self.manual(&name) {
            let is_later = new.manual.term > old.manual.term;
            if !is_later && new.until_ms <= old.until_ms {
                return Merged::Older;
            } else if !is_later {
                new.manual = old.manual.clone();
            }
            new.until_ms = new.until_ms.max(old.until_ms);
            self.remove_manual(&name);
        } else if self.manual.entries.len() >= MAX_MANUAL {
            // Only an entry that has ended is evicted, and only for one that ends later. Every
            // member thus prefers the same entries, so that none circulates for ever.
            match self.manual.by_end.first().copied() {
                Some((end_ms, _)) if end_ms > now_ms => return Merged::Refused,
                Some(oldest @ (_, other)) if oldest < end_of(&new.manual) => {
                    self.remove_manual(&other);
                }
                _ => return Merged::Older,
            }
        }
        let pos = self.move_to_head(None, Name::Manual(name));
        self.manual.by_end.insert(end_of(&new.manual));
        self.manual.entries.insert(name, (new, pos));
        Merged::Newer
    }

    fn remove_manual(&mut self, name: &manual::Name) {
        if let Some((entry, pos)) = self.manual.entries.remove(name) {
            self.manual.by_end.remove(&end_of(&entry.manual));
            self.log.remove(&pos);
        }
    }

    pub(super) fn manual(&self, name: &manual::Name) -> Option<&ManualEntry> {
        self.manual.entries.get(name).map(|(entry, _)| entry)
    }

    /// The entries that changed after a position in the register log.
    pub(crate) fn manual_after(&self, cursor: u64) -> impl Iterator<Item = &ManualEntry> {
        let log = self.log.range(cursor + 1..);
        log.filter_map(|(_, name)| match name {
            Name::Manual(name) => self.manual(name),
            _ => None,
        })
    }

    /// Removes the entries whose register has expired, which can be long after their term ended.
    pub(crate) fn expire_manual(&mut self, now_ms: u64) {
        let ManualEntries { entries, by_end } = &mut self.manual;
        let expired = entries.extract_if(.., |_, (entry, _)| entry.until_ms <= now_ms);
        for (_, (entry, pos)) in expired {
            by_end.remove(&end_of(&entry.manual));
            self.log.remove(&pos);
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::Key;
    use gabion_rule::denied::{Dated, Scope};
    use gabion_rule::manual::{Kind, Topic};

    use super::*;

    const NOW_MS: u64 = 1_000_000;

    /// One that replaced a long ban at the millisecond of its number.
    fn entry(number: usize, seconds: u32) -> ManualEntry {
        let manual = Manual {
            topic: Topic::Key,
            kind: Kind::Ban,
            key: Key::new(number as u64, 0),
            scope: Scope(0),
            term: Dated::new(number as u64, seconds),
            sealed: Vec::new(),
        };
        let until_ms = u64::MAX;
        ManualEntry { manual, until_ms }
    }

    #[test]
    fn the_oldest_lifting_makes_room_and_an_active_ban_does_not() {
        let mut registers = Registers::new(1);
        let mut merge = |number, seconds| registers.merge_manual(entry(number, seconds), NOW_MS);
        for number in 0..MAX_MANUAL {
            assert_eq!(merge(number, 0), Merged::Newer);
        }
        assert_eq!(merge(MAX_MANUAL, 3_600), Merged::Newer);
        assert_eq!(merge(0, 0), Merged::Older, "it does not come back");
        for number in MAX_MANUAL + 1..2 * MAX_MANUAL {
            assert_eq!(merge(number, 3_600), Merged::Newer);
        }
        assert_eq!(merge(2 * MAX_MANUAL, 3_600), Merged::Refused);
        let kept = registers.manual_after(0).map(|entry| entry.manual.key.a);
        assert!(kept.eq(MAX_MANUAL as u64..2 * MAX_MANUAL as u64));
    }
}
