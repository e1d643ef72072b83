//! The metrics of an nginx instance: those that all adapters share, the counts of delayed requests,
//! and `gabion_rule_requests`.

use std::cmp::Ordering;

use gabion_admin::metrics::{OTHERS, Scrape, label};

use crate::admin::report::{Member, View};
use crate::limits::{PEER_SERIES_MAX, RULE_SERIES_MAX};
use crate::memory::zone::STATS;

const DELAYS: [(&str, &str); 2] = [
    (
        "gabion_rule_delayed",
        "Admitted requests that the rule delayed",
    ),
    (
        "gabion_rule_dry_run_delayed",
        "Requests that the rule would have delayed if enforced",
    ),
];

/// The counts of one rule, or of all those beyond [`RULE_SERIES_MAX`], which have empty names.
#[derive(Default)]
struct Row {
    domain: String,
    rule: String,
    /// In the order of [`STATS`].
    results: [u64; STATS.len()],
    /// In the order of [`DELAYS`].
    delays: [u64; DELAYS.len()],
}

/// One row for each of the first `RULE_SERIES_MAX` rules, and one for the sum of all others, so
/// that a large policy cannot create an unbounded number of series.
fn rows(view: &View<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (at, bound) in view.catalog.rules.iter().enumerate() {
        // The first rule beyond the cap starts the shared row, and later rules add to it.
        match at.cmp(&RULE_SERIES_MAX) {
            Ordering::Less => rows.push(Row {
                domain: bound.rule.domain.clone(),
                rule: bound.rule.name.clone(),
                ..Row::default()
            }),
            Ordering::Equal => rows.push(Row::default()),
            Ordering::Greater => {}
        }
        let row = &mut rows[at.min(RULE_SERIES_MAX)];
        for (sum, (_, count)) in row.results.iter_mut().zip(view.results(bound)) {
            *sum += count;
        }
        for (sum, count) in row.delays.iter_mut().zip(view.delays(bound)) {
            *sum += count;
        }
    }
    rows
}

/// The label of a row in the metrics of delays. The row of all other rules has an empty name.
fn label_or_others(name: &str) -> String {
    if name.is_empty() {
        OTHERS.to_owned()
    } else {
        label(name)
    }
}

pub(crate) fn scrape(member: &Member<'_>) -> Scrape {
    let rows = rows(member.view);
    Scrape::of(member, RULE_SERIES_MAX, PEER_SERIES_MAX).with(move |page| {
        for (at, (name, help)) in DELAYS.into_iter().enumerate() {
            let series = rows.iter().map(|row| {
                let labels = [
                    ("domain", label_or_others(&row.domain)),
                    ("rule", label_or_others(&row.rule)),
                ];
                (labels, row.delays[at])
            });
            page.counters(name, help, series)?;
        }
        // Unlike the delays, this family labels the shared row with its empty names.
        let series = rows.iter().flat_map(|row| {
            let labels = STATS.map(|(_, result)| {
                [
                    ("domain", &*row.domain),
                    ("rule", &*row.rule),
                    ("result", result),
                ]
            });
            labels.into_iter().zip(row.results)
        });
        page.counters(
            "gabion_rule_requests",
            "Requests by what the rule did with them",
            series,
        )
    })
}
