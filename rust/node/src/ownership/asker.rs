//! The asking side of exact limits: parks each request, and collects a ruling on each of its
//! claims. spec: exa-7, exa-8
//!
//! # Avoiding deadlock
//!
//! A request first asks for all its claims at once, which takes one round trip. But if request 1 is
//! granted counter A and request 2 counter B, each could wait for the other's grant. So as soon as
//! an owner reports a limit as full, the request gives back every ask after its first open one, and
//! then asks one at a time. All members sort claims in the same order, so requests cannot wait for
//! each other in a cycle.
//!
//! # Grants that last until the response
//!
//! A rule that is charged after the response holds its grant until then. In gabiond any member may
//! learn of the response, without knowing which request it belongs to. Its *report* therefore ends
//! the key's oldest such grant, whoever holds it. If that grant's request is not admitted after
//! all, or had ended already, its member passes the report on, so that each report ends exactly one
//! running request. spec: exa-10
//!
//! # Changes of owner
//!
//! When a key moves, an ask that still waits is withdrawn and sent to the new owner. A grant that
//! is held is registered with the new owner, its *heir*, which thus counts it too. spec: exa-6
//!
//! # Capacity
//!
//! A member has at most 65,536 asks and grants. Further requests lapse. From half that many parked
//! requests, a request is denied if the requests parked for its key already want the whole limit.
//! One key can therefore not cause its own lapse.
//!
//! A member that already has 16,384 asks makes each request ask for one claim at a time.
// defines: exa-13

mod deadlines;

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Lapse, Ruling};
use gabion_admit::{Reading, Verdict};
use gabion_rule::Monotonic;
use gabion_wire::Message;

use super::ask_id::{self, Tag};
use super::{ClaimId, Outgoing, Step, Times, gauges, send};
use crate::limits::{MS, SECOND};
pub(super) use deadlines::OF_ASKER;

/// The most requests that one member parks, and the most grants that it holds.
pub const PARKED_MAX: usize = 1 << 16;
/// Beyond this many asks, a request asks for one claim at a time, which leaves room for others.
const AT_ONCE_MAX: usize = PARKED_MAX / 4;
/// How long a grant waits for the report of its response: Envoy's default route timeout.
const REPORT_NS: u64 = 15 * SECOND;
/// How many withdrawn asks are remembered, for reports that cross their release.
const WITHDRAWN_MAX: usize = 4_096;
/// The least wait for a claim that follows a claim which timed out, besides its round trips.
const NEXT_CLAIM_NS: u64 = 2 * MS;

/// What an owner has said about an ask.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    /// Grants and slots in use exhaust the limit, so the ask waits until some of them end.
    Full,
    /// The ask is from a queue and waits for quota, for at least this many nanoseconds.
    Expected(u64),
    /// The ask is granted or denied.
    Ruled(Ruling),
}

/// A parked request.
#[derive(Clone, Debug, Hash)]
struct Request {
    claims: Vec<Claim>,
    /// The rulings on the claims before the *current* claim, which is the first that is still open.
    rulings: Vec<Ruling>,
    /// How many claims, counted from the first, have been asked or need no ask.
    asked: usize,
    /// The rulings on claims after the current one, by index.
    early: BTreeMap<usize, Ruling>,
    /// The rulings that the request got while it waited in queues (its turns), by claim index.
    /// Those claims are not asked again.
    turns: Vec<Option<Ruling>>,
    started_at: Monotonic,
    /// When the wait for the current claim ends.
    deadline: Monotonic,
    /// The longest wait that its caller allows.
    patience_ns: u64,
    /// Whether the deadline has been put off for a change of owners.
    is_extended: bool,
    /// The members that have confirmed their slots while an owner was silent, each with the index
    /// of that claim. Their slots can deny the request in place of the owner (see `deadlines`).
    witnesses: Vec<(usize, u64)>,
}

