//! Tracks the slots that peers have in use, and the marks of keys with waiters.
//!
//! Unlike counts, slots also fall, so they cannot merge by maximum. Each member sends a *gauge* per
//! key over its ordered channels instead: the absolute weight of its slots. The sum of the peers'
//! gauges is written to the slot table, where requests read it. spec: slt-5
//!
//! A channel starts with all gauges and then the message `Greeted`. When it closes they become
//! *stale*, and are dropped after 500 ms unless the peer has sent them again, as it does after a
//! reload. Meanwhile they still make requests wait, but cannot be confirmed and so deny none.
//!
//! In nginx the slot table outlives the driver. A new driver therefore rewrites the weights that
//! the earlier driver left, once it has heard from every peer.
//!
//! A member keeps at most 4,194,304 gauges, and counts the gauges that it drops. It logs the weight
//! of a closed channel's gauges, unless the peer had said that it was leaving.

use std::collections::BTreeMap;

use gabion_rule::Monotonic;
use gabion_wire::Message;

use super::queues::marks::Mark;
use super::{Books, Event, Outgoing, Roster, send};
use crate::limits::MS;

/// The most gauges that a member keeps.
const GAUGES_MAX: usize = 1 << 22;
/// How long gauges outlast their channel, which covers a reload of their member.
const STALE_NS: u64 = 500 * MS;
/// A reserved id that has a weight in the slot table while this member has any mark. The table
/// outlives the driver, so the next driver learns from it that requests were queued.
const HAS_MARKS: u64 = u64::from_be_bytes(*b"anymarks");

#[derive(Clone, Copy, Debug, Hash)]
struct Gauge {
    weight: u32,
    is_stale: bool,
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Gauges {
    /// By id and member.
    all: BTreeMap<(u64, u64), Gauge>,
    /// When the stale gauges of each member are dropped; `None` until `advance` has set that time.
    stale: BTreeMap<u64, Option<Monotonic>>,
    /// Whether every peer has sent its gauges since this member started. Until then the ledger does
    /// not judge slots by them.
    pub(super) is_complete: bool,
    /// The gauges that there was no memory for.
    pub(super) dropped: u64,
    /// The members whose gauges were dropped for their silence, each with the sum of those.
    pub(super) forgotten: Vec<(u64, u64)>,
    /// The ids whose weights have changed, until the ledger has been told.
    pub(super) changed: Vec<u64>,
    /// This member's marks of keys with waiters, each with whether peers are told. A mark is a
    /// gauge of weight 1, which its own member stores as it does a peer's. spec: que-3
    marks: BTreeMap<u64, bool>,
    /// When to drop the weights that an earlier driver left.
    sweep_at: Option<Monotonic>,
}

/// Sends every peer this member's weight of an id, if that has changed. The slot table remembers
/// what was last sent.
pub(super) fn publish(id: u64, roster: &Roster, books: &mut dyn Books, out: &mut Vec<Outgoing>) {
    if let Some(weight) = books.publish(id) {
        for to in roster.peers() {
            send(out, to, Message::Gauge { id, weight });
        }
    }
}

impl Gauges {
    /// Sends a peer all of this member's gauges and shared marks.
    fn send_all(&self, to: u64, books: &dyn Books, out: &mut Vec<Outgoing>) {
        let marks = self.marks.iter().filter(|(_, is_shared)| **is_shared);
        let marks = marks.map(|(id, _)| (*id, 1));
        for (id, weight) in books.published().into_iter().chain(marks) {
            send(out, to, Message::Gauge { id, weight });
        }
    }

    /// Sets or clears a mark in the slot table, and at the peers if it is shared. A mark is not
    /// shared if this member judges the key's queue by itself.
    pub(super) fn set_mark(
        &mut self,
        mark: Mark,
        roster: &Roster,
        books: &mut dyn Books,
        out: &mut Vec<Outgoing>,
    ) {
        let id = mark.id;
        if mark.is_set {
            self.marks.insert(id, mark.is_shared);
        } else {
            self.marks.remove(&id);
        }
        self.store(id, books);
        self.store(HAS_MARKS, books);
        if !mark.is_shared {
            return;
        }
        let weight = mark.is_set.into();
        for to in roster.peers() {
            send(out, to, Message::Gauge { id, weight });
        }
    }

    /// The members that have slots of an id, with their weights.
    pub(super) fn holders(&self, id: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let gauges = self.all.range((id, 0)..=(id, u64::MAX));
        gauges.map(|((_, member), gauge)| (*member, gauge.weight.into()))
    }

