//! The driver's side of the slot table: finds the weights that peers need, and stores theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{
    AT_ANY_URGENT, AT_BACK, AT_MEMBERS, BACK_CHECKED, BACK_USED, CHANGED, FRONT_SETS, HEAD, NAME,
    NEAR, PENDING, PRIVATE, PUBLISHED, REMOTE, Row, SEEN, SlotTable, WEIGHT, flag_if, is_free,
};
use crate::limits::CLAIM_ATTEMPTS_MAX;
use crate::mem::Mem;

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

    /// Calls `f` with the rows in use in the sets of a bitmap. With `clear`, it takes the bits.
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
                        f((at, head));
                    }
                }
                bits &= bits - 1;
            }
        }
    }

    /// The ids that changed near their limit, or while they were watched. spec: slt-4
    pub fn urgent_ids(&self) -> Vec<u64> {
        let mut ids = Vec::new();
        if self.mem.load_seq(AT_ANY_URGENT) != 0 {
            self.mem.swap(AT_ANY_URGENT, 0);
            self.each_marked(self.urgent(), true, &mut |(at, head)| {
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

    /// The ids that changed, except those that were unused at some time since the previous round
    /// and that peers know nothing of. spec: slt-4
    pub fn round(&self) -> Vec<u64> {
        let mut ids = Vec::new();
        self.each_marked(self.occupied(), false, &mut |(at, head)| {
            if !is_shared(head) || head & CHANGED == 0 {
                return;
            }
            if head & (SEEN | PUBLISHED) != 0 {
                ids.push(self.mem.load(at));
            } else {
                let _ = self.mem.cas(at + HEAD, head, head | SEEN);
            }
        });
        self.forget_empty_sets();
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

    fn forget_empty_sets(&self) {
        for (word, at) in self.occupied().enumerate() {
            let bits = self.mem.load_seq(at);
            if bits == 0 {
                continue;
            }
            let cleared = self.empty_sets(word, bits);
            if cleared != 0 && self.mem.cas(at, bits, bits & !cleared).is_ok() {
                // A request may have come in between, and found the bit still set.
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

    /// This member's weight of an id, if peers have another. They must then be sent it.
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

    /// Returns the weight of an id in this part, and whether peers have another.
    fn mark_published(&self, id: u64) -> (u64, bool) {
        let mut total = 0;
        let mut has_changed = false;
        self.each_row(id, |(at, mut head)| {
            while is_shared(head) && self.mem.load(at) == id {
                let published = flag_if(head & WEIGHT > 0, PUBLISHED);
                let sent = head & !(CHANGED | PUBLISHED) | published;
                if let Err(newer) = self.mem.cas(at + HEAD, head, sent) {
                    head = newer;
                    continue;
                }
                total += head & WEIGHT;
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
            part.each_row(id, |(_, head)| is_published |= head & PUBLISHED != 0);
        }
        is_published
    }

    /// The ids that have a row with any of these flags.
    fn ids_with(&self, flags: u64) -> Vec<u64> {
        let mut ids = Vec::new();
        self.each_marked(self.occupied(), false, &mut |(at, head)| {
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
        let mut left = weight;
        for part in self.parts() {
            if part.store_remote(id, left) {
                left = 0;
            }
        }
        left == 0
    }

    fn store_remote(&self, id: u64, weight: u64) -> bool {
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let (_, found) = self.find(id, REMOTE);
            let row = match found {
                None if weight == 0 => return true,
                None => self.claim(id, 0, REMOTE).ok().flatten(),
                found => found,
            };
            let Some(row @ (_, head)) = row else {
                continue;
            };
            if self.change(row, head & !WEIGHT | weight.min(WEIGHT)) {
                return true;
            }
        }
        false
    }

    /// This member's weight, by the name of the rule.
    pub fn totals(&self) -> BTreeMap<u64, u64> {
        let mut totals = match &self.overflow {
            Some(overflow) => overflow.totals(),
            None => BTreeMap::new(),
        };
        self.each_marked(self.occupied(), false, &mut |(at, head)| {
            if head & (PENDING | REMOTE) == 0 {
                *totals.entry(self.mem.load(at + NAME)).or_default() += head & WEIGHT;
            }
        });
        totals
    }

    /// The ids for which this member holds slots of the rule `name`. Peers send no rule.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn ids_of(&self, name: u64) -> BTreeSet<u64> {
        let mut ids = BTreeSet::new();
        self.each_marked(self.occupied(), false, &mut |(at, head)| {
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
}
