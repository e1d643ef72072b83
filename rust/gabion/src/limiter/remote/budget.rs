//! Recognises [budgets](crate::limiter::budget) under the rules of envoyproxy/ratelimit, whose
//! files cannot state `overdraft`, and warns about a budget whose costs cannot be recorded.

use gabion_pipeline::stats::Said;
use gabion_pipeline::{Check, Finding};
use gabion_rule::{Mode, Overdraft as Setting};
use gabion_table::Overdraft;

use super::call::Call;
use crate::limiter::policy::Policy;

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
    policy.state(check.rule).checked.is_set()
        || counters.is_some_and(|table| table.has_refunds(check.index))
}

/// Remembers a check with 0 hits, and warns when a checked rule without `overdraft` drops a cost.
#[inline]
pub(super) fn observe(policy: &Policy, call: &Call<'_>, finding: Finding<'_>) {
    let check = finding.check;
    // A check that holds a slot or a reservation belongs to another mechanism, and does not count.
    if check.hits == 0 && !check.refund && !check.holds() {
        policy.state(check.rule).checked.set();
    } else if finding.said() == Said::Denied
        && check.hits > 1
        && check.overdraft.is_none()
        && !call.precedes_work()
        && policy.state(check.rule).checked.is_set()
    {
        warn(policy, check);
    }
}

/// Warns that an enforced rule looks like a budget, but cannot become one by default.
#[cold]
fn warn(policy: &Policy, check: &Check) {
    let rules = &policy.ruleset.rules;
    let Some(rule) = rules.rule(check.rule) else {
        return;
    };
    // A rule's price computes the cost from the request. That can come to 0 without the caller
    // having meant a check with 0 hits.
    if rule.mode != Mode::Enforce || rule.overdraft != Setting::Auto || rules.has_price(check.rule)
    {
        return;
    }
    let throttle = &policy.state(check.rule).overdraft_warning;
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
