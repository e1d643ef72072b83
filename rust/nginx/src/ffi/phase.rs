//! The handlers of a request: before access checks, and when its response is known.
//!
//! As with `limit_req`, a request is evaluated in each location that it is redirected to until a
//! rule counts or rejects it. Any failure admits the request.

use std::ffi::c_void;
use std::panic::{catch_unwind, AssertUnwindSafe};
use std::{iter, ptr};

use gabion_rule::Counted;
use nginx_sys::{ngx_http_request_t, ngx_int_t, ngx_pool_cleanup_add};

use super::ask::{Asked, Scratch};
use super::conf::{LocConf, MainConf, Ready};
use super::tables::ngx_http_gabion_module;
use super::{code, pool};
use crate::answer::{Answer, Ask, Status};
use crate::zone::Stat;

/// Our part of the configuration a request is under.
///
/// # Safety
/// `r` is a valid request.
pub(super) unsafe fn main_of<'r>(r: *mut ngx_http_request_t) -> Option<&'r Ready> {
    // SAFETY: a request's configuration has a place for each module, and outlives the request.
    unsafe {
        let conf = *(*r).main_conf.add(ngx_http_gabion_module.ctx_index);
        conf.cast::<MainConf>().as_ref()?.ready.as_ref()
    }
}

/// # Safety
/// `r` is a valid request.
pub(super) unsafe fn loc_of<'r>(r: *mut ngx_http_request_t) -> Option<&'r LocConf> {
    // SAFETY: as in `main_of`.
    unsafe {
        let conf = *(*r).loc_conf.add(ngx_http_gabion_module.ctx_index);
        conf.cast::<LocConf>().as_ref()
    }
}

/// Marks an answer in a request's pool; internal redirects clear the modules' own contexts.
unsafe extern "C" fn mark(_: *mut c_void) {}

/// The result of evaluating a request in one location. It lives in the request's pool.
pub(super) struct Evaluation<'r> {
    answer: Answer,
    /// Whether a rule counted or rejected the request, so that no other location evaluates it.
    is_final: bool,
    /// What is charged once the response is known.
    late: &'r [Ask],
    /// What happened to each rule, sorted by rule; empty when final.
    outcomes: &'r [(u16, Stat)],
    /// The evaluation in the location that redirected here.
    previous: Option<&'r Evaluation<'r>>,
}

impl Evaluation<'_> {
    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |evaluation| evaluation.previous)
    }

    /// Whether a rule had such an outcome here or in an earlier location.
    pub(super) fn any(&self, rule: u16, test: impl Fn(Stat) -> bool) -> bool {
        self.history().any(|Evaluation { outcomes, .. }| {
            let at = outcomes.binary_search_by_key(&rule, |outcome| outcome.0);
            at.is_ok_and(|at| test(outcomes[at].1))
        })
    }
}

/// The answer that a client's request was given, if it was asked.
///
/// # Safety
/// `r` is a valid request.
pub(super) unsafe fn answered<'r>(r: *mut ngx_http_request_t) -> Option<&'r Answer> {
    // SAFETY: the caller's promise.
    unsafe { latest(r) }.map(|latest| &latest.answer)
}

/// # Safety
/// `r` is a valid request.
unsafe fn latest<'r>(r: *mut ngx_http_request_t) -> Option<&'r Evaluation<'r>> {
    // SAFETY: a request's pool and its chain of cleanups are valid; an entry with our mark holds
    // an evaluation, which is written before the mark is set.
    unsafe {
        let mut at = (*(*(*r).main).pool).cleanup;
        while let Some(entry) = at.as_ref() {
            let ours = entry.handler.is_some_and(|handler| {
                ptr::fn_addr_eq(handler, mark as unsafe extern "C" fn(*mut c_void))
            });
            if ours {
                return entry.data.cast::<Evaluation<'_>>().as_ref();
            }
            at = entry.next;
        }
    }
    None
}

/// Keeps the answer, and what is to be charged when the response is known.
///
/// # Safety
/// `r` is a valid request.
pub(super) unsafe fn remember(
    r: *mut ngx_http_request_t,
    answer: Answer,
    counted: bool,
    scratch: &mut Scratch,
) -> Option<()> {
    let is_final = counted || answer.status == Status::Rejected;
    scratch.asks.retain(|ask| ask.counted == Counted::Read);
    match is_final {
        true => scratch.outcomes.clear(),
        false => scratch.outcomes.sort_unstable_by_key(|outcome| outcome.0),
    }
    // SAFETY: the pool returns aligned memory or null, and an evaluation needs no drop.
    unsafe {
        let previous = latest(r);
        let evaluation = Evaluation {
            answer: match (previous, answer.status) {
                (Some(previous), Status::Exempted) => previous.answer,
                _ => answer,
            },
            is_final,
            late: pool::copied_slice((*r).pool, &scratch.asks)?,
            outcomes: pool::copied_slice((*r).pool, &scratch.outcomes)?,
            previous,
        };
        let entry = ngx_pool_cleanup_add((*r).pool, size_of_val(&evaluation)).as_mut()?;
        entry.data.cast::<Evaluation<'_>>().write(evaluation);
        entry.handler = Some(mark);
    }
    Some(())
}

/// Runs `body` for a main request. A panic is reported, and the request goes on.
///
/// # Safety
/// `r` is a valid request.
unsafe fn guarded(
    r: *mut ngx_http_request_t,
    body: impl FnOnce(&Asked<'_>) -> ngx_int_t,
) -> ngx_int_t {
    // SAFETY: guaranteed by the caller.
    let (true, Some(loc), Some(ready)) = (unsafe { (r == (*r).main, loc_of(r), main_of(r)) })
    else {
        return code::DECLINED;
    };
    let asked = Asked { r, loc, ready };
    catch_unwind(AssertUnwindSafe(|| body(&asked))).unwrap_or_else(|_| {
        asked.report_internal_error();
        code::DECLINED
    })
}

/// The response is known, or there will be none.
pub(super) unsafe extern "C" fn log_handler(r: *mut ngx_http_request_t) -> ngx_int_t {
    // SAFETY: nginx passes a valid request.
    unsafe {
        guarded(r, |asked| {
            // spec: pol-16. What is denied is never charged.
            let admitted = latest(r).filter(|latest| latest.answer.status != Status::Rejected);
            for evaluation in admitted.into_iter().flat_map(Evaluation::history) {
                evaluation
                    .late
                    .iter()
                    .for_each(|ask| asked.charge_late(ask));
            }
            code::OK
        })
    }
}

pub(super) unsafe extern "C" fn handler(r: *mut ngx_http_request_t) -> ngx_int_t {
    // SAFETY: nginx passes a valid request.
    unsafe {
        if !loc_of(r).is_some_and(|loc| loc.asks) {
            return code::DECLINED;
        }
        match latest(r) {
            Some(earlier) if earlier.is_final => code::DECLINED,
            earlier => guarded(r, |asked| asked.ask(earlier)),
        }
    }
}
