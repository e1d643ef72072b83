//! Returns the waiters to their adapter, and keeps their places until they are back. spec: que-8
//!
//! After a reload, a flag change, a reset or a ban, other rules may apply to a request that waits.
//! So it is *recalled*: its adapter selects its rules again, and queues it again with its first
//! arrival time.
//!
//! The waiters come back in any order. So no line asks the key's owner for a grant until all are
//! back, or the longest wait for an owner (500 ms by default) has passed. Meanwhile the marks stay,
//! so that new requests do not take the waiters' slots.

use std::collections::BTreeSet;

use gabion_admit::exact::Ruling;
use gabion_rule::Monotonic;

use super::marks::MarkId;
use super::{Queuer, Queues};
use crate::limits::MS;

/// How long a recall lasts beyond the last return. An adapter ends a waiter's old claims when it
/// makes the new ones, which may arrive just after.
const LAG_NS: u64 = 2 * MS;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Recall {
    /// The tickets of the recalled waiters that the adapter has yet to end, and so are not back.
    absent: BTreeSet<u64>,
    /// The marks that the recall holds.
    marks: Vec<MarkId>,
    /// Whether the rules have changed again during the recall. An absent waiter may have had its
    /// rules selected before that, so another recall must follow.
    is_outdated: bool,
    /// When the lines ask again.
    pub(super) until: Monotonic,
}

impl Queuer<'_, '_> {
    /// Returns every waiter to its adapter, oldest first. The ruling `Unasked` on all its claims
    /// tells the adapter to select its rules again.
    pub(in crate::ownership) fn recall(&mut self) {
        if let Some(recall) = &mut self.queues.recall {
            recall.is_outdated = true;
        }
        if self.queues.waiters.is_empty() {
            return;
        }
        let times = self.step.times;
        let waiters = self.queues.waiters.values();
        let mut all = Vec::from_iter(waiters.map(|waiter| waiter.position().arrival()));
        all.sort_unstable();
        let recall = self.queues.recall.get_or_insert_default();
        recall.absent.extend(self.queues.waiters.keys());
        recall.marks.extend(self.queues.marks.hold_all());
        recall.until = times.mono + times.timeout.max_ns;
        for (_, ticket) in all {
            if let Some(waiter) = self.take(ticket) {
                self.dismiss(waiter, Ruling::Unasked);
            }
        }
    }

    /// Ends the recall once its time is up. If the rules changed again meanwhile, another recall
    /// starts before the marks are released, so that no key is left without its mark in between.
    pub(super) fn end_recall_if_due(&mut self, now: Monotonic) {
        let Some(recall) = self.queues.recall.take_if(|recall| recall.until <= now) else {
            return;
        };
        if recall.is_outdated {
            self.recall();
        }
        for mark in recall.marks {
            self.queues.marks.release(mark);
        }
    }
}

impl Queues {
    /// Notes that the adapter has ended a request's old ticket, because the request is coming back
    /// or has gone. After the last one, the recall ends early.
    pub(super) fn note_return(&mut self, ticket: u64, now: Monotonic) {
        let Some(recall) = &mut self.recall else {
            return;
        };
        if recall.absent.remove(&ticket) && recall.absent.is_empty() {
            recall.until = now + LAG_NS;
        }
    }
}
