//! The handlers of a request: before access checks, and when its response is known.
//!
//! As with `limit_req`, a request is evaluated in each location that it is redirected to until a
//! rule counts or rejects it. Any failure admits the request.

use std::cell::Cell;
use std::panic::{catch_unwind, AssertUnwindSafe};

use ngx::ffi::{
    ngx_http_handler_pt, ngx_http_phases_NGX_HTTP_LOG_PHASE as LOG,
    ngx_http_phases_NGX_HTTP_POST_READ_PHASE as POST_READ,
    ngx_http_phases_NGX_HTTP_PREACCESS_PHASE as PREACCESS, ngx_int_t,
};

use super::ask::Asked;
use super::code;
use super::parser::Conf;
use super::request::Request;
use crate::answer::Answer;
use crate::evaluate::{Decided, Evaluation, Scratch};

/// What the module remembers about a client's request.
#[derive(Default)]
pub(super) struct State<'r> {
    latest: Cell<Option<&'r Evaluation<'r>>>,
}

/// The answer that a client's request was given, if it was asked.
pub(super) fn answered(r: Request<'_>) -> Option<&Answer> {
    latest(r).map(Evaluation::reported)
}

fn latest(r: Request<'_>) -> Option<&Evaluation<'_>> {
    r.state()?.latest.get()
}

/// Keeps the answer, and what is to be charged when the response is known.
#[inline(always)]
pub(super) fn remember(r: Request<'_>, decided: &Decided, scratch: &mut Scratch) -> Option<()> {
    let state = r.state_or_default()?;
    let (late, outcomes) = scratch.retained(decided.is_final);
    let evaluation = Evaluation {
        answer: decided.answer,
        is_final: decided.is_final,
        late: r.pool().copy(late)?,
        outcomes: r.pool().copy(outcomes)?,
        previous: state.latest.get(),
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
        if let (Some(latest), Some(evaluator)) = (latest(r), asked.evaluator()) {
            evaluator.charge_late(latest, &mut asked.ready.scratch.borrow_mut());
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
