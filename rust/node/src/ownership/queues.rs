//! The queues of requests that wait at this member for a slot or for quota.
//!
//! A [`Waiter`] joins the [`Line`] of its key and limit, and sends an ask to the key's owner, so
//! that waiters at all members are served in one order. A request first gets a [`Turn`] in each of
//! its queues, one after the other, and then the asker collects its other claims.
//!
//! # Which waiters ask
//!
//! All requests of a line ask at once, until the owner reports the key as full. From then until it
//! is empty, the line is *contended*. Slots come free one by one, so in a contended line for slots
//! only the *front* of each lane asks: one request for every 8 slots of the limit, from 1 to 64. In
//! a line for quota all waiters go on asking, unless the line was *paused* because a grant could
//! not be had or used.
//!
//! An ask that gets neither a grant nor that report within the exact timeout's maximum lapses. Its
//! request is admitted if this member's own slots and counts leave room, and otherwise rejoins.
//!
//! A contended line holds its key's mark (see `marks`), and so does a waiter that keeps a turn
//! while it waits in another line. No line asks during a recall (see `recall`).
//!
//! # When a waiter is denied
//!
//! A waiter is denied when its queue's timeout or its caller's deadline has passed. The client is
//! told to wait for 1 s. If it waited for quota, it is told to wait until the line's latest
//! estimate ends or its own counter has room, whichever is later.
//!
//! A request that arrives beyond the queue's size gets the exact timeout as a *grace period*, since
//! a slot may have been freed just before it came. If the line is still too long then, it loses the
//! newest waiter of its longest lane, so that one tenant cannot fill the queue. On a tie, the
//! latest arrival loses. That happens at once beyond the size plus the limit, or if the key has
//! 16,384 requests in lines, or in a contended line while the member has 32,768.
// defines: que-2, que-4

mod line;
pub(super) mod marks;
mod recall;
mod replies;
mod timers;
mod waiter;

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::{Claim, Counter, Ending, Lapse, Ruling};
use gabion_admit::queue::{Exit, Queueing};
use gabion_rule::Monotonic;

use super::Step;
use super::ask_id::Tag;
use super::asker::{Asker, PARKED_MAX};
use crate::limits::SECOND;
use line::{Line, Move};
use marks::Marks;
use recall::Recall;
use waiter::{LineId, NEVER, Need, Turn, Waiter};

/// The most requests in all lines. Beyond it, none waits for a key that is full.
const WAITERS_MAX: usize = PARKED_MAX / 2;
/// The most in the lines of one key, including those that have yet to learn whether they wait.
const OF_KEY_MAX: usize = WAITERS_MAX / 2;
/// A lane has one ask at the owner for this many slots of the limit. An ask takes a round trip, so
/// that keeps the slots in use if requests last at least this many round trips.
const SLOTS_PER_ASK: u32 = 8;
/// The longest front of a lane.
const ASKS_MAX: u32 = 64;

/// The state of all queues.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Queues {
    /// By ticket.
    waiters: BTreeMap<u64, Waiter>,
    lines: BTreeMap<LineId, Line>,
    /// The lines whose front may have changed.
    unbalanced: BTreeSet<LineId>,
    /// The time and the ticket of each waiter's next timer, which `rearm` sets.
    timers: BTreeSet<(Monotonic, u64)>,
    /// When each paused line asks again.
    pauses: BTreeSet<(Monotonic, LineId)>,
    /// When every wait ends, because the member stops.
    closing_at: Option<Monotonic>,
    /// Set during a recall.
    recall: Option<Recall>,
    /// Counts the holders of each mark.
    pub(super) marks: Marks,
}

/// The queues, with all that they need to send and withdraw asks during one step.
pub(super) struct Queuer<'q, 's> {
    pub(super) queues: &'q mut Queues,
    pub(super) asker: &'q mut Asker,
    pub(super) step: &'q mut Step<'s>,
}

impl Queues {
    fn len_of_key(&self, counter: Counter) -> usize {
        let lines = self.lines.range((counter, 0)..=(counter, u32::MAX));
        lines.map(|(_, line)| line.len()).sum()
    }

