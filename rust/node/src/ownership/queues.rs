//! The requests that wait for a slot at this member. See `docs/spec/queues.md`.
//!
//! Each key has a [`Line`] in order of arrival. Once the key is full, only the front of the line
//! asks the owner, which answers in order of arrival too, so the members take turns. A request
//! first gets a *turn* in each of its queues, and then the asker collects its other claims.

mod line;

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Lapse, Ruling};
use gabion_admit::internal::queue::{mark_id, Exit, Place, Queueing};

use super::asker::{Asker, Reply, PARKED_MAX};
use super::Step;
use line::{Line, Position};

/// The most requests in all lines. Beyond it, none waits for a key that is full.
const WAITERS_MAX: usize = PARKED_MAX / 2;
/// The most in the lines of one key, including those that have yet to learn whether they wait.
const OF_KEY_MAX: usize = WAITERS_MAX / 2;

/// A counter and a limit. Tiers that share a counter have a line each, so none blocks another.
type LineId = (Counter, u32);

/// A change of whether a key has waiters here.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Mark {
    pub(super) id: u64,
    pub(super) is_set: bool,
    /// Whether peers are told.
    pub(super) is_shared: bool,
}

/// One claim of a waiter.
#[derive(Clone, Copy, Debug, Hash)]
struct Need {
    claim: Claim,
    place: Option<Place>,
    turn: Option<Turn>,
    has_waited: bool,
}

/// Why a claim waits no longer.
#[derive(Clone, Copy, Debug, Hash)]
enum Turn {
    Granted,
    Lapsed(Lapse),
}
impl Need {
    /// The ruling that its turn amounts to; `None` if it has had none.
    fn ruling(&self) -> Option<Ruling> {
        Some(match self.turn? {
            Turn::Granted if self.has_waited => Exit::Served.ruling(&self.claim),
            Turn::Granted => Exit::AtOnce.ruling(&self.claim),
            Turn::Lapsed(lapse) => Ruling::Local(lapse),
        })
    }
}

#[derive(Clone, Debug, Hash)]
struct Waiter {
    needs: Box<[Need]>,
    /// The need whose line it is in.
    at: usize,
    arrived_ns: u64,
    /// When its caller needs a ruling.
    until_ns: u64,
    /// When it lapses, unless the owner answers or says that the key is full.
    lapse_ns: u64,
    /// When it gives up its other turns, and must be within the queue's size.
    grace_ns: u64,
    /// Its entry in [`Queues::timers`].
    due_ns: u64,
}

const NEVER: u64 = u64::MAX;

impl Waiter {
    fn need(&self) -> &Need {
        &self.needs[self.at]
    }

    fn line(&self) -> LineId {
        (self.need().claim.counter, self.need().claim.limit)
    }

