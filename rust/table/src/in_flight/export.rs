//! The driver's side of the slot table: finds the weights that peers need, and stores theirs.
//!
//! Near the limit, a member sends its weight of a key at every change. A key is near when this
//! member's weight, times twice the number of members, exceeds what the peers leave. Otherwise the
//! weight goes out in a round every 100 ms, and only if the key has been in use since the previous
//! round. Short requests far from the limit thus send nothing.
// defines: slt-4

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{
    AT_ANY_URGENT, AT_BACK, AT_MEMBERS, BACK_CHECKED, BACK_USED, CHANGED, FRONT_SETS, HEAD, NAME,
    NEAR, PENDING, PRIVATE, PUBLISHED, REMOTE, Row, SEEN, SlotTable, WATCHED, WEIGHT, flag_if,
    is_free,
};
use crate::limits::CLAIM_ATTEMPTS_MAX;
use crate::mem::Mem;

/// Whether a row holds this member's own weight, and peers may be told of it.
fn is_shared(head: u64) -> bool {
    head & (PENDING | REMOTE | PRIVATE) == 0
}

impl<M: Mem> SlotTable<M> {
    /// Records the size of the cluster, which sets how soon a key is near its limit.
    pub fn set_members(&self, members: u64) {
        if self.mem.load(AT_MEMBERS) != members {
            self.mem.swap(AT_MEMBERS, members);
        }
    }

    /// Calls `f` with the rows in use in the sets of a bitmap. With `clear`, it also clears the
    /// bitmap, before it reads the rows, so that a later change sets its bit again.
    fn each_marked(&self, bitmap: Range<usize>, clear: bool, f: &mut dyn FnMut(Row)) {
        for (word, at) in bitmap.enumerate() {
            let mut bits = self.mem.load_seq(at);
            if clear && bits != 0 {
                bits = self.mem.swap(at, 0);
            }
            while bits != 0 {
                for at in self.rows(word * 64 + bits.trailing_zeros() as usize) {
                    let head = self.mem.load_seq(at + HEAD);
                    if !is_free(head) {
                        f(Row { at, head });
                    }
                }
                bits &= bits - 1;
            }
        }
    }

    /// The ids that changed near their limit, or while they were watched. Each change is reported
    /// once, and reporting an id ends its watch.
    pub fn urgent_ids(&self) -> Vec<u64> {
        let mut ids = Vec::new();
        if self.mem.load_seq(AT_ANY_URGENT) != 0 {
            self.mem.swap(AT_ANY_URGENT, 0);
            self.each_marked(self.urgent(), true, &mut |Row { at, head }| {
                let is_due = is_shared(head) && head & (NEAR | CHANGED) == NEAR | CHANGED;
                let id = self.mem.load(at); // a row that is no longer watched may get another
                let was_watched = self.unwatch(at, head);
                if was_watched || is_due {
                    ids.push(id);
                }
            });
        }
        if let Some(overflow) = &self.overflow {
            ids.extend(overflow.urgent_ids());
        }
        ids
    }

    /// The ids whose weight should be sent in this round: those that have changed, and that either
    /// peers know or have been in use since the previous round. It also tidies the bitmap of
    /// occupied sets.
    pub fn round(&self) -> Vec<u64> {
        let mut ids = Vec::new();
        self.each_marked(self.occupied(), false, &mut |Row { at, head }| {
            if !is_shared(head) || head & CHANGED == 0 {
                return;
            }
            // A row that peers do not know must first last from one round to the next. If the
            // compare-and-swap fails, a request has changed the row, and the next round tries
            // again.
            if head & (SEEN | PUBLISHED) != 0 {
                ids.push(self.mem.load(at));
            } else {
                let _ = self.mem.cas(at + HEAD, head, head | SEEN);
            }
        });
        self.forget_empty_sets();
        // Let requests skip the back sets again once they are empty. A writer that uses one during
        // the check restores `BACK_USED`, which makes the second CAS fail.
        if self.mem.cas(AT_BACK, BACK_USED, BACK_CHECKED).is_ok() {
            let mut back = self.occupied().skip(FRONT_SETS / 64);
            let is_used = back.any(|at| self.mem.load_seq(at) != 0);
            let _ = self
                .mem
                .cas(AT_BACK, BACK_CHECKED, flag_if(is_used, BACK_USED));
        }
        if let Some(overflow) = &self.overflow {
            ids.extend(overflow.round());
        }
        ids
    }

