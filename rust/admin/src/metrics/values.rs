//! The metrics of rules with `metric_values`, which have a series for each value of an attribute.

use std::collections::BTreeMap;
use std::fmt;

use gabion_pipeline::stats::RuleCounts;

use super::label::values_label;
use super::rules::RULE_COUNTERS;
use super::{OTHERS, Page, label};
use crate::instance::Instance;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Labels {
    domain: String,
    rule: String,
    values: String,
}

/// The counts of each series. Rules beyond the first `rules_max` share a single series.
pub(super) fn gather(instance: &dyn Instance, rules_max: usize) -> BTreeMap<Labels, RuleCounts> {
    let mut all = BTreeMap::<Labels, RuleCounts>::new();
    let Some(counts) = instance.value_counts() else {
        return all;
    };
    let rules = instance.rules().rules();
    for series in counts.series(rules) {
        let labels = match series.rule {
            Some(index) if index < rules_max => Labels {
                domain: label(&rules[index].domain),
                rule: label(&rules[index].name),
                values: match series.label {
                    Some(values) => values_label(&values.text, values.hash),
                    None => OTHERS.to_owned(),
                },
            },
            _ => Labels {
                domain: OTHERS.to_owned(),
                rule: OTHERS.to_owned(),
                values: OTHERS.to_owned(),
            },
        };
        all.entry(labels).or_default().add(series.counts);
    }
    all
}

pub(super) fn write(all: &BTreeMap<Labels, RuleCounts>, page: &mut Page<'_, '_>) -> fmt::Result {
    for (name, help, read) in RULE_COUNTERS {
        let series = all.iter().map(|(labels, counts)| {
            let labels = [
                ("domain", &*labels.domain),
                ("rule", &labels.rule),
                ("values", &labels.values),
            ];
            (labels, read(counts))
        });
        page.counters(&format!("gabion_rule_value_{name}"), help, series)?;
    }
    Ok(())
}