    fn timeout_at_ns(&self) -> u64 {
        let timeout_ns = self.need().place.map_or(0, |place| place.queue.timeout_ns);
        self.arrived_ns + timeout_ns
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Queues {
    /// By ticket.
    waiters: BTreeMap<u64, Waiter>,
    lines: BTreeMap<LineId, Line>,
    /// When to look at each ticket again.
    timers: BTreeSet<(u64, u64)>,
    /// When every wait ends, because the member stops.
    closing_ns: Option<u64>,
    /// What the gauges have yet to learn.
    pub(super) marks: Vec<Mark>,
}

/// The queues during one step.
pub(super) struct Queuer<'q, 's> {
    pub(super) queues: &'q mut Queues,
    pub(super) asker: &'q mut Asker,
    pub(super) step: &'q mut Step<'s>,
}

impl Queues {
    fn of_counter(&self, counter: Counter) -> impl Iterator<Item = &Line> {
        let lines = self.lines.range((counter, 0)..=(counter, u32::MAX));
        lines.map(|(_, line)| line)
    }

    /// Records a key's first contended line, or the end of its last.
    fn mark(&mut self, need: &Need, is_set: bool) {
        let claim = need.claim;
        let lines = self.of_counter(claim.counter);
        let contended = lines.filter(|line| line.is_contended).count();
        let is_exact = need.place.is_some_and(|place| place.is_exact);
        if contended == usize::from(is_set) && !is_exact {
            self.marks.push(Mark {
                id: mark_id(claim.counter.1),
                is_set,
                is_shared: claim.hold != Hold::Confirm,
            });
        }
    }

    /// Sets a waiter's timer after any change to it or to its line's state.
    fn rearm(&mut self, ticket: u64) {
        let Some(waiter) = self.waiters.get_mut(&ticket) else {
            return;
        };
        let line = self.lines.get(&waiter.line());
        // Until the key is known to be full, it waits for the owner and not for a slot.
        let timeout_ns = if line.is_some_and(|line| line.is_contended) {
            waiter.timeout_at_ns().min(self.closing_ns.unwrap_or(NEVER))
        } else {
            NEVER
        };
        let deadline_ns = timeout_ns.min(waiter.until_ns);
        self.timers.remove(&(waiter.due_ns, ticket));
        waiter.due_ns = deadline_ns.min(waiter.lapse_ns).min(waiter.grace_ns);
        self.timers.insert((waiter.due_ns, ticket));
    }

    /// See [`Line::next_change`].
    fn next_change(&mut self, id: LineId) -> Option<(u64, bool)> {
        let (_, limit) = id;
        self.lines.get_mut(&id)?.next_change(limit)
    }

    /// Ends every wait by this time. spec: que-9
    pub(super) fn close(&mut self, mono_ns: u64) {
        self.closing_ns = Some(mono_ns);
        for ticket in Vec::from_iter(self.waiters.keys().copied()) {
            self.rearm(ticket);
        }
    }

    /// The number of waiters, by the name of their rule.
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

    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.timers.first().map(|(due_ns, _)| *due_ns)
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
        let needs = claims
            .iter()
            .zip(&queueing.places)
            .map(|(claim, place)| Need {
                claim: *claim,
                place: *place,
                turn: None,
                has_waited: false,
            });
        let waiter = Waiter {
            needs: needs.collect(),
            at: 0,
            arrived_ns: queueing.arrived_ns,
            until_ns: self.step.times.mono_ns.saturating_add(patience_ns),
            lapse_ns: NEVER,
            grace_ns: NEVER,
            due_ns: NEVER,
        };
        self.proceed(ticket, waiter);
    }

    /// Puts a request into the first line in which it has no turn, or else hands it to the asker.
    fn proceed(&mut self, ticket: u64, mut waiter: Waiter) {
        if let Some(at) = waiter
            .needs
            .iter()
            .position(|need| need.place.is_some() && need.turn.is_none())
        {
            waiter.at = at;
            return self.enter(ticket, waiter);
        }
        let turns = waiter.needs.iter().map(Need::ruling).collect();
        let claims = waiter.needs.iter().map(|need| need.claim).collect();
        let patience_ns = waiter.until_ns.saturating_sub(self.step.times.mono_ns);
        self.asker
            .ask(ticket, claims, turns, patience_ns, self.step);
    }

    fn enter(&mut self, ticket: u64, mut waiter: Waiter) {
        let id = waiter.line();
        let is_crowded = self.queues.waiters.len() >= WAITERS_MAX;
        let (counter, limit) = id;
        let of_key: usize = self.queues.of_counter(counter).map(Line::len).sum();
        let size = waiter.need().place.map_or(0, |place| place.queue.size) as usize;
        let line = self.queues.lines.get(&id);
        let is_contended = line.is_some_and(|line| line.is_contended);
        let is_hopeless = line.map_or(0, Line::len) >= size + limit as usize;
        if is_hopeless || of_key >= OF_KEY_MAX || (is_crowded && is_contended) {
            return self.refuse(ticket, &waiter, Exit::Full);
        }
        let line = self.queues.lines.entry(id).or_default();
        line.size = if is_crowded { 0 } else { size };
        let position = Position::new(waiter.arrived_ns, ticket);
        line.push(position);
        let has_turns = waiter.needs.iter().any(|need| need.turn.is_some());
        waiter.needs[waiter.at].has_waited |= is_contended;
        waiter.lapse_ns = NEVER;
        waiter.grace_ns = if has_turns || line.len() > line.size {
            self.end_of_grace_ns()
        } else {
            NEVER
        };
        self.queues.waiters.insert(ticket, waiter);
        self.queues.rearm(ticket);
        self.balance(id);
        if has_turns && !self.queues.lines[&id].is_asking(position) {
            self.give_up_later_turns(ticket);
        }
    }

    /// A slot may have been freed just before a request came, so it gets the time that any
    /// request has to learn of that. spec: que-4, que-5
    fn end_of_grace_ns(&self) -> u64 {
        let times = self.step.times;
        times.mono_ns + times.timeout.for_claims(1, times.round_trip_ns)
    }

    /// Has the front of a line ask, and nobody else.
    fn balance(&mut self, id: LineId) {
        let times = self.step.times;
        while let Some((ticket, asks)) = self.queues.next_change(id) {
            let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
                continue;
            };
            let at = (ticket, waiter.at);
            if asks {
                waiter.lapse_ns = times.mono_ns + times.timeout.max_ns;
                self.asker
                    .send_ask(at, waiter.need().claim, false, self.step);
            } else {
                waiter.lapse_ns = NEVER;
                self.asker.withdraw(at, Ending::Unused, self.step);
            }
            self.queues.rearm(ticket);
        }
    }

