//! Per-value metrics, for rules with `metric_values`.
//!
//! Series with equal labels are merged. There are at most `observe.value_series` of them, plus one
//! per rule for its remaining values.

use std::collections::BTreeMap;
use std::fmt;

use gabion::metrics::{label, values_label, Page, OTHERS, RULE_COUNTERS};

use crate::member::Member;
use crate::policy::Policy;
use crate::tally::RuleCounts;

/// Domain, rule and values.
type Labels = (String, String, String);

fn gather(policy: &Policy, series_max: usize) -> BTreeMap<Labels, RuleCounts> {
    let mut all = BTreeMap::<Labels, RuleCounts>::new();
    for (index, counted) in policy.counts_by_value() {
        let rule = policy.rules().rules().get(index);
        let rule = rule.filter(|_| index < series_max);
        let others = || OTHERS.to_owned();
        let (domain, name) = rule.map_or_else(
            || (others(), others()),
            |rule| (label(&rule.domain), label(&rule.name)),
        );
        let values = counted.values.filter(|_| rule.is_some());
        let values = values.map_or_else(others, |(text, hash)| values_label(&text, hash));
        all.entry((domain, name, values))
            .or_default()
            .add(counted.counts);
    }
    all
}

pub(super) fn write(member: &Member, page: &mut Page<'_, '_>) -> fmt::Result {
    let policy = member.engine().policy();
    let all = gather(&policy, member.observe().rule_series);
    RULE_COUNTERS.into_iter().try_for_each(|(name, help, of)| {
        let series = all.iter().map(|((domain, rule, values), counts)| {
            let labels = [("domain", &**domain), ("rule", rule), ("values", values)];
            (labels, of(counts))
        });
        page.counters(&format!("gabion_rule_value_{name}"), help, series)
    })
}
