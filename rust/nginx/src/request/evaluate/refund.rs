//! Gives back the quota that a request has used, if a limiter then rejects the request.

use gabion_pipeline::{Batch, Check, Rules as _};
use gabion_rule::{Counted, Rule};

use super::{Evaluator, RequestContext};
use crate::config::stock::Family;

/// Whether a rule is a quota that only served requests may use.
pub(crate) fn is_quota(rule: &Rule) -> bool {
    rule.charges_only_served() && Family::of_domain(&rule.domain).is_none()
}

/// Whether a request has passed the access checks of its current location.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Access {
    #[default]
    Pending,
    /// The location is the error page of a limiter's rejection.
    PendingAfterRejection,
    Passed,
}

/// The charges of quotas in one evaluation of a request. It lives in the request's pool.
pub(crate) struct Refundable<'r> {
    pub(crate) checks: &'r [Check],
    pub(crate) previous: Option<&'r Refundable<'r>>,
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// The checks of an admitted batch that have charged a quota.
    pub(crate) fn quota_charges<'b>(
        &'b self,
        batch: &'b Batch,
    ) -> impl Iterator<Item = Check> + Clone + 'b {
        let charged = batch.checks.iter().copied();
        charged.filter(|check| {
            let is_charged = check.counted == Counted::Now && check.hits > 0;
            is_charged && self.table().rule(check.rule).is_some_and(is_quota)
        })
    }

    pub(crate) fn refund(&self, refundable: &Refundable<'_>, batch: &mut Batch) {
        batch.forget_life_cycle();
        batch.checks.clear();
        for charged in std::iter::successors(Some(refundable), |one| one.previous) {
            batch.checks.extend_from_slice(charged.checks);
        }
        for check in &mut batch.checks {
            check.refund = true;
        }
        self.charge(batch, self.now(batch));
    }
}
