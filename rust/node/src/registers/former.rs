//! The registers of *former keys*: keys that have left a lookup. spec: use-8
//!
//! A usage export lists the keys of a lookup, and must still list a customer who was removed during
//! the period. Each removal is therefore replicated, and kept until its expiry. The same registers
//! carry *notes*, which tell an export what it may lack, such as the times at which a list was
//! missing or a member stopped.

use std::collections::BTreeMap;

use gabion_rule::Key;
use gabion_wire::FormerKey;

use super::{Merged, Name, Registers};
use crate::limits::{MAX_EXPORT_NOTES, MAX_FORMER_KEYS};

#[derive(Clone, Debug, Default)]
pub(crate) struct FormerKeys {
    /// Each entry by its id, with its position in the log from which registers are sent to peers.
    entries: BTreeMap<Key, (FormerKey, u64)>,
    /// How many of the entries are [notes](is_note).
    notes: usize,
    /// Rises when an entry is added or replaced, but not when one expires.
    pub(crate) revision: u64,
    /// How often there was no room for an entry.
    pub(crate) refusals: u64,
    /// Nothing expires before this.
    first_expiry_s: u64,
}

impl FormerKeys {
    pub(crate) fn get(&self, id: Key) -> Option<&FormerKey> {
        self.entries.get(&id).map(|(entry, _)| entry)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &FormerKey> {
        self.entries.values().map(|(entry, _)| entry)
    }

    /// Notes have a capacity of their own. Otherwise a purge of many keys would crowd out the note
    /// that reports a gap.
    fn has_room_for(&self, entry: &FormerKey) -> bool {
        if is_note(entry) {
            self.notes < MAX_EXPORT_NOTES
        } else {
            self.entries.len() - self.notes < MAX_FORMER_KEYS
        }
    }
}

/// Whether an entry is a note. A note has no time of departure.
fn is_note(entry: &FormerKey) -> bool {
    entry.left_s == 0
}

/// Orders the values of one register: the later departure wins, and then the greater text. The text
/// (`sealed`) is the encrypted key. It is empty if its member withholds it, so an entry that has
/// its text beats one without.
fn rank(entry: &FormerKey) -> impl Ord + '_ {
    (entry.left_s, &entry.sealed, entry.until_s)
}

impl Registers {
    pub(crate) fn former(&self) -> &FormerKeys {
        &self.former
    }

    /// Keeps the entry of the higher rank. An entry that has expired is ignored, so that a peer
    /// cannot bring it back.
    pub(crate) fn merge_former(&mut self, new: FormerKey, now_s: u64) -> Merged {
        let former = &mut self.former;
        let pos = match former.entries.get(&new.id) {
            _ if new.until_s <= now_s => return Merged::Older,
            Some((old, _)) if rank(old) >= rank(&new) => return Merged::Older,
            Some((_, pos)) => Some(*pos),
            None if !former.has_room_for(&new) => {
                former.refusals += 1;
                return Merged::Refused;
            }
            None => None,
        };
        former.revision += 1;
        former.first_expiry_s = former.first_expiry_s.min(new.until_s);
        let pos = self.move_to_head(pos, Name::Former(new.id));
        self.former.notes += usize::from(is_note(&new));
        if let Some((old, _)) = self.former.entries.insert(new.id, (new, pos)) {
            self.former.notes -= usize::from(is_note(&old));
        }
        Merged::Newer
    }

    /// Drops the expired entries. `first_expiry_s` spares most calls the scan.
    pub(crate) fn expire_former(&mut self, now_s: u64) {
        let former = &mut self.former;
        if now_s < former.first_expiry_s {
            return;
        }
        let expired = former
            .entries
            .extract_if(.., |_, (entry, _)| entry.until_s <= now_s);
        for (_, (entry, pos)) in expired {
            former.notes -= usize::from(is_note(&entry));
            self.log.remove(&pos);
        }
        let expiries = former.all().map(|entry| entry.until_s);
        former.first_expiry_s = expiries.min().unwrap_or(u64::MAX);
    }
}