/// A claim that has been asked.
#[derive(Clone, Debug, Hash)]
pub(super) struct Ask {
    /// Identifies the ask in messages.
    id: u64,
    claim: Claim,
    is_granted: bool,
    /// Whether its owner has said that it must wait.
    is_full: bool,
    /// The member that was asked. `None` if the key had no owner, if the channel to the owner has
    /// closed, or if the claim was registered as already granted.
    owner: Option<u64>,
    /// The later owners that were told of the grant.
    heirs: Vec<u64>,
    /// Whether its request was admitted, and awaits the report of its response.
    is_running: bool,
    /// How many reports have ended the grant at its owner before its request was admitted.
    reports: u8,
    /// Whether its end is added to [`Asker::reported`].
    is_watched: bool,
}

/// This member's parked requests, and its asks and grants.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Asker {
    /// By ticket.
    parked: BTreeMap<u64, Request>,
    /// The hits that parked requests want from each counter, for `is_crowded`.
    wanted: BTreeMap<Counter, u64>,
    /// The parked requests whose owner has said that grants exhaust the limit.
    full: BTreeSet<u64>,
    /// The deadline and ticket of each parked request.
    deadlines: BTreeSet<(Monotonic, u64)>,
    /// The asks that wait for an answer, and the grants that are held.
    asks: BTreeMap<ClaimId, Ask>,
    /// The claim of each ask, by the id that its messages carry.
    by_id: BTreeMap<u64, ClaimId>,
    /// The serial number of the latest ask. The id 0 is reserved for reports.
    last_id: u64,
    /// When any member's view of who the owners are last changed.
    pub(super) changed_at: Monotonic,
    /// When grants that wait for a report expire.
    expiries: BTreeSet<(Monotonic, ClaimId)>,
    /// The counters of the latest withdrawn asks that any member's report could have ended, by id.
    /// A report for such an ask may still be on its way.
    withdrawn: BTreeMap<u64, Counter>,
    /// The tickets and rulings of finished requests, until the driver takes them.
    rulings: Vec<(u64, Vec<Ruling>)>,
    /// The claims that were passed to `run` and have since ended.
    pub(super) reported: Vec<ClaimId>,
}

impl Request {
    /// Adds the ruling on the current claim, and then those that the following claims already have,
    /// from an early answer or from a queue. Stops after a denial.
    fn record(&mut self, ruling: Option<Ruling>) {
        let mut next = ruling.or(self.turn(self.rulings.len()));
        while let Some(ruling) = next {
            self.rulings.push(ruling);
            next = self.early.remove(&self.rulings.len());
            if matches!(ruling, Ruling::Denied(_)) {
                break;
            }
            next = next.or(self.turn(self.rulings.len()));
        }
    }

    /// The ruling that a claim has brought from its queue.
    fn turn(&self, index: usize) -> Option<Ruling> {
        *self.turns.get(index)?
    }

    /// Moves its deadline, and its entry in [`Asker::deadlines`].
    fn set_deadline(
        &mut self,
        ticket: u64,
        due: Monotonic,
        deadlines: &mut BTreeSet<(Monotonic, u64)>,
    ) {
        deadlines.remove(&(self.deadline, ticket));
        self.deadline = due;
        deadlines.insert((due, ticket));
    }

    /// The time beyond which no deadline is put off.
    fn last_deadline(&self, times: Times) -> Monotonic {
        self.started_at + times.timeout.max_ns.min(self.patience_ns)
    }

    /// Whether the current claim is for a slot.
    fn is_for_slot(&self) -> bool {
        let current = self.claims.get(self.rulings.len());
        current.is_some_and(|claim| claim.hold.is_for_slot())
    }
}

impl Ask {
    /// The reason to give if the ask gets no answer, and is decided locally.
    pub(super) fn lapse(&self) -> Lapse {
        if self.owner.is_some() {
            Lapse::Timeout
        } else {
            Lapse::NoOwner
        }
    }

    /// The ask as a message. With `held`, it registers an existing grant, and gets no answer.
    fn message(&self) -> Message {
        Message::Ask {
            id: self.id,
            counter: self.claim.counter,
            hits: self.claim.hits,
            limit: self.claim.limit,
            held: self.is_granted,
            until: self.claim.hold as u8,
        }
    }
}

