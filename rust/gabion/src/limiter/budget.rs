//! Recognises budgets that are checked before a request and charged after its response.
//!
//! A budget of tokens or bytes takes two calls. The first has 0 hits, and only asks whether
//! anything is left. The second states the real cost. Its verdict comes too late to matter, so its
//! cost has to be recorded even when it crosses the limit. Otherwise a budget with 10 tokens left
//! would deny, and forget, every cost above 10, and never run out. Nothing marks the second call,
//! so the pattern itself is recognised. spec: rule-34

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use gabion_pipeline::Check;
use gabion_table::Overdraft;

use super::policy::Policy;

/// Whether a rule, or any rule of a limiter, has been checked with 0 hits.
#[derive(Default)]
pub(super) struct Checked(AtomicBool);

impl Checked {
    #[inline]
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }

    /// It reads first, so that threads do not contend for the flag's cache line.
    #[inline]
    pub(super) fn set(&self) {
        if !self.is_set() {
            self.0.store(true, Relaxed);
        }
    }

    /// Whether a call of this many hits may be one of the two calls of a budget.
    #[inline(always)]
    pub(super) fn concern(&self, hits: u64) -> bool {
        hits != 1 && (hits == 0 || self.is_set())
    }
}

/// Applies [`gabion_rule::Overdraft::Auto`] to the checks of one call.
#[inline]
pub(super) fn infer_overdrafts(policy: &Policy, checks: &mut [Check], precedes_work: bool) {
    for check in checks {
        if check.hits == 1 || check.refund {
            continue;
        }
        let rule = policy.ruleset.rules.rule(check.rule);
        if !rule.is_some_and(|rule| rule.may_become_budget()) {
            continue;
        }
        let checked = &policy.state(check.rule).checked;
        if check.hits == 0 {
            check.only_reads = true;
            checked.set();
            policy.budgets.set();
        }
        // A denied call may be a request that was never served, which must not reach an invoice.
        let is_billed = policy.plans[usize::from(check.rule)].is_billed();
        if check.hits == 0 || (checked.is_set() && !is_billed && !precedes_work) {
            check.overdraft = Some(Overdraft::AtLimit);
        }
    }
}
