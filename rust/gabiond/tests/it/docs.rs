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

/// Collects the keys of a JSON value, at every depth.
fn keys(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| {
            found.push(key.clone());
            keys(value, found);
        }),
        Value::Array(items) => items.iter().for_each(|item| keys(item, found)),
        _ => {}
    }
}

#[test]
fn every_name_of_the_snapshot_is_in_the_manual() {
    let members = cluster::<2>(RULES);
    let mut snapshot = members[0].snapshot();
    snapshot["gossip"]["exports"].take(); // the manual calls its fields unstable
    let manual = source("docs/reference/status.md") + &source("docs/operations/troubleshooting.md");
    for part in ["fail_open", "table", "decisions"] {
        let mut names = Vec::new();
        keys(&snapshot[part], &mut names);
        assert!(!names.is_empty(), "{part}");
        for name in names {
            assert!(manual.contains(&format!("`{name}`")), "{part}.{name}");
        }
    }
    let mut names = Vec::new();
    keys(&snapshot["gossip"], &mut names);
    assert!(names.len() > 80, "{names:?}");
    let known = [
        "running",
        "session",
        "receive_buffer_bytes",
        "send_buffer_bytes",
        "peers",
    ];
    for name in names.iter().filter(|name| !known.contains(&name.as_str())) {
        let written = manual.contains(&format!("`{name}`"))
            || manual.contains(&format!("gossip.{name}"))
            || manual.contains(&format!(".{name}`"));
        assert!(written, "gossip: {name}");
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
