//! Suspends requests that must wait, and keeps what admitted requests hold. spec: exa-7, slt-6
//!
//! A request has one [`Lifecycle`] for each stage and location that decides it.
//!
//! 1. [`Context::begin_flight`] finds that the request needs an owner's grant or must queue. It
//!    parks the request: it sends the claims to the leader under a ticket, and the phase handler
//!    returns `NGX_AGAIN`.
//! 2. The leader's answers, called rulings, or a timeout trigger [`resume`]. That puts the life
//!    cycle into a thread-local and runs the request's phases again.
//! 3. The handler selects the same rules, and `begin_flight` now decides by the rulings.
//! 4. [`Context::keep_flight`] moves the life cycle into the request's pool, whose cleanup releases
//!    everything however the request ends.

use std::cell::{Cell, RefCell};
use std::iter;

use gabion::exact;
use gabion_admit::exact::{Claim, Ending, Lapse, Ruling};
use gabion_pipeline::exact::Waited;
use gabion_pipeline::lifecycle::{Decided, Ended, Estimate, Host, Lifecycle, Terms};
use gabion_pipeline::{Batch, Check, Company};
use gabion_rule::cost;
use gabion_rule::{ClusterTime, Counted};
use gabion_table::in_flight::{Slot, Slots};
use ngx::ffi::ngx_event_t;

use super::context::Context;
use super::event::Event;
use super::handle::Owned;
use super::leader::with_leader;
use super::log::{self, LineThrottle};
use super::request::monotonic_now;
use super::subject::Subject;
use super::unsettled::Link;
use super::{caught, upkeep};
use crate::limits::EXACT_RETRY_MS;
use crate::memory::slots::SlotZone;
use crate::reload::relay;
use crate::request::evaluate::{RequestContext as _, Stage, Variable};
use crate::request::reported::{Copies, Reported};

/// A life cycle, with its ticket at the leader. Dropping it returns its grants. Its slots are
/// released by `Flight`, which has their memory.
#[derive(Default)]
struct TicketedLifecycle {
    life: Lifecycle,
    /// The number under which the leader knows the claims. `None` until the request is parked.
    ticket: Option<u64>,
}

impl TicketedLifecycle {
    /// Tells the leader which of the request's claims have ended, and whether their grants were
    /// used.
    fn send_endings(&mut self) {
        let Some(ticket) = self.ticket else {
            return;
        };
        let endings: Vec<Ended> = self.life.endings().collect();
        if endings.is_empty() {
            return;
        }
        with_leader(|leader| {
            // After a reload, this worker may have relayed its hits to the new zones. The leader
            // must count them before their grants end, or the quota would seem unused.
            if relay::take_has_sent() {
                leader.tickets.collect(ticket);
            }
            leader.tickets.end(ticket, &|_, claim| {
                let ended = endings.iter().find(|ended| ended.claim == *claim)?;
                Some(ended.how)
            });
        });
    }
}

impl Drop for TicketedLifecycle {
    fn drop(&mut self) {
        // Only a request that was parked has grants.
        if self.ticket.is_some() {
            self.life.abandon(None);
            self.send_endings();
        }
    }
}

/// The life cycle of a request that was admitted.
pub(super) struct Flight<'r> {
    ticketed: RefCell<TicketedLifecycle>,
    /// The shared memory in which its slots are released.
    slots: Option<&'r SlotZone>,
    /// Whether a rule that counts the status has a `cost=` or a price, which may need the whole
    /// response. The flight is then charged when the request ends, and not with the response's
    /// head.
    pub(super) has_late_cost: bool,
    /// Whether the life cycle began in an error page's location. Its rules then limit that page's
    /// own upstream, so they charge for the page.
    pub(super) is_of_error_page: bool,
    /// What its costs need from before internal redirects.
    pub(super) reported: RefCell<Reported>,
    /// Its place among the requests that a fast stop must charge.
    link: Link,
}

impl Flight<'_> {
    pub(super) fn is_over(&self) -> bool {
        self.ticketed.borrow().life.is_over()
    }

    /// Runs a step of the life cycle.
    pub(super) fn step(&self, step: impl FnOnce(&mut Lifecycle)) {
        let mut ticketed = self.ticketed.borrow_mut();
        step(&mut ticketed.life);
        ticketed.send_endings();
    }
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        let life = &mut self.ticketed.get_mut().life;
        if !life.is_over() {
            life.abandon(self.slots.map(|zone| zone as _));
        }
    }
}