/// The message that ends an ask.
///
/// It carries this member's counts, so that the owner need not wait for gossip. `cost` is the real
/// cost of a request that held only an estimate, and otherwise 0.
fn release(id: u64, counter: Counter, how: Ending, step: &mut Step<'_>) -> Message {
    let (charged, at, cost) = match how {
        Ending::Charged(at) => (true, at, 0),
        Ending::Settled(at, cost) => (cost > 0, at, cost),
        Ending::Unused | Ending::Running => (false, step.times.cluster, 0),
    };
    Message::Release {
        id,
        counter,
        charged,
        at_ns: at.as_nanos(),
        counts: step.books.own_counts(counter, at),
        cost,
    }
}

/// The state of a claim's counter after `used` hits.
fn reading(claim: &Claim, used: u64, reset_ns: u64) -> Reading {
    let remaining = u64::from(claim.limit).saturating_sub(used);
    Reading {
        limit: claim.limit,
        remaining: u32::try_from(remaining).unwrap_or(0),
        reset_ns,
        used,
    }
}

/// The denial of a claim whose limit is taken up by requests in flight. Nothing tells when those
/// will end, so the client is told to wait for 1 s.
fn crowded_out(claim: &Claim) -> Ruling {
    let reading = reading(claim, claim.limit.into(), SECOND);
    Ruling::Denied(Verdict::denied(reading, SECOND))
}

impl Asker {
    /// Parks a request and sends its asks. `turns` has the rulings that it brings from its queues.
    pub(super) fn ask(
        &mut self,
        ticket: u64,
        claims: Vec<Claim>,
        turns: Vec<Option<Ruling>>,
        patience_ns: u64,
        step: &mut Step<'_>,
    ) {
        // Its queues have ruled on every claim.
        if let Some(rulings) = turns.iter().copied().collect::<Option<Vec<_>>>()
            && !rulings.is_empty()
        {
            return self.rule(ticket, rulings);
        }
        if self.is_overloaded() || claims.iter().any(|claim| self.is_crowded(claim)) {
            let rulings = claims.iter().map(|claim| {
                if self.is_crowded(claim) {
                    crowded_out(claim)
                } else {
                    Ruling::Local(Lapse::Overloaded)
                }
            });
            return self.rule(ticket, rulings.collect());
        }
        for claim in &claims {
            *self.wanted.entry(claim.counter).or_default() += u64::from(claim.hits);
        }
        // With 0, `proceed` sends the asks one at a time.
        let at_once = if self.asks.len() < AT_ONCE_MAX {
            claims.len()
        } else {
            0
        };
        for (index, claim) in claims.iter().enumerate().take(at_once) {
            if turns.get(index).is_none_or(Option::is_none) {
                self.send_ask((ticket, index), *claim, None, step);
            }
        }
        let request = Request {
            rulings: Vec::with_capacity(claims.len()),
            asked: at_once,
            early: BTreeMap::new(),
            turns,
            claims,
            started_at: step.times.mono,
            deadline: Monotonic::ZERO,
            patience_ns,
            is_extended: false,
            witnesses: Vec::new(),
        };
        self.parked.insert(ticket, request);
        self.proceed(ticket, None, step);
    }

    /// Whether the member is short of capacity, and the requests parked for this counter already
    /// want its whole limit.
    fn is_crowded(&self, claim: &Claim) -> bool {
        let wanted = self.wanted.get(&claim.counter).copied().unwrap_or(0);
        self.parked.len() >= PARKED_MAX / 2 && wanted >= claim.limit.into()
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.asks.len() >= PARKED_MAX
    }

    /// Hands out the rulings of a request that is not parked.
    pub(super) fn rule(&mut self, ticket: u64, rulings: Vec<Ruling>) {
        self.rulings.push((ticket, rulings));
    }

