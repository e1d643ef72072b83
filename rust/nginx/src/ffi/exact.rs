//! Parks a request or session until the owners of its keys have ruled. spec: exa-7, slt-6
//!
//! The phase handler then runs again, selects the same rules, and decides by the rulings. The
//! request's pool returns the grants that are still held when it ends.

use std::cell::Cell;
use std::ffi::c_void;

use gabion::exact::{self, Claim, Ending, Hold, Lapse, Waited};
use gabion::pipeline::{Batch, Check, Store, Summary};
use ngx::ffi::{ngx_add_timer, ngx_del_timer, ngx_delete_posted_event, ngx_event_t};

use super::ask::Asked;
use super::caught;
use super::leader::with_leader;
use super::log::{self, LineThrottle};
use super::pool::Cleanup;
use super::subject::{Spare, Subject, Wake};
use crate::evaluate::Stage;

/// One wait of a request. It lives in the request's pool, as the data of a cleanup.
struct Wait {
    /// Posted by the leader's answer. Its timer is for a leader that does not answer.
    event: ngx_event_t,
    spare: Spare,
    wake: Option<Wake>,
    timeout_ns: u64,
    parked: Parked,
}

#[derive(Clone, Copy)]
struct Parked {
    request: *mut c_void,
    stage: Stage,
    ticket: u64,
}

thread_local! {
    /// The request that is resuming, until it is decided.
    static RESUMED: Cell<Option<Parked>> = const { Cell::new(None) };
}

/// Identifies the pool cleanups that hold a [`Wait`].
static RELEASE: Cleanup = release;

static LAPSES: LineThrottle = LineThrottle::new();

fn return_grants(ticket: u64) {
    with_leader(|leader| leader.tickets.end(ticket, &|_, _| Some(Ending::Unused)));
}

/// # Safety
/// `event` is valid.
unsafe fn disarm(event: *mut ngx_event_t) {
    // SAFETY: the caller's promise.
    unsafe {
        if (*event).timer_set() != 0 {
            ngx_del_timer(event);
        }
        if (*event).posted() != 0 {
            ngx_delete_posted_event(event);
        }
    }
}

unsafe extern "C" fn release(wait: *mut c_void) {
    let wait = wait.cast::<Wait>();
    // SAFETY: nginx passes the data that `park` stored, before it frees the pool.
    let ticket = unsafe {
        disarm(&raw mut (*wait).event);
        (*wait).parked.ticket
    };
    caught((), || return_grants(ticket));
}

unsafe extern "C" fn resume(event: *mut ngx_event_t) {
    // SAFETY: the event is part of a `Wait`, whose request lives until `release` disarms it.
    let (
        wait,
        &Wait {
            parked,
            wake,
            timeout_ns,
            ..
        },
    ) = unsafe {
        disarm(event);
        let wait = (*event).data.cast::<Wait>();
        (wait, &*wait)
    };
    caught((), || {
        with_leader(|leader| {
            if leader.tickets.stop_waiting(parked.ticket) {
                leader.leave_if_silent(timeout_ns);
            }
        });
    });
    RESUMED.set(Some(parked));
    // SAFETY: the function is the one for this request, which is not used afterwards.
    wake.inspect(|wake| unsafe { wake(parked.request, &raw mut (*wait).spare) });
    // It was not decided, for example because a parallel subrequest was counted in its place.
    if let Some(parked) = RESUMED.take() {
        caught((), || return_grants(parked.ticket));
    }
}

