//! Warns when a request's cost cannot be computed, on behalf of the pipeline, which does no I/O.

use gabion_driver::monotonic_now;
use gabion_rule::{RuleIdx, RuleTable};
use gabion_support::throttle::Throttle;

/// Logs, throttled, that a request had no number for an attribute in a rule's price. Implements
/// [`gabion_pipeline::Rules::report_invalid_price`].
#[cold]
pub fn report_invalid_price(rules: &RuleTable, rule: RuleIdx, attribute: &str) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(rule) = rules.rule(rule) else {
        return;
    };
    if THROTTLE.pass(monotonic_now()) {
        tracing::error!(
            event = "cost_invalid",
            "rule {}: {attribute} is missing or not a number, so a request paid the rest of its \
             price, and at least its estimate or 1; a cost from the response needs an estimate",
            rule.name
        );
    }
}