    /// The number of requests that are known to be queued, by the name of their rule, for metrics.
    ///
    /// A line that is not contended only awaits the owner's answer, and is left out. So are the
    /// requests beyond a line's size, which are in their grace period.
    pub(super) fn waiting(&self) -> BTreeMap<u64, u64> {
        let mut waiting = BTreeMap::new();
        for (((name, _), _), line) in self.lines.iter().filter(|(_, line)| line.is_contended) {
            *waiting.entry(*name).or_default() += line.len().min(line.size) as u64;
        }
        waiting
    }

    /// Whether a ticket is in a line.
    pub(super) fn contains(&self, ticket: u64) -> bool {
        self.waiters.contains_key(&ticket)
    }

    /// Whether [`Queuer::balance`] has nothing to do. That is always so during a recall.
    pub(super) fn is_balanced(&self) -> bool {
        self.unbalanced.is_empty() || self.recall.is_some()
    }

    /// Queues all lanes of a line for [`Queuer::balance`], since the length of the front has
    /// changed.
    fn unbalance(&mut self, id: LineId) {
        if let Some(line) = self.lines.get_mut(&id) {
            line.unbalance();
            self.unbalanced.insert(id);
        }
    }

    /// How many waiters of each lane ask. An owner that shares out quota must see all waiters,
    /// since a new window serves many at once. Slots come free one by one, so a few asks are
    /// enough. A paused line asks for nothing.
    fn front(&self, id: LineId, now: Monotonic) -> Option<usize> {
        let line = self.lines.get(&id)?;
        let (_, limit) = id;
        Some(if now < line.paused_until {
            0
        } else if line.is_contended && line.asks_with_front {
            (limit / SLOTS_PER_ASK).clamp(1, ASKS_MAX) as usize
        } else {
            usize::MAX
        })
    }
}

impl Queuer<'_, '_> {
    /// Takes a request that must be ruled on within `patience_ns`.
    pub(super) fn enqueue(
        &mut self,
        ticket: u64,
        claims: &[Claim],
        queueing: &Queueing,
        patience_ns: u64,
    ) {
        if self.asker.is_overloaded() {
            let rulings = vec![Ruling::Local(Lapse::Overloaded); claims.len()];
            return self.asker.rule(ticket, rulings);
        }
        let deadline = self.step.times.mono.saturating_add(patience_ns);
        self.proceed(Waiter::new(ticket, claims, queueing, deadline));
    }

    /// Puts a request into the next line in which it has no turn, or else hands it to the asker.
    fn proceed(&mut self, mut waiter: Waiter) {
        if let Some(index) = waiter.next_need() {
            waiter.current = index;
            return self.enter(waiter);
        }
        // A need is a claim with its queue and turn. The request waits in no line any more, so its
        // turns need no marks.
        for need in &mut waiter.needs {
            self.queues.marks.release_turn(need);
        }
        let turns = waiter.needs.iter().map(Need::ruling).collect();
        let claims = waiter.needs.iter().map(|need| need.claim).collect();
        let patience_ns = waiter.deadline.nanos_since(self.step.times.mono);
        self.asker
            .ask(waiter.ticket, claims, turns, patience_ns, self.step);
    }

    /// Puts a request into the line of its current claim, or denies it if there is no room.
    fn enter(&mut self, mut waiter: Waiter) {
        let is_crowded = self.queues.waiters.len() >= WAITERS_MAX;
        if !self.make_room(&waiter, is_crowded) {
            return self.refuse(waiter, Exit::Full);
        }
        let id = waiter.line();
        let ticket = waiter.ticket;
        let end_of_grace = self.end_of_grace();
        let line = self.queues.lines.entry(id).or_default();
        let is_contended = line.is_contended;
        // A crowded member still lets a request find out if its key is free, but not wait.
        line.size = if is_crowded && !is_contended {
            0
        } else {
            waiter.size()
        };
        line.asks_with_front |= waiter.need().is_for_slot();
        let is_beyond_size = line.push(waiter.position());
        waiter.turn_at = NEVER;
        waiter.grace_until = if is_beyond_size { end_of_grace } else { NEVER };
        let is_returning = std::mem::take(&mut waiter.is_returning);
        let has_lacked_quota = std::mem::take(&mut waiter.has_lacked_quota);
        self.queues.waiters.insert(ticket, waiter);
        self.queues.unbalanced.insert(id);
        if has_lacked_quota {
            // This member's counter has just turned down a grant. The owner would grant again at
            // once, for as long as it lacks some of this member's hits. So the line pauses.
            self.pause(id, self.step.times.timeout.min_ns);
        }
        if is_contended {
            self.begin_wait(ticket);
        } else if is_returning {
            // The request has waited before, so the key is taken to be full. Others that come back
            // with it must not ask in the order of their return.
            self.contend(ticket);
        } else {
            self.queues.rearm(ticket);
        }
    }