    /// Clears the `occupied` bits of the sets that have only free rows.
    fn forget_empty_sets(&self) {
        for (word, at) in self.occupied().enumerate() {
            let bits = self.mem.load_seq(at);
            if bits == 0 {
                continue;
            }
            let cleared = self.empty_sets(word, bits);
            if cleared != 0 && self.mem.cas(at, bits, bits & !cleared).is_ok() {
                // A request may have taken a row since the check, and left the bit alone because it
                // was still set. So check those sets again, and restore their bits.
                self.mem
                    .fetch_or(at, cleared & !self.empty_sets(word, cleared));
            }
        }
    }

    /// Those `bits` of a bitmap word whose sets have only free rows.
    fn empty_sets(&self, word: usize, bits: u64) -> u64 {
        let mut empty = 0;
        for bit in (0..64).filter(|bit| bits >> bit & 1 == 1) {
            let mut rows = self.rows(word * 64 + bit);
            if rows.all(|at| is_free(self.mem.load_seq(at + HEAD))) {
                empty |= 1 << bit;
            }
        }
        empty
    }

    /// This member's weight of an id, if peers need a new value. The rows are marked as sent, so
    /// the caller must send the result to the peers.
    pub fn publish(&self, id: u64) -> Option<u32> {
        let mut total = 0;
        let mut is_update = false;
        for part in self.parts() {
            let (weight, has_changed) = part.mark_published(id);
            total += weight;
            is_update |= has_changed;
        }
        is_update.then(|| u32::try_from(total).unwrap_or(u32::MAX))
    }

    /// Marks an id's rows in this part as sent. Returns their weight, and whether it had changed.
    fn mark_published(&self, id: u64) -> (u64, bool) {
        let mut total = 0;
        let mut has_changed = false;
        self.each_row(id, |Row { at, mut head }| {
            while is_shared(head) && self.mem.load(at) == id {
                // Once peers are sent 0 they forget the key, and the row may be reused.
                let published = flag_if(head & WEIGHT > 0, PUBLISHED);
                let sent = head & !(CHANGED | PUBLISHED) | published;
                if let Err(newer) = self.mem.cas(at + HEAD, head, sent) {
                    head = newer;
                    continue;
                }
                total += head & WEIGHT;
                // A free row has no weight and peers have none for it, so there is nothing to send.
                has_changed |= head & CHANGED != 0 && !is_free(head);
                break;
            }
        });
        (total, has_changed)
    }

    /// Whether peers have a weight of this member for an id.
    pub fn is_published(&self, id: u64) -> bool {
        let mut is_published = false;
        for part in self.parts() {
            part.each_row(id, |row| is_published |= row.head & PUBLISHED != 0);
        }
        is_published
    }

    /// The ids that have a row with any of these flags.
    fn ids_with(&self, flags: u64) -> Vec<u64> {
        let mut ids = Vec::new();
        self.each_marked(self.occupied(), false, &mut |Row { at, head }| {
            if head & flags != 0 {
                ids.push(self.mem.load(at));
            }
        });
        if let Some(overflow) = &self.overflow {
            ids.extend(overflow.ids_with(flags));
        }
        ids
    }

    /// The ids for which [`SlotTable::is_published`] holds.
    pub fn published_ids(&self) -> Vec<u64> {
        self.ids_with(PUBLISHED)
    }

    /// The ids that have a weight from peers.
    pub fn remote_ids(&self) -> Vec<u64> {
        self.ids_with(REMOTE)
    }

