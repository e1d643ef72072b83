//! One request on its way through the queues of its rules.
//!
//! It waits in the line of one [`Need`] at a time, until the key's owner gives it its turn there.
//! All members go through the needs in the same order, and a waiter keeps only some of its turns
//! while it waits for the next, so no two requests wait for each other. spec: que-5

use gabion_admit::Reading;
use gabion_admit::exact::{Claim, Counter, Hold, Lapse, Ruling};
use gabion_admit::queue::{Exit, Place, Queueing, mark_id};
use gabion_rule::Monotonic;
use gabion_rule::queue::Tenant;

use super::line::Position;
use super::marks::MarkId;
use crate::limits::SECOND;

pub(super) const NEVER: Monotonic = Monotonic::MAX;

/// A counter and a limit. Tiers that share a counter have a line each, so none blocks another.
pub(super) type LineId = (Counter, u32);

/// Why a claim waits no longer.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) enum Turn {
    /// The owner has granted it, and reported this state of the counter.
    Granted(Reading),
    /// No owner has answered, so the claim is decided from local counts.
    Lapsed(Lapse),
}

/// One claim of a waiter.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Need {
    pub(super) claim: Claim,
    /// Its queue and tenant; `None` if the claim's rule has no queue.
    pub(super) place: Option<Place>,
    /// `None` until the claim has had its turn, and again if the waiter gives that turn up.
    pub(super) turn: Option<Turn>,
    /// Whether it has had to wait because the key was full, rather than being served at once.
    pub(super) has_waited: bool,
    /// Whether its turn holds the key's mark.
    pub(super) holds_mark: bool,
}

impl Need {
    pub(super) fn is_for_slot(&self) -> bool {
        self.claim.hold.is_for_slot()
    }

    /// The mark for this key; `None` without a queue. Peers are not told of the mark of a claim
    /// that this member judges itself (`Hold::Confirm`).
    ///
    /// Under an exact rule, only a member without peers admits a request without asking, and only
    /// for quota that the decision charges. Peers are not told of that mark either.
    pub(super) fn mark(&self) -> Option<MarkId> {
        let (_, key) = self.claim.counter;
        if self.place?.is_exact {
            return (self.claim.hold == Hold::Decision).then(|| (mark_id(key), false));
        }
        Some((mark_id(key), self.claim.hold != Hold::Confirm))
    }

    /// A request goes through its queues in this order: rates before slots, and then by the rank
    /// that the configuration gives each queue. `None` if the need has no queue.
    pub(super) fn order(&self) -> Option<(bool, u64, Counter)> {
        Some((self.is_for_slot(), self.place?.rank, self.claim.counter))
    }

    /// The ruling that its turn amounts to; `None` if it has had none.
    ///
    /// A ruling also tells the adapter whether the request has waited: a grant with nothing
    /// remaining means that it has. A grant without a wait therefore reports at least 1 remaining.
    pub(super) fn ruling(&self) -> Option<Ruling> {
        Some(match self.turn? {
            Turn::Granted(_) if self.has_waited => Exit::Served.ruling(&self.claim, SECOND),
            Turn::Granted(_) if self.is_for_slot() => Exit::AtOnce.ruling(&self.claim, SECOND),
            Turn::Granted(reading) => Ruling::Granted(Reading {
                remaining: reading.remaining.max(1),
                ..reading
            }),
            Turn::Lapsed(lapse) => Ruling::Local(lapse),
        })
    }
}

#[derive(Clone, Debug, Hash)]
pub(super) struct Waiter {
    pub(super) ticket: u64,
    pub(super) needs: Box<[Need]>,
    /// The index of the need whose line it is in.
    pub(super) current: usize,
    arrived_at: Monotonic,
    /// Whether the request has waited before, and is being queued again with its first arrival
    /// time.
    pub(super) is_returning: bool,
    /// Whether the request was granted quota but is queued again, because this member's own counter
    /// had no room for it.
    pub(super) has_lacked_quota: bool,
    /// When its caller needs a ruling.
    pub(super) deadline: Monotonic,
    /// When it takes its turn without a further reply. It then lapses, or uses a grant that came
    /// before this member's own counter had room.
    pub(super) turn_at: Monotonic,
    /// The counter's state according to the owner, if the waiter has such an early grant.
    pub(super) early_grant: Option<Reading>,
    /// If the waiter arrived at a full queue, when it must fit, displace another or be denied.
    pub(super) grace_until: Monotonic,
    /// The earliest of its times, under which it is listed in the timers.
    pub(super) due: Monotonic,
}

impl Waiter {
    pub(super) fn new(
        ticket: u64,
        claims: &[Claim],
        queueing: &Queueing,
        deadline: Monotonic,
    ) -> Waiter {
        let needs = claims
            .iter()
            .zip(&queueing.places)
            .map(|(claim, place)| Need {
                claim: *claim,
                place: *place,
                turn: None,
                has_waited: false,
                holds_mark: false,
            });
        Waiter {
            ticket,
            needs: needs.collect(),
            current: 0,
            arrived_at: queueing.arrived_at,
            is_returning: queueing.is_returning,
            has_lacked_quota: queueing.has_lacked_quota,
            deadline,
            turn_at: NEVER,
            early_grant: None,
            grace_until: NEVER,
            due: NEVER,
        }
    }

    /// The need whose line it is in.
    pub(super) fn need(&self) -> &Need {
        &self.needs[self.current]
    }

    pub(super) fn need_mut(&mut self) -> &mut Need {
        &mut self.needs[self.current]
    }

    /// The first of its queues in which it has no turn.
    pub(super) fn next_need(&self) -> Option<usize> {
        let open = self.needs.iter().enumerate();
        let open = open.filter(|(_, need)| need.turn.is_none());
        let (_, index) = open
            .filter_map(|(index, need)| Some((need.order()?, index)))
            .min()?;
        Some(index)
    }

    pub(super) fn line(&self) -> LineId {
        (self.need().claim.counter, self.need().claim.limit)
    }

    pub(super) fn position(&self) -> Position {
        Position {
            tenant: self.need().place.map_or(Tenant::NONE, |place| place.tenant),
            arrived_at: self.arrived_at,
            ticket: self.ticket,
        }
    }

    /// The size of its current queue.
    pub(super) fn size(&self) -> usize {
        self.need().place.map_or(0, |place| place.queue.size) as usize
    }

    /// When its wait in its current queue times out. The timeout counts from the request's first
    /// arrival, and so includes its waits in earlier queues.
    pub(super) fn timeout_at(&self) -> Monotonic {
        let timeout_ns = self.need().place.map_or(0, |place| place.queue.timeout_ns);
        self.arrived_at + timeout_ns
    }

    /// Whether it keeps its turn in another queue while it waits in its line. `is_first` if it is
    /// the oldest of its tenant there.
    ///
    /// No two requests wait for each other: turns of one kind are kept only in their order, and
    /// quota is never kept while waiting for a slot. Only a request that is next in line keeps
    /// anything while it waits for quota, so a client that is being slowed down cannot hold many
    /// slots.
    pub(super) fn keeps(&self, other: &Need, is_first: bool) -> bool {
        let is_earlier = other.order() < self.need().order();
        match (self.need().is_for_slot(), other.is_for_slot()) {
            (true, true) => is_earlier,
            (true, false) => false,
            (false, true) => is_first,
            (false, false) => is_first && is_earlier,
        }
    }
}