impl<'r, R: Subject<'r>> Asked<'r, R> {
    /// Asks the leader, and waits. `None` if there is no room for that.
    fn park(&self, stage: Stage, claims: Vec<Claim>) -> Option<()> {
        if with_leader(|leader| leader.tickets.is_full()) {
            return None;
        }
        // The driver keeps the deadline. spec: exa-9
        let timeout = self.ready.settings.exact.timeout;
        let backstop_ms = timeout.backstop_ns(&claims, u64::MAX).div_ceil(1_000_000);
        // SAFETY: all zeros is a valid `Wait`, whose ticket is not in use.
        let wait: &mut Wait = self
            .r
            .pool()
            .add_cleanup(RELEASE, unsafe { std::mem::zeroed() })?;
        (wait.wake, wait.timeout_ns) = (Some(self.r.suspend(&mut wait.spare)?), timeout.max_ns);
        wait.event.data = std::ptr::from_mut(wait).cast();
        wait.event.handler = Some(resume);
        wait.event.log = self.r.log().as_ptr();
        let (request, event) = (self.r.address(), &raw mut wait.event);
        let ticket = with_leader(|leader| leader.tickets.ask(claims, event));
        wait.parked = Parked {
            request,
            stage,
            ticket,
        };
        // SAFETY: the cleanup takes the event off nginx's lists.
        unsafe { ngx_add_timer(event, backstop_ms.try_into().unwrap_or(0)) };
        Some(())
    }

    /// The tickets of all waits of this request and its subrequests.
    fn tickets(&self) -> impl Iterator<Item = u64> + 'r {
        // SAFETY: only `park` uses this handler.
        (self.r.pool().cleanups(RELEASE))
            .map(|wait| unsafe { (*wait.cast::<Wait>()).parked.ticket })
    }

    fn exact_name(&self, check: &Check) -> Option<u64> {
        self.ready.catalog.table.exact_name(check.rule)
    }

    /// The stage in which this request was parked, and its ticket, until it is decided.
    pub(super) fn resumed(&self) -> Option<(Stage, u64)> {
        let own = RESUMED.get().filter(|own| own.request == self.r.address());
        own.map(|own| (own.stage, own.ticket))
    }

    /// See [`crate::evaluate::Host::parks`].
    pub(super) fn consult(
        &self,
        stage: Stage,
        batch: &mut Batch,
        store: &impl Store,
        now_ns: u64,
    ) -> bool {
        let (names, exact) = (&|c: &Check| self.exact_name(c), &self.ready.settings.exact);
        let waited = match self.resumed() {
            Some((parked_in, ticket)) if parked_in == stage => with_leader(|leader| {
                batch.apply(names, leader.tickets.rulings(ticket));
                Waited::of(leader.tickets.rulings(ticket))
            }),
            None if exact.is_asking() => {
                let claims = batch.claims(names, Hold::Response, store, now_ns);
                if claims.is_empty() {
                    return false;
                }
                if self.park(stage, claims).is_some() {
                    return true;
                }
                Waited::Local(Lapse::Overloaded)
            }
            // The handler repeats an earlier stage on its way to the one that resumes.
            _ => {
                batch.apply(names, &[]);
                return false;
            }
        };
        self.count_wait(waited);
        false
    }

    fn count_wait(&self, waited: Waited) {
        let lead = self.ready.zones.iter().find_map(|zone| zone.get());
        lead.inspect(|zone| zone.note_wait(waited));
        if let Waited::Local(lapse) = waited {
            let cause = Waited::ALL[waited.index()].1;
            self.throttled(&LAPSES, log::ERROR, "exact_lapsed", &|| {
                format!("{}, cause={cause}", exact::describe(lapse))
            });
        }
    }

    /// See [`crate::evaluate::Host::settle`].
    pub(super) fn end_claims(&self, stage: Option<Stage>, summary: &Summary<'_>, now_ns: u64) {
        let names = &|check: &Check| self.exact_name(check);
        match (stage, self.resumed()) {
            (Some(stage), Some((parked_in, ticket))) if parked_in == stage => {
                RESUMED.set(None);
                with_leader(|leader| {
                    let rulings = leader.tickets.rulings(ticket);
                    let endings = Vec::from_iter(exact::endings(rulings, names, summary, now_ns));
                    let of = |index| endings.iter().find(|ending| ending.0 == index);
                    leader.tickets.end(ticket, &|index, _| Some(of(index)?.1));
                });
            }
            (Some(_), _) => {}
            // Another stage's charge may follow, so the pool ends the unused grants.
            (None, _) => self.tickets().for_each(|ticket| {
                let if_charged = |_, claim: &Claim| {
                    let how = exact::ending(claim.counter, names, summary, now_ns);
                    (how != Ending::Unused).then_some(how)
                };
                with_leader(|leader| leader.tickets.end(ticket, &if_charged));
            }),
        }
    }
}