    /// Records the ruling on a request's current claim, and asks for the next or finishes. A new
    /// request has no `ruling` yet, and only gets its deadline and any missing ask.
    fn proceed(&mut self, ticket: u64, ruling: Option<Ruling>, step: &mut Step<'_>) {
        let Some(request) = self.parked.get_mut(&ticket) else {
            return;
        };
        self.full.remove(&ticket);
        request.record(ruling);
        let index = request.rulings.len();
        let times = step.times;
        let last_deadline = request.last_deadline(times);
        let is_denied = matches!(request.rulings.last(), Some(Ruling::Denied(_)));
        if is_denied || index == request.claims.len() {
            self.give_back(ticket, index, step);
            return self.finish(ticket, Ruling::Unasked);
        }
        if times.mono >= last_deadline {
            // The claims that are still open are decided from local counts.
            self.give_back(ticket, index, step);
            return self.finish(ticket, Ruling::Local(Lapse::Timeout));
        }
        let wait_ns = times.timeout.for_claims(index + 1, times.round_trip_ns);
        // Even if earlier claims have used up the wait, this one gets four round trips: its own,
        // that of the grants ahead of it, and a retransmission.
        let earliest = times.mono + 4 * times.round_trip_ns + NEXT_CLAIM_NS;
        let deadline = (request.started_at + wait_ns)
            .max(earliest)
            .min(last_deadline);
        request.set_deadline(ticket, deadline, &mut self.deadlines);
        if request.asked <= index {
            request.asked = index + 1;
            let claim = request.claims[index];
            self.send_ask((ticket, index), claim, None, step);
        }
    }

    /// Withdraws a parked request's asks from the claim with index `from` on, granted or not. Turns
    /// from queues are kept.
    fn give_back(&mut self, ticket: u64, from: usize, step: &mut Step<'_>) {
        let Some(request) = self.parked.get_mut(&ticket) else {
            return;
        };
        let asked = (from..request.asked).filter(|index| request.turn(*index).is_none());
        let asked = Vec::from_iter(asked);
        request.asked = request.asked.min(from);
        request.early.clear();
        for index in asked {
            self.close((ticket, index), Ending::Unused, step);
        }
    }

    /// Handles an owner's ruling on any claim of a request.
    fn on_ruling(&mut self, claim_id: ClaimId, ruling: Ruling, step: &mut Step<'_>) {
        let (ticket, index) = claim_id;
        match self.parked.get_mut(&ticket) {
            Some(request) if index > request.rulings.len() => {
                request.early.insert(index, ruling);
            }
            _ => self.proceed(ticket, Some(ruling), step),
        }
    }

    /// Handles an owner's report that grants exhaust the limit of a claim.
    fn on_full(&mut self, claim_id: ClaimId, step: &mut Step<'_>) {
        let (ticket, index) = claim_id;
        let Some(request) = self.parked.get_mut(&ticket) else {
            return;
        };
        let current = request.rulings.len();
        if index == current {
            self.full.insert(ticket);
            // The owner reports slots as full only once their holders have confirmed them. The
            // deadline was put off only for that, so the request is due now.
            if request.is_for_slot() && request.is_extended {
                request.set_deadline(ticket, step.times.mono, &mut self.deadlines);
            }
        }
        // A request that waits must hold no later grant, or it could be part of a cycle.
        self.give_back(ticket, current + 1, step);
    }

