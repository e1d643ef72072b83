//! Keeps a request that a limiter rejects from using any quota.
//!
//! A *limiter* is `limit_req` or `limit_conn`, with or without the prefix. Rules run first, and a
//! redirect can lead to a further limiter, so the rejection is known only after the charge. The
//! quotas are then refunded, and the rules that charge after the response charge nothing.
//!
//! A request that an upstream or an access check has answered keeps its charges. Otherwise a client
//! that floods an error page could guess passwords for free.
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
use crate::request::evaluate::{Refundable, RequestContext as _, is_quota};

/// nginx's `NGX_HTTP_LIMIT_REQ_REJECTED`, and its `LIMIT_CONN_REJECTED` in `http` and `stream`.
pub(super) const LIMIT_REQ_REJECTED: u32 = 3;
pub(super) const LIMIT_CONN_REJECTED: u32 = 2;

/// Whether a configuration has both a limiter, and a rule that its rejections must not charge.
pub(super) fn are_possible(draft: &Draft, catalog: &Catalog) -> bool {
    let has_zone = draft.stock.iter().any(|zones| zones.is_mentioned());
    let mut rules = catalog.table.rules().iter();
    (has_zone || draft.neighbours.has_any_limiter)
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

/// Undoes the charges of a request that a limiter has rejected. It may be called repeatedly.
pub(super) fn settle<'r, R: Subject<'r>>(r: R) {
    let Some(state) = r.pool().state() else {
        return;
    };
    // A limiter can also reject a subrequest, while the client's request is served.
    if !r.has_error_status() || !(r.is_rejected_by_nginx() || state.is_rejected_by_zone()) {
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

/// Runs in each location before its limiters.
pub(super) extern "C" fn preaccess_handler(r: Request<'_>) -> ngx_int_t {
    // Only a redirect brings a request here with an error page or an upstream.
    if r.is_main()
        && (r.get().error_page() != 0 || r.get().err_status != 0 || r.has_upstream())
        && let Some(state) = r.state()
        && !r.is_rejected_by_nginx()
        && !state.is_rejected_by_zone()
    {
        state.refundable.set(None);
        state.was_answered.set(true);
    }
    code::DECLINED
}
