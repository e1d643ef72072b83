//! Tracks the keys that have waiters here, so that new requests do not overtake them.
//! spec: que-3
//!
//! Under a rule that is not exact, a request takes a free slot without asking anyone, so it could
//! take the slot that a waiter is about to get. A member with waiters therefore sets a *mark* on
//! the key, which travels to its peers like a slot in use. While a key has a mark, new requests at
//! every member ask the key's owner, which serves them in turn. A member without peers treats the
//! quota of a rate in the same way.

use std::collections::BTreeMap;

use super::waiter::Need;

/// A change of whether a key has waiters here.
#[derive(Clone, Copy, Debug, Hash)]
pub(in crate::ownership) struct Mark {
    /// The id under which the mark is stored among the slots, which is derived from the key.
    pub(in crate::ownership) id: u64,
    pub(in crate::ownership) is_set: bool,
    /// Whether peers are told. They are not for a claim with `Hold::Confirm`, which has no owner:
    /// this member asks the peers to confirm the slots that they hold, and then decides by itself.
    pub(in crate::ownership) is_shared: bool,
}

/// The id of a mark, and whether peers are told.
pub(super) type MarkId = (u64, bool);

/// A mark is set for as long as anything holds it: a contended line, a waiter that keeps its turn
/// while it waits in another queue, a waiter that has yet to charge its quota, or a recall.
#[derive(Clone, Debug, Default, Hash)]
pub(in crate::ownership) struct Marks {
    holders: BTreeMap<MarkId, usize>,
    /// The tickets that have waited for quota and been served, with the marks that they hold.
    served: BTreeMap<u64, Vec<MarkId>>,
    /// The changes that have yet to be written to the slot table and sent to peers.
    changes: Vec<Mark>,
}

impl Marks {
    pub(super) fn hold(&mut self, mark: MarkId) {
        let holders = self.holders.entry(mark).or_default();
        *holders += 1;
        if *holders == 1 {
            self.note(mark, true);
        }
    }

    pub(super) fn release(&mut self, mark: MarkId) {
        let Some(holders) = self.holders.get_mut(&mark) else {
            return;
        };
        *holders -= 1;
        if *holders == 0 {
            self.holders.remove(&mark);
            self.note(mark, false);
        }
    }

    /// Holds the mark of a turn that is kept, or a new request would take its slot. A need holds
    /// its mark at most once.
    pub(super) fn hold_turn(&mut self, need: &mut Need) {
        if !need.holds_mark
            && let Some(mark) = need.mark()
        {
            need.holds_mark = true;
            self.hold(mark);
        }
    }

    pub(super) fn release_turn(&mut self, need: &mut Need) {
        if need.holds_mark
            && let Some(mark) = need.mark()
        {
            need.holds_mark = false;
            self.release(mark);
        }
    }

    /// Holds the mark of a waiter whose turn for quota has come, or a new request would take that
    /// quota before the waiter's adapter has charged it.
    pub(super) fn hold_served(&mut self, ticket: u64, need: &Need) {
        if let Some(mark) = need
            .mark()
            .filter(|_| need.has_waited && !need.is_for_slot())
        {
            self.served.entry(ticket).or_default().push(mark);
            self.hold(mark);
        }
    }

    pub(super) fn release_served(&mut self, ticket: u64) {
        for mark in self.served.remove(&ticket).unwrap_or_default() {
            self.release(mark);
        }
    }

    /// Adds a holder to every mark that is set, for a recall, and returns those marks. A recall
    /// empties every queue, so the marks would otherwise go, and new requests could take the slots
    /// of the absent waiters.
    pub(super) fn hold_all(&mut self) -> Vec<MarkId> {
        for holders in self.holders.values_mut() {
            *holders += 1;
        }
        self.holders.keys().copied().collect()
    }

    fn note(&mut self, mark: MarkId, is_set: bool) {
        let (id, is_shared) = mark;
        self.changes.push(Mark {
            id,
            is_set,
            is_shared,
        });
    }

    pub(in crate::ownership) fn take_changes(&mut self) -> Vec<Mark> {
        std::mem::take(&mut self.changes)
    }
}