    /// Handles a message for the asking side. If it is a reply to an ask, returns it with the
    /// request's ticket, for the queues.
    pub(super) fn handle(
        &mut self,
        from: u64,
        message: Message,
        step: &mut Step<'_>,
    ) -> Option<(u64, Reply)> {
        match message {
            Message::Ended(id) => {
                self.on_ended(id, step);
                None
            }
            Message::Confirm {
                // A peer has confirmed its slots. Lower tokens are for this member as an owner.
                token: token @ OF_ASKER..,
                is_reply: true,
                ..
            } => {
                self.on_witness(from, token);
                None
            }
            Message::Full(id) => {
                let (claim_id @ (ticket, _), ask) = self.awaiting(id, from)?;
                ask.is_full = true;
                self.on_full(claim_id, step);
                Some((ticket, Reply::Full))
            }
            Message::Answer {
                id,
                used,
                reset_ns,
                wait_ns,
            } => {
                // A flag in the id marks an answer that only estimates the wait.
                if let Some(id) = ask_id::estimated(id) {
                    let ((ticket, _), ask) = self.awaiting(id, from)?;
                    ask.is_full = true;
                    return Some((ticket, Reply::Expected(wait_ns)));
                }
                let (claim_id @ (ticket, _), ask) = self.awaiting(id, from)?;
                let reading = reading(&ask.claim, used, reset_ns);
                // On the wire, a denial is an answer with a time to wait.
                let ruling = if wait_ns == 0 {
                    ask.is_granted = true;
                    Ruling::Granted(reading)
                } else {
                    self.take(claim_id);
                    Ruling::Denied(Verdict::denied(reading, wait_ns))
                };
                self.on_ruling(claim_id, ruling, step);
                Some((ticket, Reply::Ruled(ruling)))
            }
            _ => None,
        }
    }

    /// The ask with this id, if it still waits for that owner.
    fn awaiting(&mut self, id: u64, owner: u64) -> Option<(ClaimId, &mut Ask)> {
        let claim_id = *self.by_id.get(&id)?;
        let ask = self.asks.get_mut(&claim_id)?;
        (!ask.is_granted && ask.owner == Some(owner)).then_some((claim_id, ask))
    }

    /// Handles the owner's notice that another member's report has ended a grant of this member.
    /// spec: exa-10
    fn on_ended(&mut self, id: u64, step: &mut Step<'_>) {
        let Some(&claim_id) = self.by_id.get(&id) else {
            if let Some(&counter) = self.withdrawn.get(&id) {
                // The grant had ended anyway, so the report must end another.
                self.report(counter, Ending::Unused, step);
            }
            return;
        };
        // If the request is not admitted yet, the report was for another request. It is counted,
        // and `close` passes it on.
        match self.asks.get_mut(&claim_id) {
            Some(ask) if !ask.is_running => ask.reports = ask.reports.saturating_add(1),
            _ => {
                self.withdraw(claim_id, Ending::Unused, step);
            }
        }
    }

    /// Asks for a claim. If the request waits in a queue, `tag` gives its tenant and priority.
    pub(super) fn send_ask(
        &mut self,
        claim_id: ClaimId,
        claim: Claim,
        tag: Option<Tag>,
        step: &mut Step<'_>,
    ) {
        let id = self.new_id(tag);
        self.open(claim_id, id, claim, false, step);
    }

    /// Registers a claim that is granted already, so that its owner counts it.
    pub(super) fn register(&mut self, claim_id: ClaimId, claim: Claim, step: &mut Step<'_>) {
        let id = self.new_id(None);
        self.open(claim_id, id, claim, true, step);
    }

    /// Each attempt has its own id, so that an earlier owner's answer is not taken for this one's.
    fn new_id(&mut self, tag: Option<Tag>) -> u64 {
        self.last_id += 1;
        tag.map_or(self.last_id, |tag| tag.id(self.last_id))
    }

    /// Records an ask or a held grant, and sends it to the owner if there is one.
    fn open(
        &mut self,
        claim_id: ClaimId,
        id: u64,
        claim: Claim,
        is_granted: bool,
        step: &mut Step<'_>,
    ) {
        let to = step.judge(&claim);
        let ask = Ask {
            id,
            claim,
            is_granted,
            is_full: false,
            owner: if is_granted { None } else { to },
            heirs: if is_granted {
                Vec::from_iter(to)
            } else {
                Vec::new()
            },
            is_running: false,
            reports: 0,
            is_watched: false,
        };
        if let Some(to) = to {
            send(step.out, to, ask.message());
        }
        let (ticket, _) = claim_id;
        // What an owner said about an earlier ask no longer holds.
        self.full.remove(&ticket);
        self.by_id.insert(ask.id, claim_id);
        self.asks.insert(claim_id, ask);
    }