    /// Returns whether a request can join its line, if necessary in the place of another waiter.
    /// `is_crowded` says that this member has the most waiters that it allows.
    fn make_room(&mut self, waiter: &Waiter, is_crowded: bool) -> bool {
        let id @ (counter, limit) = waiter.line();
        let is_key_full = self.queues.len_of_key(counter) >= OF_KEY_MAX;
        let Some(line) = self.queues.lines.get(&id) else {
            return !is_key_full;
        };
        // Even if every slot were free, the line would still be beyond its size.
        let is_hopeless = line.len() >= waiter.size() + limit as usize;
        let is_full = is_hopeless || is_key_full || (is_crowded && line.is_contended);
        if !is_full {
            return true;
        }
        let displaced = line.displaced_by(waiter.position());
        let Some(displaced) = displaced.and_then(|ticket| self.take(ticket)) else {
            return false;
        };
        self.refuse(displaced, Exit::Full);
        true
    }

    /// Notes that a waiter's key is full, which makes its line contended.
    fn contend(&mut self, ticket: u64) {
        let Some(waiter) = self.queues.waiters.get(&ticket) else {
            return;
        };
        let id = waiter.line();
        let mark = waiter.need().mark();
        let Some(line) = self.queues.lines.get_mut(&id) else {
            return;
        };
        if line.is_contended {
            return self.queues.rearm(ticket);
        }
        line.is_contended = true;
        line.mark = mark;
        if let Some(mark) = mark {
            self.queues.marks.hold(mark);
        }
        for ticket in line.tickets() {
            self.begin_wait(ticket);
        }
        self.queues.unbalance(id);
    }

    /// Starts a request's wait in a contended line. The request gives up some of its turns in other
    /// queues, since two requests could otherwise wait for each other.
    ///
    /// While it waits for a slot, it keeps only its turns for slots that come earlier in the common
    /// order of queues. While it waits for quota, it keeps its slots and its earlier quota if it is
    /// the oldest of its lane, and otherwise nothing. It asks for the rest again afterwards.
    /// spec: que-5
    fn begin_wait(&mut self, ticket: u64) {
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        waiter.need_mut().has_waited = true;
        let line = self.queues.lines.get(&waiter.line());
        let is_first = line.is_some_and(|line| line.is_first(waiter.position()));
        for index in 0..waiter.needs.len() {
            if waiter.needs[index].turn.is_none() {
                continue;
            }
            let is_kept = waiter.keeps(&waiter.needs[index], is_first);
            let need = &mut waiter.needs[index];
            if is_kept {
                self.queues.marks.hold_turn(need);
            } else {
                need.turn = None;
                self.queues.marks.release_turn(need);
                self.asker
                    .withdraw((ticket, index), Ending::Unused, self.step);
            }
        }
        self.queues.rearm(ticket);
    }

    /// Sends and withdraws asks so that exactly the front of each lane asks. Doing that once for
    /// all requests that have come together makes them ask in order of arrival.
    pub(super) fn balance(&mut self) {
        if self.queues.is_balanced() {
            return;
        }
        for id in std::mem::take(&mut self.queues.unbalanced) {
            let Some(front) = self.queues.front(id, self.step.times.mono) else {
                continue;
            };
            while let Some((ticket, next)) = self.next_move(id, front) {
                self.make_move(ticket, next);
            }
        }
    }

