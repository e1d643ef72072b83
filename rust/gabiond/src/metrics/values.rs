//! Per-value metrics, for rules with `metric_values`.
//!
//! That option names keys of a rule, such as `plan`, whose values each get their own series of
//! verdict counts. Decisions count them in `observe::values`, and this module writes them to
//! `/metrics` at each scrape.
//!
//! Clients can choose values, so the number of series is bounded. There are at most
//! `observe.value_series`, plus one per rule, labelled `OTHERS`, for its remaining values. Series
//! with equal labels are merged.

use std::collections::BTreeMap;
use std::fmt;

use gabion_admin::metrics::{OTHERS, Page, RULE_COUNTERS, label, values_label};

use crate::member::Member;
use crate::policy::Policy;
use gabion_pipeline::stats::RuleCounts;

/// Domain, rule and values.
type Labels = (String, String, String);

/// The counts of each series. Rules beyond the first `series_max` share a single series.
fn gather(policy: &Policy, series_max: usize) -> BTreeMap<Labels, RuleCounts> {
    let mut all = BTreeMap::<Labels, RuleCounts>::new();
    for (index, counted) in policy.counts_by_value() {
        let labels = match policy.rules().rules().get(index) {
            Some(rule) if index < series_max => {
                let values = match counted.values {
                    Some((text, hash)) => values_label(&text, hash),
                    None => OTHERS.to_owned(),
                };
                (label(&rule.domain), label(&rule.name), values)
            }
            _ => (OTHERS.to_owned(), OTHERS.to_owned(), OTHERS.to_owned()),
        };
        all.entry(labels).or_default().add(counted.counts);
    }
    all
}

pub(super) fn write(member: &Member, page: &mut Page<'_, '_>) -> fmt::Result {
    let policy = member.engine().policy();
    let all = gather(&policy, member.observe().rule_series);
    for (name, help, of) in RULE_COUNTERS {
        let series = all.iter().map(|((domain, rule, values), counts)| {
            let labels = [("domain", &**domain), ("rule", rule), ("values", values)];
            (labels, of(counts))
        });
        page.counters(&format!("gabion_rule_value_{name}"), help, series)?;
    }
    Ok(())
}