    /// Hands out a request's rulings, with `rest` for the claims that have none. A turn from a
    /// queue always stands.
    fn finish(&mut self, ticket: u64, rest: Ruling) {
        if let Some(mut request) = self.unpark(ticket) {
            request.rulings.resize(request.claims.len(), rest);
            for (ruling, turn) in request.rulings.iter_mut().zip(request.turns) {
                *ruling = turn.unwrap_or(*ruling);
            }
            self.rule(ticket, request.rulings);
        }
    }

    fn unpark(&mut self, ticket: u64) -> Option<Request> {
        let request = self.parked.remove(&ticket)?;
        self.deadlines.remove(&(request.deadline, ticket));
        self.full.remove(&ticket);
        for claim in &request.claims {
            let wanted = self.wanted.entry(claim.counter).or_default();
            *wanted -= u64::from(claim.hits);
            if *wanted == 0 {
                self.wanted.remove(&claim.counter);
            }
        }
        Some(request)
    }

    /// Ends a claim, and abandons its request if that is still parked. The grant of a running
    /// request is kept until its report, unless a report has ended it already.
    pub(super) fn end(&mut self, claim_id: ClaimId, how: Ending, step: &mut Step<'_>) {
        let (ticket, _) = claim_id;
        self.unpark(ticket);
        if how == Ending::Running
            && let Some(ask) = self.asks.get_mut(&claim_id)
            && ask.is_granted
            && ask.reports == 0
        {
            ask.is_running = true;
            self.expiries
                .insert((step.times.mono + REPORT_NS, claim_id));
        } else {
            self.close(claim_id, how, step);
        }
    }

    /// Withdraws an ask, and passes on the reports that ended its grant early.
    fn close(&mut self, claim_id: ClaimId, how: Ending, step: &mut Step<'_>) {
        if let Some(ask) = self.withdraw(claim_id, how, step) {
            // Each report was meant for some running request. If this request runs, its own report
            // will end another grant, so one early report is settled. The rest are passed on.
            let kept = if how == Ending::Running { 1 } else { 0 };
            for _ in kept..ask.reports {
                self.report(ask.claim.counter, Ending::Unused, step);
            }
        }
    }

    /// Ends the oldest grant of a counter that awaits the report of its response. Without an owner,
    /// only this member's are known. spec: exa-10
    pub(super) fn report(&mut self, counter: Counter, how: Ending, step: &mut Step<'_>) {
        if let Some(owner) = step.roster.owner(counter) {
            // The id 0 lets the owner choose the grant.
            let message = release(0, counter, how, step);
            return send(step.out, owner, message);
        }
        let mut running = self.asks.iter().filter(|(_, ask)| ask.is_running);
        if let Some((&claim_id, _)) = running.find(|(_, ask)| ask.claim.counter == counter) {
            self.withdraw(claim_id, how, step);
        }
    }

    /// Holds the claim of an admitted request until its response is reported, and lists it in
    /// `reported` then. A claim without a grant is registered as one. If there is no capacity for
    /// that, it ends at once. See [`super::Ownership::run`].
    pub(super) fn run(&mut self, claim_id: ClaimId, claim: Claim, step: &mut Step<'_>) {
        let (ticket, _) = claim_id;
        self.unpark(ticket);
        if !self.asks.get(&claim_id).is_some_and(|ask| ask.is_granted) {
            self.withdraw(claim_id, Ending::Unused, step);
            if self.is_overloaded() {
                return self.reported.push(claim_id);
            }
            self.register(claim_id, claim, step);
        }
        if let Some(ask) = self.asks.get_mut(&claim_id) {
            ask.is_watched = true;
        }
        self.end(claim_id, Ending::Running, step);
    }

