//! The handlers of a request: before and after access checks, and when its response is known.
//!
//! Each location that a request is redirected to evaluates the rules that it has not met yet. As
//! with `limit_req`, `gabion_limit_req` and `gabion_limit_conn` count a request only once. A panic
//! admits the request. Only a failure of nginx itself, to allocate a cap's state or to suspend a
//! request, ends it with 500.
//!
//! The preaccess phase has two handlers, and [`order`] explains why. The same pair runs in the
//! precontent phase for the limits that `gabion_after_access` defers. A handler returns
//! `NGX_DECLINED` to let the request go on, `NGX_AGAIN` while it waits, or a status to reject it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use ngx::ffi::{
    ngx_http_handler_pt, ngx_http_phases_NGX_HTTP_LOG_PHASE as LOG,
    ngx_http_phases_NGX_HTTP_POST_READ_PHASE as POST_READ,
    ngx_http_phases_NGX_HTTP_PREACCESS_PHASE as PREACCESS,
    ngx_http_phases_NGX_HTTP_PRECONTENT_PHASE as PRECONTENT, ngx_int_t,
};

use super::conf::{Limits, LocConf};
use super::context::Context;
use super::parser::Conf;
use super::request::Request;
use super::subject::Subject;
use super::{code, order, outcome, rejections};
use crate::leader::gossip;
use crate::request::evaluate::{Pass, Stage};

/// Runs `body` with the request's context. A panic is reported, and the request goes on. `is_first`
/// is set if the module has not seen the request before.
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
    // The body may have changed a counter, so a sleeping gossip thread must wake.
    gossip::note_request();
    result.unwrap_or_else(|_| {
        context.report_internal_error();
        code::DECLINED
    })
}

/// Settles what a client's request still owes. Subrequests share its pool, and must not settle it
/// early.
extern "C" fn log_handler(r: Request<'_>) -> ngx_int_t {
    if r.is_main() {
        rejections::settle(r);
        outcome::on_end(r)
    } else {
        code::OK
    }
}

/// Runs just before the content. It notes that nothing has refused the request, or else whether any
/// upstream received the request before its error page. That decides whether its reservations are
/// charged. It also saves the inputs of costs that a redirect would lose.
extern "C" fn content_marker(r: Request<'_>) -> ngx_int_t {
    if !r.is_main() {
        return code::DECLINED;
    }
    // Without a state, no limit has seen the request, so it owes nothing.
    let Some(state) = r.state() else {
        return code::DECLINED;
    };
    if r.is_error_page() {
        outcome::on_error_page(r, state);
    } else {
        // Real content follows, so an earlier visit to an error page no longer marks it unserved.
        state.has_failed_unserved.set(false);
        state.has_reached_content.set(true);
    }
    // An upstream before the content means that a redirect has led here from another location.
    // nginx forgets the costs in that upstream's headers when it contacts the next one.
    if r.has_upstream() {
        outcome::on_leaving_upstream(r);
    }
    outcome::on_content(r);
    code::DECLINED
}

extern "C" fn preaccess_handler(r: Request<'_>) -> ngx_int_t {
    match r.loc() {
        Some(loc) => apply(r, &loc.early, Stage::Rules, Stage::LimitReq),
        None => code::DECLINED,
    }
}

extern "C" fn second_preaccess_handler(r: Request<'_>) -> ngx_int_t {
    match r.loc() {
        Some(loc) => apply_second(r, &loc.early, Stage::Rules),
        None => code::DECLINED,
    }
}

/// Whether the request may not have passed its access checks, although it is past that phase.
/// Subrequests skip the phase. An error page has passed only its own location's checks, so it
/// applies deferred limits only if that location names them. Otherwise a failed login could use up
/// the quota of the user whom it names.
fn may_be_refused(r: Request<'_>, loc: &LocConf) -> bool {
    // After `error_page 401 =200`, only the challenge shows that the login failed.
    let is_challenged = r.get().err_status != 0 && !r.get().headers_out.www_authenticate.is_null();
    !r.is_main() || ((r.is_error_page() || is_challenged) && !loc.names_limits)
}

extern "C" fn precontent_handler(r: Request<'_>) -> ngx_int_t {
    match r.loc() {
        Some(loc) if !may_be_refused(r, loc) => apply(
            r,
            &loc.deferred,
            Stage::RulesAfterAccess,
            Stage::LimitReqAfterAccess,
        ),
        _ => code::DECLINED,
    }
}

extern "C" fn second_precontent_handler(r: Request<'_>) -> ngx_int_t {
    match r.loc() {
        Some(loc) if !may_be_refused(r, loc) => {
            apply_second(r, &loc.deferred, Stage::RulesAfterAccess)
        }
        _ => code::DECLINED,
    }
}

