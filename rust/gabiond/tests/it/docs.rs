//! Checks that the manual documents every status field and metric.

use crate::common::*;

use crate::common::prometheus::parse;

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
    let files = directory(&[("list", "a")]);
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

/// The rows of the manual's table of metrics: name and labels.
fn documented_metrics() -> Vec<(String, Vec<String>)> {
    let manual = source("docs/reference/metrics.md");
    let rows = manual.lines().filter(|line| {
        ["| `gabion_", "| `process_"]
            .iter()
            .any(|start| line.starts_with(start))
    });
    rows.map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let labels = cells[2].split(", ").filter(|label| !label.is_empty());
        let bare = |text: &str| text.trim_matches('`').to_owned();
        (bare(cells[1]), labels.map(bare).collect())
    })
    .collect()
}

#[test]
fn the_manual_lists_the_metrics_that_there_are_and_no_others() {
    let files = directory(&[("list", "a")]);
    let lookup = format!(
        "attributes: {{a: {{lookup: {{from: b, file: '{0}/list', copy_dir: '{0}'}}}}}}\n",
        files.0.display()
    );
    let members = cluster::<2>(&(lookup + RULES));
    let documented = documented_metrics();
    members[0].post("/reset?limiter=plans");
    // These appear only after a frame from the peer, a discovery result, a load or an event.
    let late = [
        "gabion_events_emitted_total",
        "gabion_discovery_age_seconds",
        "gabion_lookup_age_seconds",
        "gabion_peer_clock_offset_seconds",
        "gabion_peer_round_trip_seconds",
    ];
    let exported = until("all was measured", || {
        let page = parse(&members[0].get("/metrics").1);
        let all = late
            .iter()
            .all(|name| page.get(*name).is_some_and(|own| !own.series.is_empty()));
        all.then_some(page)
    });
    for (name, family) in &exported {
        let row = documented.iter().find(|(documented, _)| documented == name);
        let (_, labels) = row.unwrap_or_else(|| panic!("{name} is not in the manual"));
        let Some((_, used)) = family.series.keys().next() else {
            assert!(name.starts_with("gabion_tls_"), "{name} has no series");
            continue; // these need TLS
        };
        let used: Vec<&String> = used.iter().map(|(l, _)| l).filter(|l| *l != "le").collect();
        assert_eq!(used, labels.iter().collect::<Vec<_>>(), "{name}");
    }
    for (name, _) in &documented {
        assert!(exported.contains_key(name), "{name} is not exported");
    }
    assert_eq!(documented.len(), exported.len(), "each once");
}