    /// Forgets an ask, without telling its owner.
    fn take(&mut self, claim_id: ClaimId) -> Option<Ask> {
        let ask = self.asks.remove(&claim_id)?;
        if ask.is_watched {
            self.reported.push(claim_id);
        }
        self.by_id.remove(&ask.id);
        Some(ask)
    }

    /// Ends an ask at every member that knows of it.
    pub(super) fn withdraw(
        &mut self,
        claim_id: ClaimId,
        how: Ending,
        step: &mut Step<'_>,
    ) -> Option<Ask> {
        let ask = self.take(claim_id)?;
        // Another member's report may end this grant before the owner has the release.
        if ask.claim.hold == Hold::Report {
            self.withdrawn.insert(ask.id, ask.claim.counter);
            if self.withdrawn.len() > WITHDRAWN_MAX {
                self.withdrawn.pop_first();
            }
        }
        if ask.claim.hold.is_for_slot() && ask.is_granted {
            // The slot must count at every peer before its grant stops counting. spec: slt-7
            let (_, key) = ask.claim.counter;
            gauges::publish(key.slot_id(), step.roster, step.books, step.out);
        }
        let message = release(ask.id, ask.claim.counter, how, step);
        if let Some(owner) = ask.owner {
            send(step.out, owner, message);
        }
        // An heir learns a token bucket's hits from gossip alone, so the grant must last there
        // until the counts have arrived.
        step.out.extend(ask.heirs.iter().map(|&to| Outgoing {
            to,
            message,
            after_counts: how != Ending::Unused,
        }));
        Some(ask)
    }

    /// Notes that these members no longer know of any ask, because their channels have closed.
    /// `follow_owners` then finds new owners for the asks.
    pub(super) fn forget(&mut self, is_gone: impl Fn(u64) -> bool) {
        for ((ticket, _), ask) in &mut self.asks {
            ask.heirs.retain(|heir| !is_gone(*heir));
            let lost_owner = ask.owner.take_if(|owner| is_gone(*owner));
            if lost_owner.is_some() && !ask.is_granted {
                ask.is_full = false;
                self.full.remove(ticket);
            }
        }
    }

    /// Moves waiting asks to their new owners, and registers held grants with them.
    pub(super) fn follow_owners(&mut self, step: &mut Step<'_>) {
        self.changed_at = step.times.mono;
        let mut moved = Vec::new();
        for (claim_id, ask) in &mut self.asks {
            // The judge is the key's owner, or this member for slots under a rule that is not
            // exact.
            match step.judge(&ask.claim) {
                owner if owner == ask.owner => {}
                _ if !ask.is_granted => moved.push((*claim_id, ask.claim, Tag::of(ask.id))),
                Some(heir) if !ask.heirs.contains(&heir) => {
                    ask.heirs.push(heir);
                    send(step.out, heir, ask.message());
                }
                _ => {}
            }
        }
        for (claim_id, claim, tag) in moved {
            self.withdraw(claim_id, Ending::Unused, step);
            self.send_ask(claim_id, claim, tag, step);
        }
    }

    pub(super) fn awaits_reports(&self) -> bool {
        self.asks.values().any(|ask| ask.is_running)
    }

    /// Whether an owner has reported the limit of this ask as full.
    pub(super) fn is_full(&self, claim_id: ClaimId) -> bool {
        self.asks.get(&claim_id).is_some_and(|ask| ask.is_full)
    }

    /// Whether all asks belong to requests in queues, and their owners have told them to wait. Only
    /// a message or a deadline can then bring work.
    pub(super) fn awaits_only_turns(&self) -> bool {
        self.parked.is_empty() && self.asks.values().all(|ask| ask.is_full && !ask.is_granted)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.asks.is_empty() && self.wanted.is_empty()
    }

    pub(super) fn take_rulings(&mut self) -> Vec<(u64, Vec<Ruling>)> {
        std::mem::take(&mut self.rulings)
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let deadline = self.deadlines.first().map(|(due, _)| *due);
        let expiry = self.expiries.first().map(|(due, _)| *due);
        deadline.into_iter().chain(expiry).min()
    }
}