/// A slot that was free when the request came.
///
/// That short path needs no life cycle. Dropping this releases the slot.
struct Taken<'r> {
    zone: &'r SlotZone,
    slot: Slot,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.zone.release(self.slot);
    }
}

/// One wait of a request. It lives in the request's pool.
struct Wait<'r, R: Subject<'r>> {
    /// Posted by the leader's answer. Its timer is for a leader that does not answer.
    event: Owned<ngx_event_t>,
    /// The parked request or stream session.
    subject: R,
    /// What is needed to wake it.
    suspended: R::Suspended,
    /// The stage whose decision waits.
    stage: Stage,
    /// The longest wait for an owner. A leader that has been silent for this long is presumed
    /// stalled.
    timeout_ns: u64,
    /// A queued request's timer runs in two parts, and this is the length of the second. The client
    /// is watched only during that part, since most waits end sooner. It is 0 outside a queue.
    watched_ms: Cell<u64>,
    /// The life cycle, until `resume` takes it.
    ticketed: Cell<TicketedLifecycle>,
}

impl<'r, R: Subject<'r>> Wait<'r, R> {
    /// Whether the leader has woken the request only to have its rules selected again.
    fn is_recalled(&self) -> bool {
        let ticketed = self.ticketed.take();
        let ticket = ticketed.ticket;
        self.ticketed.set(ticketed);
        ticket.is_some_and(|ticket| with_leader(|leader| leader.tickets.is_recalled(ticket)))
    }
}

impl<'r, R: Subject<'r>> Drop for Wait<'r, R> {
    fn drop(&mut self) {
        self.event.handle().disarm();
    }
}

thread_local! {
    /// The address and stage of the request that has its rulings, until it is decided.
    static RESUMED: Cell<Option<(usize, Stage)>> = const { Cell::new(None) };
    /// The life cycle of that request, with its rulings.
    static RULED: Cell<Option<TicketedLifecycle>> = const { Cell::new(None) };
}

static LAPSES: LineThrottle = LineThrottle::new();

