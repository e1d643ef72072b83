//! The handlers of a request: before access checks, and when its response is known.
//!
//! As with `limit_req`, a request is evaluated in each location that it is redirected to until a
//! rule counts or rejects it. Any failure admits the request.

use std::cell::Cell;
use std::iter;
use std::panic::{catch_unwind, AssertUnwindSafe};

use gabion_rule::Counted;
use ngx::ffi::{
    ngx_http_handler_pt, ngx_http_phases_NGX_HTTP_LOG_PHASE as LOG,
    ngx_http_phases_NGX_HTTP_POST_READ_PHASE as POST_READ,
    ngx_http_phases_NGX_HTTP_PREACCESS_PHASE as PREACCESS, ngx_int_t,
};

use super::ask::{Asked, Scratch};
use super::code;
use super::parser::Conf;
use super::request::Request;
use crate::answer::{Answer, Ask, Status};
use crate::zone::Stat;

/// What the module remembers about a client's request.
#[derive(Default)]
pub(super) struct State<'r> {
    latest: Cell<Option<&'r Evaluation<'r>>>,
}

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
pub(super) fn answered(r: Request<'_>) -> Option<&Answer> {
    latest(r).map(|latest| &latest.answer)
}

fn latest(r: Request<'_>) -> Option<&Evaluation<'_>> {
    r.state()?.latest.get()
}

/// Keeps the answer, and what is to be charged when the response is known.
pub(super) fn remember(
    r: Request<'_>,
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
    let state = r.state_or_default()?;
    let previous = state.latest.get();
    let evaluation = Evaluation {
        answer: match (previous, answer.status) {
            (Some(previous), Status::Exempted) => previous.answer,
            _ => answer,
        },
        is_final,
        late: r.pool().copy(&scratch.asks)?,
        outcomes: r.pool().copy(&scratch.outcomes)?,
        previous,
    };
    state.latest.set(Some(r.pool().store(evaluation)?));
    Some(())
}

/// Runs `body` for a main request. A panic is reported, and the request goes on.
fn guarded(r: Request<'_>, body: impl FnOnce(&Asked<'_>) -> ngx_int_t) -> ngx_int_t {
    let (true, Some(loc), Some(ready)) = (r.is_main(), r.loc(), r.ready()) else {
        return code::DECLINED;
    };
    let asked = Asked { r, loc, ready };
    catch_unwind(AssertUnwindSafe(|| body(&asked))).unwrap_or_else(|_| {
        asked.report_internal_error();
        code::DECLINED
    })
}

/// The response is known, or there will be none.
extern "C" fn log_handler(r: Request<'_>) -> ngx_int_t {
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

extern "C" fn handler(r: Request<'_>) -> ngx_int_t {
    if !r.loc().is_some_and(|loc| loc.asks) {
        return code::DECLINED;
    }
    match latest(r) {
        Some(earlier) if earlier.is_final => code::DECLINED,
        earlier => guarded(r, |asked| asked.ask(earlier)),
    }
}

/// Registers the phase handlers.
pub(super) fn install(cf: &mut Conf<'_>) -> Option<()> {
    if cf.ready()?.status.is_some() {
        cf.phase(LOG, &[log_handler])?;
    }
    // The handler runs right after realip's and before `limit_req`, so that a dry run sees the
    // requests which that rejects. realip exports no symbol, but registers the same function in
    // the post-read phase. If it is loaded after this module, it runs first anyway.
    let address = |handler: &ngx_http_handler_pt| handler.map(|handler| handler as usize);
    let post_read: Vec<_> = cf.phase(POST_READ, &[])?.iter().map(address).collect();
    let preaccess = cf.phase(PREACCESS, &[handler])?;
    if let Some(realip) = preaccess
        .iter()
        .position(|h| post_read.contains(&address(h)))
    {
        preaccess[realip..].rotate_right(1);
    }
    Some(())
}
