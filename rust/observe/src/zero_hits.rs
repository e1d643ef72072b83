//! Warns about requests that escape a `concurrency` rule because they have 0 hits, which is
//! intended only if the whole call only reads. spec: slt-13

use gabion_driver::monotonic_now;
use gabion_pipeline::{Batch, Check};
use gabion_rule::RuleTable;
use gabion_support::throttle::Throttle;

/// Warns if a request takes no slot, though another rule reserves for it or charges it.
/// A call that only reads is not reported.
pub fn warn_if_slot_is_skipped(batch: &Batch, rules: &RuleTable) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(skipped) = batch.checks.iter().find(|check| skips_slot(check)) else {
        return;
    };
    if !batch.checks.iter().any(is_more_than_a_read) || !THROTTLE.pass(monotonic_now()) {
        return;
    }
    if let Some(rule) = rules.rule(skipped.rule) {
        tracing::warn!(
            event = "slot_not_taken",
            rule = rule.name,
            "a request with 0 hits takes no slot, so this concurrency rule does not limit it; \
             give its route hits or an estimate of at least 1"
        );
    }
}

fn skips_slot(check: &Check) -> bool {
    check.hits == 0 && check.holds() && !check.reserves()
}

fn is_more_than_a_read(check: &Check) -> bool {
    check.reserves() || check.hits > 0 && !check.refund
}
