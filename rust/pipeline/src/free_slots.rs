//! Takes the slots of concurrency rules while every key has one free, counting the slots of peers.
//! A key that is full needs more, since a peer's slots deny only once they are confirmed.

use gabion_admit::{Reading, Verdict};
use smallvec::SmallVec;

use crate::manual::has_manual;
use crate::metered::narrow;
use crate::{Batch, Check, Store};

/// For each check that holds a slot, the slots of its key that other requests have.
pub(crate) type Others = SmallVec<[u64; 16]>;

/// The reading of a key that has this many slots in use, within the check's limit.
#[inline(always)]
fn reading_of(check: &Check, used: u64) -> Reading {
    Reading {
        limit: narrow(check.full_limit),
        remaining: narrow(check.full_limit - used),
        reset_ns: 0,
        used,
    }
}

impl Batch {
    /// The whole decision for checks of concurrency rules that need not ask a key's owner. If every
    /// key has room, it takes all slots and calls `taken` with each check's reading. Otherwise it
    /// takes none and returns false, and the caller makes a full decision. It does the same if a
    /// key may have a manual ban or exemption.
    #[inline]
    pub fn take_if_free(&mut self, store: &impl Store, taken: impl Fn(&Check, &Reading)) -> bool {
        // All tables of a member share its denied keys.
        let zone = self.checks.first().map(|first| first.zone);
        let counters = zone.and_then(|zone| store.counters(zone));
        if counters.is_some_and(|counters| has_manual(counters, &self.checks)) {
            return false;
        }
        let Some(others) = self.take_free_slots(store) else {
            return false;
        };
        for (check, others) in self.checks.iter().zip(&others) {
            taken(check, &reading_of(check, others + 1));
        }
        true
    }

    /// Takes the slot of each check that holds one, or none at all.
    #[inline(always)]
    pub(crate) fn take_free_slots(&mut self, store: &impl Store) -> Option<Others> {
        let table = store.slots()?;
        let mut others = Others::new();
        for position in 0..self.checks.len() {
            let check = &self.checks[position];
            if !check.holds() {
                continue;
            }
            if let Ok((slot, in_use)) = table.take(&check.want(store, check.full_limit)) {
                self.slots.push(slot);
                // The slot table has tested only this member's slots.
                if in_use.own + in_use.remote < check.full_limit {
                    others.push(in_use.own + in_use.remote);
                    continue;
                }
            }
            self.release_slots(store);
            return None;
        }
        Some(others)
    }

    #[cold]
    pub(crate) fn release_slots(&mut self, store: &impl Store) {
        if let Some(table) = store.slots() {
            for slot in self.slots.drain(..) {
                table.release(slot);
            }
        }
    }

    /// Gives each check that holds a slot its verdict, in a request that another rule has denied.
    /// Returns false if a key has no slot free.
    pub(crate) fn read_free_slots(&mut self, store: &impl Store) -> bool {
        let Some(table) = store.slots() else {
            return false;
        };
        let mut others = Others::new();
        for check in self.checks.iter().filter(|check| check.holds()) {
            let in_use = table.read(check.slot_id(store));
            if in_use.own + in_use.remote >= check.full_limit {
                return false;
            }
            others.push(in_use.own + in_use.remote);
        }
        self.show_slots(&others, false);
        true
    }

    /// Gives each check that holds a slot the verdict of a key that has room for it.
    #[inline]
    pub(crate) fn show_slots(&mut self, others: &Others, are_taken: bool) {
        let mut others = others.iter();
        for (check, charge) in self.checks.iter().zip(&mut self.charges) {
            if check.holds()
                && let Some(others) = others.next()
            {
                *charge = check.charge();
                charge.verdict = Verdict::allowed(reading_of(check, others + u64::from(are_taken)));
            }
        }
    }
}
