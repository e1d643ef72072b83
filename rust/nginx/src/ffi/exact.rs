//! Parks a request until the owners of its exact keys have ruled. spec: exa-7
//!
//! The phase handler then runs again, selects the same rules, and decides by the rulings. The
//! request's pool returns the grants that are still held when it ends.

use std::cell::Cell;
use std::ffi::c_void;
use std::{iter, ptr};

use gabion::exact::{self, Claim, Ending, Hold, Lapse, Waited};
use gabion::pipeline::{Batch, Check, Store, Summary};
use ngx::ffi::{
    ngx_add_timer, ngx_del_timer, ngx_delete_posted_event, ngx_event_t, ngx_handle_read_event,
    ngx_http_block_reading, ngx_http_core_run_phases, ngx_http_post_request,
    ngx_http_posted_request_t, ngx_http_request_t, ngx_http_run_posted_requests,
    ngx_pool_cleanup_add,
};

use super::ask::Asked;
use super::caught;
use super::leader::with_leader;
use super::log::{self, LineThrottle};
use super::request::Request;
use crate::evaluate::Stage;

/// One wait of a request. It lives in the request's pool, as the data of a cleanup.
struct Wait {
    /// Posted by the leader's answer. Its timer is for a leader that does not answer.
    event: ngx_event_t,
    posted: ngx_http_posted_request_t,
    parked: Parked,
}

#[derive(Clone, Copy)]
struct Parked {
    request: *mut ngx_http_request_t,
    stage: Stage,
    ticket: u64,
}

thread_local! {
    /// The request that is resuming, until it is decided.
    static RESUMED: Cell<Option<Parked>> = const { Cell::new(None) };
}

/// Identifies the pool cleanups that hold a [`Wait`].
static RELEASE: unsafe extern "C" fn(*mut c_void) = release;
/// Identifies a parked request, as its write handler.
static STAY_PARKED: unsafe extern "C" fn(*mut ngx_http_request_t) = {
    extern "C" fn stay_parked(_: *mut ngx_http_request_t) {}
    stay_parked
};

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
    let (parked, r) = unsafe {
        disarm(event);
        let parked = (*(*event).data.cast::<Wait>()).parked;
        (parked, Request::new(parked.request))
    };
    caught((), || {
        with_leader(|leader| {
            if let (true, Some(ready)) = (leader.tickets.stop_waiting(parked.ticket), r.ready()) {
                leader.leave_if_silent(ready.settings.exact.timeout.max_ns);
            }
        });
    });
    RESUMED.set(Some(parked));
    // A request that nginx is terminating has another handler.
    if r.is_parked() {
        // SAFETY: the request is valid, and is not used after the last call, which may free it.
        unsafe {
            let (r, connection) = (parked.request, (*parked.request).connection);
            // A failure only means that a client which leaves is noticed later.
            ngx_handle_read_event((*connection).read, 0);
            (*r).read_event_handler = Some(ngx_http_block_reading);
            (*r).write_event_handler = Some(ngx_http_core_run_phases);
            ngx_http_post_request(r, &raw mut (*(*event).data.cast::<Wait>()).posted);
            ngx_http_run_posted_requests(connection);
        }
    }
    // It was not decided, for example because a parallel subrequest was counted in its place.
    if let Some(parked) = RESUMED.take() {
        caught((), || return_grants(parked.ticket));
    }
}

impl Request<'_> {
    /// Whether the phase handler has parked the request, and must return `NGX_AGAIN`.
    pub(super) fn is_parked(self) -> bool {
        // SAFETY: the request is valid.
        let handler = unsafe { (*self.as_ptr()).write_event_handler };
        handler.is_some_and(|handler| ptr::fn_addr_eq(handler, STAY_PARKED))
    }

    /// Asks the leader, and waits for up to `ms`. `None` if there is no room for that.
    fn park(self, stage: Stage, claims: Vec<Claim>, ms: u64) -> Option<()> {
        if with_leader(|leader| leader.tickets.is_full()) {
            return None;
        }
        let request = self.as_ptr();
        // SAFETY: the request is valid. The cleanup's data has the size of a `Wait`, for which all
        // zeros is valid, and its handler takes the event off nginx's lists and ends the ticket.
        unsafe {
            let cleanup = ngx_pool_cleanup_add((*request).pool, size_of::<Wait>()).as_mut()?;
            self.watch_client()?;
            let wait = cleanup.data.cast::<Wait>();
            wait.write_bytes(0, 1);
            let event = &raw mut (*wait).event;
            (*event).data = wait.cast();
            (*event).handler = Some(resume);
            (*event).log = (*(*request).connection).log;
            let ticket = with_leader(|leader| leader.tickets.ask(claims, event));
            (*wait).parked = Parked {
                request,
                stage,
                ticket,
            };
            cleanup.handler = Some(RELEASE);
            (*request).write_event_handler = Some(STAY_PARKED);
            ngx_add_timer(event, ms.try_into().unwrap_or(0));
        }
        Some(())
    }

    /// The tickets of all waits of this request and its subrequests.
    fn tickets(self) -> impl Iterator<Item = u64> {
        // SAFETY: the cleanups form a valid list, and only `park` uses this handler.
        unsafe {
            let first = (*(*self.as_ptr()).pool).cleanup.as_ref();
            iter::successors(first, |entry| entry.next.as_ref())
                .filter(|entry| entry.handler.is_some_and(|h| ptr::fn_addr_eq(h, RELEASE)))
                .map(|entry| (*entry.data.cast::<Wait>()).parked.ticket)
        }
    }
}

impl Asked<'_> {
    fn exact_name(&self, check: &Check) -> Option<u64> {
        self.ready.catalog.table.exact_name(check.rule)
    }

    /// The stage in which this request was parked, and its ticket, until it is decided.
    pub(super) fn resumed(&self) -> Option<(Stage, u64)> {
        let own = RESUMED.get().filter(|own| own.request == self.r.as_ptr());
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
                // The driver keeps the deadline. spec: exa-9
                let backstop_ms = (2 * exact.timeout.max_ns).div_ceil(1_000_000);
                if self.r.park(stage, claims, backstop_ms).is_some() {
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
            (None, _) => self.r.tickets().for_each(|ticket| {
                let if_charged = |_, claim: &Claim| {
                    let how = exact::ending(claim.counter, names, summary, now_ns);
                    (how != Ending::Unused).then_some(how)
                };
                with_leader(|leader| leader.tickets.end(ticket, &if_charged));
            }),
        }
    }
}