    /// Takes a request out of its line. Its asks stay as they are.
    fn take(&mut self, ticket: u64) -> Option<Waiter> {
        let waiter = self.queues.waiters.remove(&ticket)?;
        self.queues.timers.remove(&(waiter.due_ns, ticket));
        let id = waiter.line();
        let line = self.queues.lines.get_mut(&id)?;
        line.remove(Position::new(waiter.arrived_ns, ticket));
        if line.len() == 0 && self.queues.lines.remove(&id)?.is_contended {
            self.queues.mark(waiter.need(), false);
        }
        self.balance(id);
        Some(waiter)
    }

    fn withdraw_all(&mut self, ticket: u64, waiter: &Waiter) {
        for index in 0..waiter.needs.len() {
            self.asker
                .withdraw((ticket, index), Ending::Unused, self.step);
        }
    }

    /// Ends a request that is in no line, with a ruling on the claim that it waited for.
    fn dismiss(&mut self, ticket: u64, waiter: &Waiter, ruling: Ruling) {
        self.withdraw_all(ticket, waiter);
        let mut rulings = vec![Ruling::Unasked; waiter.needs.len()];
        rulings[waiter.at] = ruling;
        self.asker.rule(ticket, rulings);
    }

    fn refuse(&mut self, ticket: u64, waiter: &Waiter, exit: Exit) {
        self.dismiss(ticket, waiter, exit.ruling(&waiter.need().claim));
    }

    /// Forgets a request whose client has left.
    pub(super) fn leave(&mut self, ticket: u64) {
        if let Some(waiter) = self.take(ticket) {
            self.withdraw_all(ticket, &waiter);
        }
    }

    /// Returns the waiters of these rules to their adapter, to be selected again. spec: que-8
    pub(super) fn recall(&mut self, names: &BTreeSet<u64>) {
        let mut named = Vec::new();
        for (ticket, waiter) in &self.queues.waiters {
            if waiter
                .needs
                .iter()
                .any(|need| names.contains(&need.claim.counter.0))
            {
                named.push((waiter.arrived_ns, *ticket));
            }
        }
        named.sort_unstable();
        for (_, ticket) in named {
            if let Some(waiter) = self.take(ticket) {
                self.dismiss(ticket, &waiter, Ruling::Unasked);
            }
        }
    }

    /// Handles an owner's reply to the ask of a waiter.
    pub(super) fn on_reply(&mut self, ticket: u64, reply: Reply) {
        match reply {
            Reply::Full => self.on_full(ticket),
            Reply::Ruled(Ruling::Granted(_)) => self.give_turn(ticket, Turn::Granted),
            Reply::Ruled(ruling) => {
                if let Some(waiter) = self.take(ticket) {
                    self.dismiss(ticket, &waiter, ruling);
                }
            }
        }
    }