/// Runs the stages that are not done. nginx calls the handler again after a delay.
///
/// A `Pass` says which rules are decided. `Pass::Whole` is all that have not decided the request
/// yet.
#[inline(always)]
fn apply<'r>(r: Request<'r>, limits: &'r Limits, rules: Stage, limit_req: Stage) -> ngx_int_t {
    let mut result = if limits.postpones_rules {
        preview_rules(r, limits, rules)
    } else if limits.rules.is_empty() && limits.domain.is_none() {
        code::DECLINED
    } else {
        apply_rules(r, limits, rules, Pass::Whole)
    };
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

/// The second handler's work, which follows all delays.
#[inline(always)]
fn apply_second<'r>(r: Request<'r>, limits: &'r Limits, rules: Stage) -> ngx_int_t {
    if limits.postpones_rules {
        apply_postponed(r, limits, rules)
    } else {
        apply_caps(r, limits)
    }
}

/// Applies the rules to a client's request, unless the stage is done. Subrequests are not counted.
#[inline(always)]
fn apply_rules<'r>(r: Request<'r>, limits: &'r Limits, stage: Stage, pass: Pass) -> ngx_int_t {
    let state = r.state();
    if !r.is_main() || state.is_some_and(|state| state.is_done(stage)) {
        return code::DECLINED;
    }
    guarded(r, state.is_none(), |context| {
        context.apply_rules(stage, pass, limits, state)
    })
}

/// The first handler's part of postponed rules: it rejects or delays, and leaves the rest.
///
/// If `gabion_limit_req` is about to reject the request, no rule may delay it first. Only the rules
/// with `overdraft` then run, because they count denied requests too.
#[cold]
#[inline(never)]
fn preview_rules<'r>(r: Request<'r>, limits: &'r Limits, stage: Stage) -> ngx_int_t {
    if order::buckets_refuse(r, limits) {
        return apply_rules(r, limits, stage, Pass::Overdrafts);
    }
    let pass = Pass::BeforeDelays {
        has_queued_caps: limits.has_queued_caps,
    };
    apply_rules(r, limits, stage, pass)
}

/// The second handler's part of postponed rules: it queues the request, and decides the remaining
/// rules and the caps.
#[cold]
#[inline(never)]
fn apply_postponed<'r>(r: Request<'r>, limits: &'r Limits, stage: Stage) -> ngx_int_t {
    let apply = |pass| apply_rules(r, limits, stage, pass);
    order::queue_and_take(r, limits, apply, || apply_caps(r, limits))
}

/// Applies `gabion_limit_conn`, once for each request.
#[inline(always)]
fn apply_caps<'r>(r: Request<'r>, limits: &'r Limits) -> ngx_int_t {
    if limits.caps.is_empty() {
        return code::DECLINED;
    }
    let state = r.state();
    // `connection` is the result of the caps, which an earlier location has decided if it is set.
    if state.is_some_and(|state| state.connection.get().is_some()) {
        return code::DECLINED;
    }
    guarded(r, state.is_none(), |context| {
        match context.limit_conn(limits) {
            // `None` admits, and `Some` is a rejection. `Err` is the handler's result as it stands,
            // usually `NGX_AGAIN` for a request that waits.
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
    let draft = &*cf.draft();
    let plan = draft.plan.as_ref()?;
    let has_second = order::needs_second_handler(draft, &plan.catalog.table);
    let waits_before_limit_conn =
        draft.neighbours.has_limit_conn && plan.catalog.table.any_queues();
    let charges_late = plan.catalog.reserves() || plan.charges_status;
    let undoes_rejections = rejections::are_possible(draft, &plan.catalog);
    if cf.draft().settings.serves_admin {
        cf.phase(PRECONTENT, &[super::admin::handler])?;
    }
    if charges_late || undoes_rejections {
        cf.phase(LOG, &[log_handler])?;
    }
    if charges_late {
        cf.phase(PRECONTENT, &[content_marker])?;
    }
    if undoes_rejections {
        cf.phase(PRECONTENT, &[rejections::precontent_handler])?;
    }
    if cf.draft().defers_limits {
        // Added last, so they run before `try_files` and `mirror`.
        if has_second {
            cf.phase(PRECONTENT, &[second_precontent_handler])?;
        }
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
        // Handlers run from last to first, so this moves the new, last one to just below realip's.
        preaccess[realip..].rotate_right(1);
    }
    if has_second {
        // This handler must follow `limit_req`, so that a delayed request holds no slot. Handlers
        // run from last to first, so it moves to index 0. But if nginx's `limit_conn` is in use and
        // there are queues, `limit_conn` keeps index 0 and this handler moves to index 1, so that a
        // queued request does not occupy a connection of `limit_conn` while it waits.
        let handlers = cf.phase(PREACCESS, &[second_preaccess_handler])?;
        handlers[usize::from(waits_before_limit_conn)..].rotate_right(1);
    }
    if undoes_rejections {
        // Added last, so it runs before every limiter.
        cf.phase(PREACCESS, &[rejections::preaccess_handler])?;
    }
    Some(())
}
