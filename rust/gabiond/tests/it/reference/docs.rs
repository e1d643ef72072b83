//! Checks that the manual documents every status field.

use crate::common::*;

const RULES: &str = "flags: {on: }\nlimits:\n- {name: ip, domain: edge, rate: 3r/h, \
                     burst: 3, pace: exact, if_flag: on, \
    descriptors: [{key: ip}], \
                     metric_values: [ip]}\n\
    - {name: open, domain: edge, concurrency: 1, queue: 1, ban: 1m, \
    descriptors: [{key: open}]}\n\
    - {name: tokens, domain: edge, rate: 9r/h, estimate: 1, descriptors: [{key: t}]}\n\
    - {name: plans, domain: edge, rate: 1r/h, tiers: {by: plan, rates: {pro: 2r/h}}, \
    match: request, descriptors: [{key: user}]}\n";

/// The fields that the status page must describe, besides the counts of decisions and causes.
const FOR_OPERATORS: [&str; 16] = [
    "state",
    "config.reloads.last_refusal",
    "fail_open",
    "rules[].counts",
    "rules[].last_match_unix_s",
    "rules[].exact.reason",
    "lookups[].error",
    "memory.total_bytes",
    "table.rows",
    "table.live",
    "gossip.problem",
    "gossip.members",
    "gossip.unreachable_peers",
    "gossip.differences",
    "gossip.peers[].up",
    "gossip.peers[].hears_us",
];

/// The code spans in the first column of each table whose first heading is `heading`.
fn first_column<'p>(page: &'p str, heading: &str) -> Vec<&'p str> {
    let start = format!("| {heading} |");
    let tables = page.split("\n\n").filter(|text| text.starts_with(&start));
    let cells = tables.flat_map(|table| table.lines().filter_map(|row| row.split('|').nth(1)));
    let spans = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    spans.collect()
}

#[test]
fn the_status_page_has_real_fields_and_all_that_operators_need() {
    let files = directory(&[("list", "ann pro\n")]);
    let lookup = format!(
        "attributes: {{a: {{lookup: {{from: b, file: '{0}/list', copy_dir: '{0}'}}}}}}\n",
        files.0.display()
    );
    let members = cluster::<2>(&(lookup + RULES));
    let snapshot = members[0].snapshot();
    let page = source("docs/reference/status.md");

    let mut fields = Vec::from_iter(first_column(&page, "Field").into_iter().map(str::to_owned));
    let causes = first_column(&page, "Cause");
    for cause in &causes {
        fields.push(format!("gossip.node_counters.{cause}"));
    }
    assert!(fields.len() > 40, "{fields:?}");
    for field in fields.iter().map(String::as_str).chain(FOR_OPERATORS) {
        let pointer = format!("/{}", field.replace("[]", ".0").replace('.', "/"));
        assert!(snapshot.pointer(&pointer).is_some(), "no field {field}");
    }

    for field in FOR_OPERATORS {
        page.assert_contains(&format!("`{field}`"));
    }
    for name in snapshot["decisions"].as_object().unwrap().keys() {
        page.assert_contains(&format!("`decisions.{name}`"));
    }
    let troubleshooting = source("docs/operations/troubleshooting.md");
    for cause in snapshot["fail_open"].as_object().unwrap().keys() {
        troubleshooting.assert_contains(&format!("`{cause}`"));
    }
    let alerts = source("deploy/grafana/alerts.yaml");
    let (_, selector) = alerts.split_once("frames_dropped_total{cause=~").unwrap();
    for cause in selector.split('"').nth(1).unwrap().split('|') {
        assert!(causes.contains(&cause), "an alert names {cause}");
    }
}