    /// Stores the peers' weight of an id. False if there is no memory for it.
    pub fn set_remote(&self, id: u64, weight: u64) -> bool {
        // The first part with space stores the weight. The later parts store 0, which removes a
        // weight that one of them got while the earlier parts were full.
        let mut left = weight;
        for part in self.parts() {
            if part.store_remote(id, left) {
                left = 0;
            }
        }
        left == 0
    }

    /// Replaces the peers' weight of an id in this part. False if no row was found for it.
    fn store_remote(&self, id: u64, weight: u64) -> bool {
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let (_, found) = self.find(id, REMOTE);
            let row = match found {
                None if weight == 0 => return true,
                // Peers send no rule, so the row's name is 0.
                None => self.claim(id, 0, REMOTE).ok().flatten(),
                found => found,
            };
            let Some(row @ Row { head, .. }) = row else {
                continue;
            };
            if self.change(row, head & !WEIGHT | weight.min(WEIGHT)) {
                return true;
            }
        }
        false
    }

    /// This member's weight, by the *name* of the rule, a hash that each row stores.
    pub fn totals(&self) -> BTreeMap<u64, u64> {
        let mut totals = match &self.overflow {
            Some(overflow) => overflow.totals(),
            None => BTreeMap::new(),
        };
        self.each_marked(self.occupied(), false, &mut |Row { at, head }| {
            if head & (PENDING | REMOTE) == 0 {
                *totals.entry(self.mem.load(at + NAME)).or_default() += head & WEIGHT;
            }
        });
        totals
    }

    /// The ids for which this member holds slots of the rule `name`. Peers' weights are left out,
    /// because they come without a rule.
    pub fn ids_of(&self, name: u64) -> BTreeSet<u64> {
        let mut ids = BTreeSet::new();
        self.each_marked(self.occupied(), false, &mut |Row { at, head }| {
            let is_held = head & (PENDING | REMOTE) == 0 && head & WEIGHT > 0;
            if is_held && self.mem.load(at + NAME) == name {
                ids.insert(self.mem.load(at));
            }
        });
        if let Some(overflow) = &self.overflow {
            ids.extend(overflow.ids_of(name));
        }
        ids
    }

    /// Makes the next change of this member's slots for an id urgent. [`SlotTable::urgent_ids`]
    /// then returns the id, even if its weight is never sent to peers. spec: que-6
    pub fn watch(&self, id: u64) {
        self.each_row(id, |found| {
            let mut next = Some(found);
            while let Some(Row { at, head }) = next {
                // Only a row with slots of this member can be released here. `NEAR` outlasts the
                // watch, until the key's next request decides that flag again.
                let is_held = head & REMOTE == 0 && head & WEIGHT > 0;
                if !is_held || self.mem.cas(at + HEAD, head, head | NEAR | WATCHED).is_ok() {
                    return;
                }
                next = self.row_of(id, at);
            }
        });
        if let Some(overflow) = &self.overflow {
            overflow.watch(id);
        }
    }

    /// Ends the watch of a row, and returns whether it had one.
    fn unwatch(&self, at: usize, mut head: u64) -> bool {
        while head & WATCHED != 0 {
            match self.mem.cas(at + HEAD, head, head & !WATCHED) {
                Ok(_) => return true,
                Err(newer) => head = newer,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawMem;
    use crate::in_flight::{Slots as _, Want};

    #[test]
    fn a_watched_slot_reports_its_release_once_even_if_peers_never_knew_it() {
        for is_shared in [false, true] {
            let table = SlotTable::open(RawMem::private(64 << 10).unwrap()).unwrap();
            let want = Want {
                id: 7,
                name: 1,
                weight: 1,
                room: 100,
                is_enforced: true,
                is_shared,
            };
            table.release(table.take(&want).unwrap().0);
            assert!(table.urgent_ids().is_empty());
            let (slot, _) = table.take(&want).unwrap();
            table.watch(7);
            assert!(table.urgent_ids().is_empty());
            table.release(slot);
            assert_eq!(table.urgent_ids(), [7]);
            assert!(table.urgent_ids().is_empty());
            assert!(table.totals().is_empty(), "its row is free again");
        }
    }
}
