//! Recognises budgets that are checked before a request and charged after its response.
//!
//! A budget of tokens or bytes takes two calls. The first has 0 hits, and only asks whether
//! anything is left. The second states the real cost. Envoy ignores the verdict of the second call,
//! so its cost has to be recorded even when it crosses the limit. Otherwise a budget with 10 tokens
//! left would deny, and forget, every cost above 10, and never run out.
//!
//! Native rules opt in with `overdraft`. Rules from the files of envoyproxy/ratelimit have no such
//! setting, and the protocol does not mark the second call, so the pattern itself is recognised.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use gabion_pipeline::stats::Said;
use gabion_pipeline::{Check, Finding};
use gabion_rule::{Mode, Overdraft as Setting};
use gabion_support::throttle::Throttle;
use gabion_table::Overdraft;

use super::call::Call;
use crate::limiter::policy::Policy;

/// What calls have shown about one rule's use as a budget.
#[derive(Default)]
pub(in crate::limiter) struct BudgetUse {
    /// Whether a call has checked the rule with 0 hits. A caller that does so usually reports the
    /// cost in a later call.
    is_checked: AtomicBool,
    /// Throttles the warning that the rule needs `overdraft`.
    warning: Throttle,
}

/// Marks the charges of `call` that are recorded even if it is denied. That is so if the call
/// states a cost, or the rule has been checked with 0 hits. A rule that has had a refund also
/// records denied requests, since Envoy refunds those too.
// spec: rule-34
pub(super) fn assign_overdrafts(policy: &Policy, call: &Call<'_>, checks: &mut [Check]) {
    if !policy.infers_overdraft {
        return;
    }
    let rules = &policy.ruleset.rules;
    for check in checks.iter_mut().filter(|check| !check.refund) {
        let is_inferred = match rules.rule(check.rule) {
            Some(rule) => rule.overdraft == Setting::Reference,
            // Limit overrides follow the rules of envoyproxy/ratelimit, if there are any.
            None => true,
        };
        if is_inferred && (call.states_cost || is_used_as_budget(policy, check)) {
            check.overdraft = Some(Overdraft::PastLimit);
        }
    }
}

/// Whether the check's rule has been checked with 0 hits, or has had a refund.
fn is_used_as_budget(policy: &Policy, check: &Check) -> bool {
    let counters = policy.ruleset.counters.as_ref();
    policy.state(check.rule).budget.is_checked.load(Relaxed)
        || counters.is_some_and(|table| table.has_refunds(check.index))
}

/// Remembers a check with 0 hits, and warns when a checked rule without `overdraft` drops a cost.
#[inline]
pub(super) fn observe(policy: &Policy, finding: Finding<'_>) {
    let check = finding.check;
    // A check that holds a slot or a reservation belongs to another mechanism, and does not count.
    if check.hits == 0 && !check.refund && !check.holds() {
        policy
            .state(check.rule)
            .budget
            .is_checked
            .store(true, Relaxed);
    } else if finding.said() == Said::Denied
        && check.overdraft.is_none()
        && policy.state(check.rule).budget.is_checked.load(Relaxed)
    {
        warn(policy, check);
    }
}

/// Warns that an enforced rule looks like a budget, but lacks `overdraft`.
#[cold]
fn warn(policy: &Policy, check: &Check) {
    let rules = &policy.ruleset.rules;
    let Some(rule) = rules.rule(check.rule) else {
        return;
    };
    // A rule's price computes the cost from the request. That can come to 0 without the caller
    // having meant a check with 0 hits.
    if rule.mode != Mode::Enforce || rules.has_price(check.rule) {
        return;
    }
    let throttle = &policy.state(check.rule).budget.warning;
    if throttle.pass(gabion_driver::monotonic_now()) {
        tracing::warn!(
            event = "overdraft_needed",
            rule = rule.name,
            domain = rule.domain,
            hits = check.hits,
            "a rule that is checked with 0 hits denied a cost without recording it. If costs are \
             charged after the response, this budget never runs out; set overdraft: true"
        );
    }
}