    fn next_move(&mut self, id: LineId, front: usize) -> Option<(u64, Move)> {
        self.queues.lines.get_mut(&id)?.next_move(front)
    }

    /// Sends or withdraws a waiter's ask.
    ///
    /// `turn_at` is when an unanswered ask lapses. An `early_grant` is a grant of quota that the
    /// waiter cannot use until this member's own counter has room, and is given back with the ask.
    /// With `AskFirst`, the owner puts the ask before the others of its lane, which are for newer
    /// requests.
    fn make_move(&mut self, ticket: u64, next: Move) {
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        let claim_id = (ticket, waiter.current);
        if next == Move::Withdraw {
            waiter.turn_at = NEVER;
            waiter.early_grant = None;
            self.asker.withdraw(claim_id, Ending::Unused, self.step);
        } else {
            let times = self.step.times;
            waiter.turn_at = times.mono + times.timeout.max_ns;
            let tag = Tag {
                tenant: waiter.position().tenant,
                is_first: next == Move::AskFirst,
            };
            self.asker
                .send_ask(claim_id, waiter.need().claim, Some(tag), self.step);
        }
        self.queues.rearm(ticket);
    }

    /// Takes a request out of its line. Its asks stay as they are. A line that is left empty is
    /// removed, and releases its mark.
    fn take(&mut self, ticket: u64) -> Option<Waiter> {
        let mut waiter = self.queues.waiters.remove(&ticket)?;
        self.queues.timers.remove(&(waiter.due, ticket));
        let id = waiter.line();
        let line = self.queues.lines.get_mut(&id)?;
        line.remove(waiter.position());
        waiter.early_grant = None;
        if line.len() > 0 {
            self.queues.unbalanced.insert(id);
        } else if let Some(mark) = self.queues.lines.remove(&id)?.mark {
            self.queues.marks.release(mark);
        }
        Some(waiter)
    }

    /// Ends a request's wait in its line, and moves it on to its next queue.
    fn give_turn(&mut self, ticket: u64, turn: Turn) {
        if let Some(waiter) = self.queues.waiters.get(&ticket) {
            self.queues.marks.hold_served(ticket, waiter.need());
        }
        if let Some(mut waiter) = self.take(ticket) {
            waiter.need_mut().turn = Some(turn);
            self.proceed(waiter);
        }
    }

    /// Withdraws every ask and grant of a request that is in no line.
    fn withdraw_all(&mut self, waiter: &mut Waiter) {
        for (index, need) in waiter.needs.iter_mut().enumerate() {
            self.queues.marks.release_turn(need);
            self.asker
                .withdraw((waiter.ticket, index), Ending::Unused, self.step);
        }
    }

    /// Ends a request that is in no line, with a ruling on the claim that it waited for.
    fn dismiss(&mut self, mut waiter: Waiter, ruling: Ruling) {
        self.withdraw_all(&mut waiter);
        let mut rulings = vec![Ruling::Unasked; waiter.needs.len()];
        rulings[waiter.current] = ruling;
        self.asker.rule(waiter.ticket, rulings);
    }

    /// Denies a request that is in no line. `exit` says whether it timed out or found no room.
    /// Without an estimate from the owner, nothing tells when a slot will be free, so the client is
    /// told to wait for 1 s.
    fn refuse(&mut self, waiter: Waiter, exit: Exit) {
        let line = self.queues.lines.get(&waiter.line());
        let now = self.step.times.mono;
        let wait_ns = match line.and_then(|line| line.expected_at) {
            Some(served_at) if served_at > now => served_at - now,
            _ => SECOND,
        };
        let ruling = exit.ruling(&waiter.need().claim, wait_ns);
        self.dismiss(waiter, ruling);
    }

    /// Forgets a request whose client has left, or whose claims its adapter has ended.
    pub(super) fn leave(&mut self, ticket: u64) {
        // A recalled request's old claims end when it comes back, and the last one ends the recall.
        self.queues.note_return(ticket, self.step.times.mono);
        self.queues.marks.release_served(ticket);
        if let Some(mut waiter) = self.take(ticket) {
            self.withdraw_all(&mut waiter);
        }
    }
}
