//! What a rule wants the log to show of a request.

use gabion::pipeline::Descriptor;
use gabion::rule::{LogValues, Matching, RuleIdx};

use super::gather::keys_and_values;
use crate::observe::Take;
use crate::policy::Policy;
use crate::protocol::RateLimitDescriptor;

/// Hands over the fields of a rule's log line that are there.
// spec: pol-21
pub(super) fn log_values(
    policy: &Policy,
    rule: RuleIdx,
    descriptor: &RateLimitDescriptor,
    take: &mut Take<'_>,
) {
    let rules = &policy.rules;
    let picks = |rule: &gabion::rule::Rule| rule.matching == Matching::Request;
    let entries = keys_and_values(descriptor);
    let mut show = |shown: LogValues<'_>| shown.iter().for_each(|(name, value)| take(name, value));
    if rules.rule(rule).is_some_and(picks) {
        Descriptor(&entries).with_attributes(rules, |values| show(rules.log_values(rule, values)));
    } else {
        show(rules.log_values(rule, &Descriptor(&entries).entries()));
    }
}
