//! Keeps a request that a limiter rejects from using any quota.
//!
//! A *limiter* is `limit_req` or `limit_conn`, with or without the prefix. Rules run first, and a
//! redirect can lead to a further limiter, so the rejection is known only after the charge. The
//! quotas are then refunded, and the rules that charge after the response charge nothing. The same
//! holds if a rule that runs after the access checks denies the request.
//!
//! A request that an upstream has answered or an access check has refused keeps its charges.
//! Otherwise a client could guess passwords for free, by flooding the error page of a wrong
//! password, or through the `auth_basic` that the error page of a rejection inherits.
// defines: que-20

use gabion_pipeline::Batch;
use ngx::ffi::ngx_int_t;

use super::code;
use super::conf::Draft;
use super::context::Context;
use super::phase::guarded;
use super::request::Request;
use super::subject::Subject;
use crate::config::catalog::Catalog;
use crate::request::evaluate::{Access, Refundable, RequestContext as _, State, is_quota};

/// Whether a configuration has both a limiter, and a rule that its rejections must not charge.
pub(super) fn are_possible(draft: &Draft, catalog: &Catalog) -> bool {
    let has_zone = draft.stock.iter().any(|zones| zones.is_mentioned());
    let mut rules = catalog.table.rules().iter();
    (has_zone || draft.neighbours.has_any_limiter || draft.defers_limits)
        && rules.any(|rule| is_quota(rule) || rule.charge.is_some() || rule.reserve)
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// Remembers the quotas that an admitted batch has charged.
    #[cold]
    pub(super) fn keep_refundable(&self, batch: &Batch) {
        let (Some(evaluator), Some(state)) = (self.evaluator(), self.r.pool().state()) else {
            return;
        };
        let Some(checks) = self.r.pool().collect(evaluator.quota_charges(batch)) else {
            return self.report_internal_error();
        };
        if !checks.is_empty() {
            let previous = state.refundable.get();
            let kept = self.r.pool().store(Refundable { checks, previous });
            state.refundable.set(kept.map(|kept| &*kept).or(previous));
        }
    }
}

fn is_rejected<'r>(r: impl Subject<'r>, state: &State<'_>) -> bool {
    state.is_rejected_after_rules() || r.is_rejected_by_nginx()
}

/// Undoes the charges of a request that a limiter has rejected. It may be called repeatedly.
pub(super) fn settle<'r, R: Subject<'r>>(r: R) {
    // A limiter can also reject a subrequest, while the client's request is served.
    if !r.has_error_status() {
        return;
    }
    let Some(state) = r.pool().state() else {
        return;
    };
    if state.access.get() == Access::PendingAfterRejection || !is_rejected(r, state) {
        return;
    }
    guarded(r, false, |context| {
        if let (Some(refundable), Some(evaluator)) = (state.refundable.take(), context.evaluator())
        {
            evaluator.refund(refundable, &mut context.ready.scratch.borrow_mut().batch);
        }
        if !state.was_answered.get() {
            for flight in r.pool().flights() {
                flight.step(|life| life.abandon(context.slots()));
            }
        }
        code::OK
    });
}

/// Runs in each location before its limiters. A request has a state here only after a redirect.
pub(super) extern "C" fn preaccess_handler(r: Request<'_>) -> ngx_int_t {
    if !r.is_main() {
        return code::DECLINED;
    }
    let Some(state) = r.state() else {
        return code::DECLINED;
    };
    let is_rejected = is_rejected(r, state);
    let was_answered = match state.access.get() {
        Access::Passed => !is_rejected && (r.get().err_status != 0 || r.has_upstream()),
        // Only a limiter, a rule or an access check can have ended the previous location so early.
        Access::Pending => !is_rejected,
        Access::PendingAfterRejection => true,
    };
    if was_answered {
        state.refundable.set(None);
        state.was_answered.set(true);
    }
    state.access.set(if is_rejected {
        Access::PendingAfterRejection
    } else {
        Access::Pending
    });
    code::DECLINED
}

/// Runs in each location after its access checks and all its limits, and before `try_files`.
pub(super) extern "C" fn precontent_handler(r: Request<'_>) -> ngx_int_t {
    if r.is_main()
        && let Some(state) = r.state()
    {
        state.access.set(Access::Passed);
    }
    code::DECLINED
}