    fn give_turn(&mut self, ticket: u64, turn: Turn) {
        if let Some(mut waiter) = self.take(ticket) {
            waiter.needs[waiter.at].turn = Some(turn);
            self.proceed(ticket, waiter);
        }
    }

    fn on_full(&mut self, ticket: u64) {
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        waiter.lapse_ns = NEVER;
        let id = waiter.line();
        let need = *waiter.need();
        let line = self.queues.lines.get_mut(&id);
        if let Some(line) = line.filter(|line| !line.is_contended) {
            line.is_contended = true;
            for ticket in line.tickets() {
                if let Some(waiter) = self.queues.waiters.get_mut(&ticket) {
                    waiter.needs[waiter.at].has_waited = true;
                }
                self.queues.rearm(ticket);
            }
            self.queues.mark(&need, true);
            self.balance(id);
        }
        self.queues.rearm(ticket);
        self.give_up_later_turns(ticket);
    }

    /// Turns are kept only in the order of the claims, so no two requests wait for each other.
    fn give_up_later_turns(&mut self, ticket: u64) {
        let at = self.queues.waiters.get(&ticket).map(|waiter| waiter.at);
        self.give_up_turns(ticket, at.unwrap_or(0));
    }

    fn give_up_turns(&mut self, ticket: u64, from: usize) {
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        for (index, need) in waiter.needs.iter_mut().enumerate().skip(from) {
            if need.turn.take().is_some() {
                self.asker
                    .withdraw((ticket, index), Ending::Unused, self.step);
            }
        }
    }

    /// Call it when asks have moved to other owners, which must answer in time as well.
    pub(super) fn follow_owners(&mut self) {
        let times = self.step.times;
        let lines = self.queues.lines.values();
        for ticket in Vec::from_iter(lines.flat_map(Line::asking)) {
            let waiter = self.queues.waiters.get_mut(&ticket);
            if let Some(waiter) = waiter.filter(|own| !self.asker.is_full((ticket, own.at))) {
                waiter.lapse_ns = waiter.lapse_ns.min(times.mono_ns + times.timeout.max_ns);
                self.queues.rearm(ticket);
            }
        }
    }

    /// Handles the timers that are due.
    pub(super) fn expire(&mut self) {
        let now_ns = self.step.times.mono_ns;
        while let Some(&(due_ns, ticket)) = self.queues.timers.first() {
            if due_ns > now_ns {
                break;
            }
            let waiter = &self.queues.waiters[&ticket];
            let id = waiter.line();
            let is_contended = self.queues.lines[&id].is_contended;
            if waiter.grace_ns <= now_ns {
                self.end_grace(ticket, id, is_contended);
            } else if waiter.lapse_ns <= now_ns || !is_contended {
                let ask = self
                    .asker
                    .withdraw((ticket, waiter.at), Ending::Unused, self.step);
                let lapse = ask.map_or(Lapse::NoOwner, |ask| ask.lapse());
                self.give_turn(ticket, Turn::Lapsed(lapse));
            } else if let Some(waiter) = self.take(ticket) {
                self.refuse(ticket, &waiter, Exit::TimedOut);
            }
        }
    }

    fn end_grace(&mut self, ticket: u64, id: LineId, is_contended: bool) {
        self.give_up_turns(ticket, 0);
        let next_ns = if is_contended {
            NEVER
        } else {
            self.end_of_grace_ns().max(self.step.times.mono_ns + 1)
        };
        if let Some(waiter) = self.queues.waiters.get_mut(&ticket) {
            waiter.grace_ns = next_ns;
        }
        self.queues.rearm(ticket);
        if !is_contended {
            return;
        }
        let now_ns = self.step.times.mono_ns;
        for ticket in self.queues.lines[&id].beyond_size() {
            let grace_ns = self.queues.waiters[&ticket].grace_ns;
            let has_grace = (now_ns + 1..NEVER).contains(&grace_ns);
            if has_grace {
                continue;
            }
            if let Some(waiter) = self.take(ticket) {
                self.refuse(ticket, &waiter, Exit::Full);
            }
        }
    }
}
