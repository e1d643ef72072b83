//! The handlers of a request: before and after access checks, and when its response is known.
//!
//! Each location that a request is redirected to evaluates the rules that it has not met yet. As
//! with `limit_req`, the prefixed directives count it only once. Any failure admits the request.

use std::panic::{catch_unwind, AssertUnwindSafe};

use ngx::ffi::{
    ngx_http_handler_pt, ngx_http_phases_NGX_HTTP_LOG_PHASE as LOG,
    ngx_http_phases_NGX_HTTP_POST_READ_PHASE as POST_READ,
    ngx_http_phases_NGX_HTTP_PREACCESS_PHASE as PREACCESS,
    ngx_http_phases_NGX_HTTP_PRECONTENT_PHASE as PRECONTENT, ngx_int_t,
};

use super::conf::Limits;
use super::context::Context;
use super::parser::Conf;
use super::request::Request;
use super::subject::Subject;
use super::{code, outcome};
use crate::evaluate::Stage;
use crate::gossip;
use crate::stock::Family;

/// Runs `body`. A panic is reported, and the request goes on.
#[inline(always)]
pub(super) fn guarded<'r, R: Subject<'r>>(
    r: R,
    is_first: bool,
    body: impl FnOnce(&Context<'r, R>) -> ngx_int_t,
) -> ngx_int_t {
    let (Some(loc), Some(ready)) = (r.loc(), r.ready()) else {
        return code::DECLINED;
    };
    let context = Context {
        r,
        loc,
        ready,
        is_first,
    };
    let result = catch_unwind(AssertUnwindSafe(|| body(&context)));
    gossip::note_request();
    result.unwrap_or_else(|_| {
        context.report_internal_error();
        code::DECLINED
    })
}

extern "C" fn log_handler(r: Request<'_>) -> ngx_int_t {
    if r.is_main() {
        outcome::on_end(r)
    } else {
        code::OK
    }
}

/// Notes that nothing has refused the request, or else how far it came before its error page.
extern "C" fn content_marker(r: Request<'_>) -> ngx_int_t {
    if !r.is_main() {
        return code::DECLINED;
    }
    let Some(state) = r.state() else {
        return code::DECLINED;
    };
    if r.is_error_page() {
        outcome::on_error_page(r, state);
    } else {
        state.has_failed_unserved.set(false);
    }
    if r.get().err_status == 0 {
        state.has_reached_content.set(true);
    }
    code::DECLINED
}

extern "C" fn preaccess_handler(r: Request<'_>) -> ngx_int_t {
    match r.loc() {
        Some(loc) => apply(r, &loc.early, Stage::Rules, Stage::LimitReq),
        None => code::DECLINED,
    }
}

extern "C" fn limit_conn_handler(r: Request<'_>) -> ngx_int_t {
    match r.loc() {
        Some(loc) => apply_caps(r, &loc.early),
        None => code::DECLINED,
    }
}

/// Subrequests skip the access phase, so they may arrive here before authentication.
extern "C" fn precontent_handler(r: Request<'_>) -> ngx_int_t {
    if !r.is_main() {
        return code::DECLINED;
    }
    let Some(loc) = r.loc() else {
        return code::DECLINED;
    };
    match apply(
        r,
        &loc.deferred,
        Stage::RulesAfterAccess,
        Stage::LimitReqAfterAccess,
    ) {
        code::DECLINED => apply_caps(r, &loc.deferred),
        result => result,
    }
}

/// Runs the stages that are not done. nginx calls the handler again after a delay.
#[inline(always)]
fn apply<'r>(r: Request<'r>, limits: &'r Limits, rules: Stage, limit_req: Stage) -> ngx_int_t {
    let mut result = code::DECLINED;
    if limits.has_queued_caps {
        result = apply_queued_caps(r, limits);
        if result != code::DECLINED {
            return result;
        }
    }
    if (!limits.rules.is_empty() || limits.domain.is_some()) && r.is_main() {
        let state = r.state();
        if !state.is_some_and(|state| state.is_done(rules)) {
            result = guarded(r, state.is_none(), |context| {
                context.apply_rules(rules, limits, state)
            });
        }
    }
    if result == code::DECLINED && !limits.buckets.is_empty() {
        let state = r.state();
        if !state.is_some_and(|state| state.is_done(limit_req)) {
            result = guarded(r, state.is_none(), |context| {
                context.limit_req(limit_req, limits)
            });
        }
    }
    result
}

#[cold]
#[inline(never)]
fn apply_queued_caps<'r>(r: Request<'r>, limits: &'r Limits) -> ngx_int_t {
    apply_caps(r, limits)
}

#[inline(always)]
fn apply_caps<'r>(r: Request<'r>, limits: &'r Limits) -> ngx_int_t {
    if limits.caps.is_empty() {
        return code::DECLINED;
    }
    let state = r.state();
    if state.is_some_and(|state| state.connection.get().is_some()) {
        return code::DECLINED;
    }
    guarded(r, state.is_none(), |context| {
        match context.limit_conn(limits) {
            Ok(None) => code::DECLINED,
            Ok(Some(answer)) => context.reject(&answer, context.loc.limit_conn.status()),
            Err(code) => code,
        }
    })
}

fn address(handler: &ngx_http_handler_pt) -> Option<usize> {
    handler.map(|handler| handler as usize)
}

/// Registers the phase handlers.
pub(super) fn install(cf: &mut Conf<'_>) -> Option<()> {
    let plan = cf.draft().plan.as_ref()?;
    let reserves = plan.catalog.reserves();
    let charges_late = reserves || plan.charges_status;
    if cf.draft().settings.serves_admin {
        cf.phase(PRECONTENT, &[super::admin::handler])?;
    }
    if charges_late {
        cf.phase(LOG, &[log_handler])?;
    }
    if reserves {
        cf.phase(PRECONTENT, &[content_marker])?;
    }
    if cf.draft().defers_limits {
        // Added last, so it runs before `try_files` and `mirror`.
        cf.phase(PRECONTENT, &[precontent_handler])?;
    }
    // The handler runs right after realip's and before `limit_req`, so that a dry run sees the
    // requests which that rejects. realip exports no symbol, but registers the same function in
    // the post-read phase. If it is loaded after this module, it runs first anyway.
    let post_read: Vec<_> = cf.phase(POST_READ, &[])?.iter().map(address).collect();
    let preaccess = cf.phase(PREACCESS, &[preaccess_handler])?;
    let realip = preaccess
        .iter()
        .position(|handler| post_read.contains(&address(handler)));
    if let Some(realip) = realip {
        preaccess[realip..].rotate_right(1);
    }
    if cf.draft().stock[Family::Conn as usize].is_mentioned() {
        // Last, like nginx's own, so that a request which `limit_req` delays holds no slot.
        cf.phase(PREACCESS, &[limit_conn_handler])?.rotate_right(1);
    }
    Some(())
}
