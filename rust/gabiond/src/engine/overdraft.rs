//! Budgets that are checked before a request and charged after its response.
//!
//! A budget of tokens or bytes takes two calls. The first has 0 hits, and only asks whether
//! anything is left. The second states the real cost. Envoy ignores the verdict of the second call,
//! so its cost has to be recorded even when it crosses the limit, which is called an *overdraft*.
//! Otherwise a budget with 10 tokens left would deny, and forget, every cost above 10, and never
//! run out.
//!
//! Native rules opt in with `overdraft`. Rules from the files of envoyproxy/ratelimit
//! (`Setting::Reference`) have no such setting, and the protocol does not mark the second call.
//! `assign` therefore recognises the pattern before a decision: the call states a cost, or the rule
//! has been checked with 0 hits. A rule that has had a refund also records denied requests, since
//! Envoy refunds those too.
//!
//! The engine calls `observe` after a decision, for each *check* of one counter.

use std::sync::atomic::Ordering::Relaxed;

use gabion_pipeline::Check;
use gabion_rule::{Mode, Overdraft as Setting};
use gabion_table::Overdraft;

use crate::policy::Policy;
use crate::protocol::RateLimitRequest;
use crate::tally::RuleTally;
use gabion_pipeline::stats::Said;

/// Marks the charges of `request` that are recorded even if it is denied.
// spec: rule-34
pub(super) fn assign(policy: &Policy, request: &RateLimitRequest, checks: &mut [Check]) {
    if !policy.any_overdraft {
        return;
    }
    let mut descriptors = request.descriptors.iter();
    // Envoy's calls have a `hits_addend` of 1 by default, so only more than that states a cost.
    let has_cost = request.hits_addend > 1 || descriptors.any(|d| d.hits_addend.is_some());
    for check in checks.iter_mut().filter(|check| !check.refund) {
        // An index beyond the rules belongs to a limit that the request stated for itself.
        let setting = match policy.rules().rule(check.rule) {
            Some(_) => policy.rules().overdraft(check.rule),
            None => policy.override_overdraft,
        };
        if matches!(setting, Setting::Reference) && (has_cost || is_used_as_budget(policy, check)) {
            // The cost is recorded even where it takes the counter beyond the limit.
            check.overdraft = Some(Overdraft::PastLimit);
        }
    }
}

/// Whether the check's rule has been checked with 0 hits, or has had a refund.
fn is_used_as_budget(policy: &Policy, check: &Check) -> bool {
    let tally = policy.tallies.get(usize::from(check.rule));
    tally.is_some_and(|tally| tally.checked.load(Relaxed))
        || policy
            .counters()
            .is_some_and(|table| table.has_refunds(check.index))
}

/// Remembers a 0-hit check, and warns when a checked rule without `overdraft` drops a cost.
#[inline]
pub(super) fn observe(policy: &Policy, tally: &RuleTally, check: &Check, said: Said) {
    // `checked` marks the rule as a budget. A check that holds a slot or a reservation belongs to
    // another mechanism, and does not count.
    if check.hits == 0 && !check.refund && !check.holds() {
        tally.checked.store(true, Relaxed);
    } else if said == Said::Denied && check.overdraft.is_none() && tally.checked.load(Relaxed) {
        warn(policy, tally, check);
    }
}

/// Warns that an enforced rule looks like a budget, but lacks `overdraft`.
#[cold]
fn warn(policy: &Policy, tally: &RuleTally, check: &Check) {
    let rule = policy.rules().rule(check.rule);
    let Some(rule) = rule.filter(|rule| rule.mode == Mode::Enforce) else {
        return;
    };
    // A rule's price computes the cost from the request. That can come to 0 without the caller
    // having meant a 0-hit check.
    if policy.rules().has_price(check.rule) {
        return;
    }
    if tally.overdraft_warning.pass(gabion_driver::monotonic_ns()) {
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
