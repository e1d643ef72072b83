//! Warns when a request's cost cannot be computed.
//!
//! A rule can compute a request's cost, its price, from numeric attributes, such as a count of
//! tokens in a header. If such an attribute is missing or is not a number, the request may pay too
//! little. The pipeline does no I/O, so its hosts call this module to log that.

use gabion_driver::monotonic_ns;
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
    if THROTTLE.pass(monotonic_ns()) {
        tracing::error!(
            event = "cost_invalid",
            "rule {}: {attribute} is missing or not a number, so a request paid the rest of its \
             price, and at least its estimate or 1; a cost from the response needs an estimate",
            rule.name
        );
    }
}