/// The handler of a [`Wait`]'s event, which fires on the leader's answer or on the timer.
extern "C" fn resume<'r, R: Subject<'r>>(event: Event<'_>) {
    // SAFETY: `park` has bound the event to its `Wait`, which disarms it when it is dropped.
    let wait = unsafe { &*event.get().data.cast::<Wait<'r, R>>() };
    // The short first part of a queued request's timer has ended. The wait will be long, so from
    // now on the request ends if its client leaves.
    if event.get().timedout() != 0 && wait.watched_ms.get() > 0 {
        event.edit(|event| event.set_timedout(0));
        event.arm(wait.watched_ms.take());
        return wait.subject.watch();
    }
    event.disarm();
    // Another worker has a newer copy of a lookup (a list, such as customers' plans). Selecting
    // rules with the old copy could change the order of the queue, so the request waits for the new
    // one.
    if caught(false, || wait.is_recalled() && upkeep::awaits_lists()) {
        wait.watched_ms.set(0);
        return event.arm(EXACT_RETRY_MS);
    }
    let subject = wait.subject;
    let suspended = wait.suspended;
    caught((), || {
        let mut ticketed = wait.ticketed.take();
        // Resets, flags and lists may have changed during the wait, and selection must see them.
        if ticketed.life.is_queued() {
            upkeep::follow_changes();
        }
        let ticket = ticketed.ticket.unwrap_or_default();
        with_leader(|leader| {
            // Answers are missing, so the timer has fired, and the leader may have stalled.
            if leader.tickets.stop_waiting(ticket) {
                leader.leave_if_silent(wait.timeout_ns);
            }
            let rulings = leader.tickets.rulings(ticket).iter();
            ticketed.life.resume(rulings.map(|(_, ruling)| *ruling));
        });
        RESUMED.set(Some((subject.address(), wait.stage)));
        RULED.set(Some(ticketed));
    });
    subject.wake(suspended);
    // The request may not have been decided, for example because a parallel subrequest was counted
    // instead. Dropping its life cycle here then returns the grants.
    RESUMED.set(None);
    caught((), || RULED.set(None));
}

/// The stage in which a request was parked, until it is decided.
#[inline]
pub(super) fn resumed_stage<'r>(subject: impl Subject<'r>) -> Option<Stage> {
    let (address, stage) = RESUMED.get()?;
    (address == subject.address()).then_some(stage)
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    #[inline]
    pub(super) fn resumed(&self) -> Option<Stage> {
        resumed_stage(self.r)
    }

    /// Begins or resumes a life cycle. Returns true if the batch can be decided now, and false if
    /// the request has been parked.
    pub(super) fn begin_flight(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl Host,
        now: ClusterTime,
    ) -> bool {
        // A request that resumes runs its earlier stages again first. Those must not park it.
        let can_ask = self.ready.settings.exact.is_asking() && self.resumed().is_none();
        let company = match self.evaluator().map(|evaluator| evaluator.company()) {
            _ if !can_ask => Company::Nobody,
            Some(Company::Driver) => Company::Driver,
            _ => Company::Others,
        };
        let terms = Terms {
            company,
            // The evaluator has already given each check its own `reserve=`.
            estimate: Estimate::Each,
            ..Terms::default()
        };
        let ruled = if self.resumed() == Some(stage) {
            RULED.take()
        } else {
            None
        };
        let mut ticketed = ruled.unwrap_or_default();
        if let Some(ticket) = ticketed.ticket {
            self.count_wait(with_leader(|leader| {
                Waited::of(leader.tickets.rulings(ticket))
            }));
        }
        let claims = ticketed.life.begin(batch, host, terms, now);
        let mut previous = None;
        // If the life cycle has started over, as after a recall, the grants of its earlier ticket
        // must be returned.
        if !ticketed.life.is_ruled() {
            previous = ticketed.ticket.take();
        }
        let must_wait = claims.is_some();
        let is_parked = match claims {
            Some(claims) => self.park(stage, &mut ticketed, claims).is_some(),
            None => false,
        };
        // The old ticket ends only now that the new one is sent, because until then the leader
        // keeps the queue position of a request that it has recalled. spec: que-8
        if let Some(ticket) = previous {
            with_leader(|leader| leader.tickets.end(ticket, &|_, _| Some(Ending::Unused)));
        }
        if is_parked {
            return false;
        }
        // There was no room to park the request, so it is decided from local counts.
        if must_wait {
            self.count_wait(Waited::Local(Lapse::Overloaded));
            ticketed
                .life
                .resume(iter::repeat(Ruling::Local(Lapse::Overloaded)));
            let _ = ticketed.life.begin(batch, host, terms, now);
        }
        if let Some(queued) = ticketed.life.queued() {
            self.note_queued(queued);
        }
        // `keep_flight` takes the life cycle from here once the batch is decided.
        if ticketed.life.is_resumed() {
            RESUMED.set(Some((self.r.address(), stage)));
            RULED.set(Some(ticketed));
        }
        true
    }

    /// Takes the life cycle, asks the leader, and waits. `None` if this worker has too many parked
    /// requests or unsent bytes, or nginx is out of memory.
    fn park(
        &self,
        stage: Stage,
        ticketed: &mut TicketedLifecycle,
        claims: Vec<Claim>,
    ) -> Option<()> {
        if with_leader(|leader| leader.tickets.is_full()) {
            return None;
        }
        let timeout = self.ready.settings.exact.timeout;
        let mono = monotonic_now();
        // This is set only if the request joins a queue, rather than just asks an owner.
        let queueing = ticketed.life.queueing(mono);
        if queueing.is_some() {
            // This request may have a newer limit than those that already wait, and must not
            // overtake them. So they first select their rules again if anything has changed.
            // spec: que-8
            super::upkeep::recall_waiters(self.ready);
        }
        // The leader's gossip thread enforces the real deadline. This longer timer only covers a
        // leader that has stalled. A worker does not know the round trip, so it assumes the
        // longest. spec: exa-9
        let backstop_ns = timeout.backstop_ns(&claims, u64::MAX);
        let (first_ns, watched_ns) = match &queueing {
            Some(queueing) => (timeout.min_ns, queueing.time_left_ns(mono) + backstop_ns),
            None => (backstop_ns, 0),
        };
        let wait = self.r.pool().keep_with(|| {
            Some(Wait {
                event: Owned::new(),
                subject: self.r,
                suspended: self.r.suspend()?,
                stage,
                timeout_ns: timeout.max_ns,
                watched_ms: watched_ns.div_ceil(1_000_000).into(),
                ticketed: Cell::default(),
            })
        })?;
        let event = wait.event.handle();
        event.bind(resume::<R>, wait, self.r.log().as_ptr());
        event.arm(first_ns.div_ceil(1_000_000));
        ticketed.ticket = Some(with_leader(|leader| {
            leader.tickets.ask(claims, queueing, event.as_ptr())
        }));
        wait.ticketed.set(std::mem::take(ticketed));
        Some(())
    }

    /// Counts how a wait for owners ended, and logs a lapse (a local decision for lack of an
    /// answer).
    fn count_wait(&self, waited: Waited) {
        if let Some(zone) = self.ready.first_zone() {
            zone.note_wait(waited);
        }
        if let Waited::Local(lapse) = waited {
            let (_, cause) = Waited::ALL[waited.index()];
            self.throttled(&LAPSES, log::ERROR, "exact_lapsed", &|| {
                format!("{}, cause={cause}", exact::describe(lapse))
            });
        }
    }

    /// Concludes a decided life cycle, and keeps it in the request's pool unless it is already
    /// over.
    pub(super) fn keep_flight(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl Host,
        decided: Decided,
    ) {
        let mut ruled = None;
        if self.resumed() == Some(stage) {
            RESUMED.set(None);
            ruled = RULED.take();
        }
        let flight = Flight {
            ticketed: ruled.unwrap_or_default().into(),
            slots: self.ready.slots.get(),
            has_late_cost: batch.checks.iter().any(|check| self.has_late_cost(check)),
            is_of_error_page: self.r.is_error_page(),
            reported: Reported::after(self.r.upstream(), self.copy_inputs(batch)).into(),
            link: Link::default(),
        };
        flight.step(|life| life.conclude(batch, host, decided));
        if flight.is_over() {
            return;
        }
        let Some(flight) = self.r.pool().keep_flight(flight) else {
            return self.report_internal_error();
        };
        // SAFETY: the link is new, and the request's pool drops it in place.
        unsafe { flight.link.insert(self.r.address(), self.loc.is_stream) };
    }

    /// Reads now the inputs of costs that an internal redirect would change. nginx caches some of
    /// them once they are evaluated, and the others are returned as copies.
    ///
    /// `of_uri` has the attributes that read the URI, and `assigned` has the attributes that read a
    /// variable of `set`.
    fn copy_inputs(&self, batch: &Batch) -> Copies {
        let mut copies = Copies::default();
        let copy = |&index: &usize| Some((index, self.value(Variable::Attribute(index))?.to_vec()));
        for check in &batch.checks {
            let Some(inputs) = self.compiled(check.rule).map(|rule| &rule.cost_inputs) else {
                continue;
            };
            // These are maps of the URI. nginx keeps a map's first result, so reading it is enough.
            for &index in &inputs.cached {
                self.value(Variable::Attribute(index));
            }
            for index in &inputs.copied {
                copies.of_uri.extend(copy(index));
            }
            for index in &inputs.assigned {
                copies.assigned.extend(copy(index));
            }
            if inputs.is_cost_copied {
                let cost = self.value(Variable::Cost(check.rule)).and_then(cost::parse);
                copies.costs.extend(cost.map(|cost| (check.rule, cost)));
            }
        }
        copies
    }

    /// Whether a check is charged by the response's status, at a cost that may need the whole
    /// response.
    ///
    /// `Counted::Read` marks a check that admission only tests. A check that `holds` a slot or a
    /// reservation is settled at the end anyway. A price is a cost from the rules file.
    fn has_late_cost(&self, check: &Check) -> bool {
        let compiled = &self.ready.compiled[usize::from(check.rule)];
        let has_price = || self.ready.catalog.table.has_price(check.rule);
        check.counted == Counted::Read && !check.holds() && (compiled.cost.is_some() || has_price())
    }

    /// Keeps the slots that were taken without a life cycle, until the request's pool is destroyed.
    #[inline]
    pub(super) fn hold_slots(&self, batch: &mut Batch) {
        while let Some(slot) = batch.slots.pop() {
            let Some(zone) = self.ready.slots.get() else {
                return;
            };
            let taken = Taken { zone, slot };
            if self.r.pool().keep_with(|| Some(taken)).is_none() {
                self.report_internal_error();
            }
        }
    }
}