    /// Writes the total weight of an id from peers and marks to the slot table.
    fn store(&mut self, id: u64, books: &mut dyn Books) {
        let of_peers: u64 = self.holders(id).map(|(_, weight)| weight).sum();
        let is_marked = self.marks.contains_key(&id) || id == HAS_MARKS && !self.marks.is_empty();
        let total = of_peers + u64::from(is_marked);
        if !books.set_remote(id, total) {
            self.dropped += 1;
        }
        self.changed.push(id);
    }

    /// Marks the gauges of these members as stale.
    pub(super) fn mark_stale(&mut self, is_gone: impl Fn(u64) -> bool) {
        for (&(_, member), gauge) in &mut self.all {
            if is_gone(member) {
                gauge.is_stale = true;
                self.stale.entry(member).or_default();
            }
        }
    }

    fn drop_stale(&mut self, member: u64, books: &mut dyn Books) {
        if self.stale.remove(&member).is_some() {
            let stale = self
                .all
                .extract_if(.., |(_, holder), gauge| *holder == member && gauge.is_stale);
            for id in Vec::from_iter(stale.map(|((id, _), _)| id)) {
                self.store(id, books);
            }
        }
    }

    /// Handles an event of a channel. Must be called before the roster, which records each peer's
    /// greeting, sees the event, because a first greeting (which follows all of a peer's gauges)
    /// must be told from a repeated one.
    pub(super) fn handle(
        &mut self,
        event: Event,
        roster: &Roster,
        books: &mut dyn Books,
        out: &mut Vec<Outgoing>,
    ) {
        match event {
            Event::Opened(to) => self.send_all(to, books, out),
            Event::Closed(member) => self.mark_stale(|other| other == member),
            // The peer has reloaded, and may have its first rule with slots.
            Event::Message(from, Message::Greeted) if roster.has_greeted(from) => {
                self.send_all(from, books, out)
            }
            // The peer has sent all its gauges, so those that are still stale are gone.
            Event::Message(from, Message::Greeted) => self.drop_stale(from, books),
            Event::Message(from, Message::Gauge { id, weight }) if books.has_slots() => {
                let is_stale = false;
                self.all.remove(&(id, from));
                if weight > 0 && self.all.len() < GAUGES_MAX {
                    self.all.insert((id, from), Gauge { weight, is_stale });
                } else {
                    self.dropped += u64::from(weight > 0);
                }
                self.store(id, books);
                // This member may not have sent its own slots, because they were far from the
                // limit. The key is in use elsewhere too, so they may matter now.
                if weight > 0 && !books.is_published(id) {
                    publish(id, roster, books, out);
                }
            }
            Event::Message(
                from,
                Message::Confirm {
                    counter,
                    token,
                    is_reply: false,
                },
            ) => {
                // Requests wait for the key, so they need its next release at once: `watch` has the
                // slot table report that. The gauge goes out before the reply, and so is current
                // when the reply arrives.
                let (_, key) = counter;
                books.watch(key.slot_id());
                publish(key.slot_id(), roster, books, out);
                let reply = Message::Confirm {
                    counter,
                    token,
                    is_reply: true,
                };
                send(out, from, reply);
            }
            Event::Message(..) => {}
        }
    }

    /// Drops the stale gauges that are due, and the weights that an earlier driver left.
    pub(super) fn advance(&mut self, roster: &Roster, books: &mut dyn Books, now: Monotonic) {
        let mut due = Vec::new();
        for (member, until) in &mut self.stale {
            let until = *until.get_or_insert(now + STALE_NS);
            if until <= now {
                due.push(*member);
            }
        }
        for member in due {
            let held = self.all.iter().filter(|((_, holder), _)| *holder == member);
            let stale = held.filter(|(_, gauge)| gauge.is_stale);
            let weight = stale.map(|(_, gauge)| u64::from(gauge.weight)).sum();
            if weight > 0 {
                self.forgotten.push((member, weight));
            }
            self.drop_stale(member, books);
        }
        // A member qualifies as an owner only after it has heard from all peers, and each peer
        // sends its gauges before it answers a greeting. So all gauges are here.
        if !self.is_complete && books.has_slots() && roster.is_qualified() && roster.is_answered() {
            self.is_complete = true;
            // If the earlier driver left marks, the sweep waits. The marks keep new requests from
            // overtaking the queued ones until those have been queued again. spec: que-8
            let awaits_waiters = books.remote_ids().contains(&HAS_MARKS);
            self.sweep_at = Some(now + if awaits_waiters { STALE_NS } else { 0 });
        }
        // The sweep rewrites every remote weight from the gauges, which clears the leftovers.
        if self.sweep_at.take_if(|at| *at <= now).is_some() {
            for id in books.remote_ids() {
                self.store(id, books);
            }
        }
    }
}
