//! Checks that the dashboard and alerts use only exported metrics.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::prometheus::{Family, parse};
use crate::common::*;
use gabion_rule::policy::yaml::{self, Node};

/// The labels that Prometheus adds to a target's series, and the histogram bucket label.
const OF_THE_TARGET: [&str; 3] = ["instance", "job", "le"];
/// PromQL keywords that are followed by a list of labels.
const LISTS: [&str; 4] = ["by", "without", "on", "ignoring"];
/// Labels with a fixed set of values, so that a value in an expression can be checked.
pub(crate) const CLOSED: [&str; 13] = [
    "by",
    "code",
    "reason",
    "why",
    "cause",
    "state",
    "kind",
    "decision",
    "direction",
    "event",
    "log",
    "part",
    "result",
];

pub(crate) type Exported = BTreeMap<String, Family>;

/// The metrics of a member that uses every feature with metrics of its own, except TLS.
pub(crate) fn exported() -> Exported {
    let rules = "flags: {on: }\nlimits:\n- {name: ip, domain: edge, rate: 3r/h, \
                 burst: 3, pace: exact, ban: 1m, descriptors: [{key: ip}], \
                 if_flag: on, metric_values: [ip]}\n\
                 - {name: slots, domain: edge, concurrency: 1, queue: 5, only_if: [{plan: pro}], \
                 match: request, descriptors: [{key: ip}]}\n\
                 - {name: tokens, domain: edge, rate: 9r/h, estimate: 1, \
                 descriptors: [{key: t}]}\n\
                 - {name: plans, domain: edge, rate: 3r/h, tiers: {by: plan, rates: {pro: 9r/h}}, \
                 match: request, descriptors: [{key: ip}]}\n";
    let files = directory(&[("plans", "ann pro\n")]);
    let members = cluster::<2>(&format!(
        "{rules}attributes: {{plan: {{lookup: {{from: ip, file: '{0}/plans', copy_dir: '{0}'}}}}}}",
        files.0.display()
    ));
    members[0].post("/reset?limiter=plans");
    until("a round trip and a clock offset were measured", || {
        let page = parse(&members[0].get("/metrics").1);
        let measured = !page["gabion_peer_round_trip_seconds"].series.is_empty()
            && !page["gabion_peer_clock_offset_seconds"].series.is_empty()
            && !page["gabion_discovery_age_seconds"].series.is_empty()
            && !page["gabion_lookup_age_seconds"].series.is_empty()
            && members[0].get("/readyz").0 == 200
            && page.contains_key("gabion_exact_decisions_total")
            && page.contains_key("gabion_events_emitted_total");
        measured.then_some(page)
    })
}

/// What an expression uses: metrics, the labels it names, and the matchers.
#[derive(Debug, Default)]
struct Used {
    metrics: BTreeSet<String>,
    labels: BTreeSet<String>,
    /// (metric, label, value or pattern)
    matchers: Vec<(String, String, String)>,
}

/// Extracts the metric and label names from a PromQL expression.
fn used_by(expr: &str) -> Used {
    let mut used = Used::default();
    let mut rest = expr;
    let mut last_word = String::new();
    while let Some(c) = rest.chars().next() {
        if c.is_ascii_alphabetic() || c == '_' {
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
            if ["gabion_", "process_"].iter().any(|p| word.starts_with(p)) || word == "up" {
                used.metrics.insert(word.to_owned());
            }
            last_word = word.to_owned();
            rest = after;
        } else if c == '{' {
            let (inside, after) = rest[1..].split_once('}').unwrap();
            for matcher in inside.split(", ") {
                let at = matcher.find(['=', '!']).unwrap();
                let value = matcher[at..].trim_matches(['=', '~', '!', '"']);
                used.labels.insert(matcher[..at].to_owned());
                let of = (
                    last_word.clone(),
                    matcher[..at].to_owned(),
                    value.to_owned(),
                );
                used.matchers.push(of);
            }
            rest = after;
        } else if c == '(' && LISTS.contains(&last_word.as_str()) {
            let (inside, after) = rest[1..].split_once(')').unwrap();
            used.labels
                .extend(inside.split(',').map(|label| label.trim().to_owned()));
            last_word = String::new();
            rest = after;
        } else {
            if !c.is_whitespace() {
                last_word.clear();
            }
            rest = &rest[c.len_utf8()..];
        }
    }
    used
}

/// The family of a name in an expression, and the labels of its series.
fn family<'e>(exported: &'e Exported, metric: &str) -> Option<(&'e Family, BTreeSet<&'e str>)> {
    let histogram = ["_bucket", "_sum", "_count"]
        .iter()
        .find_map(|suffix| metric.strip_suffix(suffix))
        .and_then(|name| exported.get(name))
        .filter(|family| family.kind == "histogram");
    let family = histogram.or_else(|| {
        let family = exported.get(metric)?;
        (family.kind != "histogram").then_some(family)
    })?;
    let series = family.series.keys();
    let labels = series.flat_map(|(_, labels)| labels.iter().map(|(label, _)| label.as_str()));
    let mut labels: BTreeSet<&str> = labels.collect();
    if metric.starts_with("gabion_tls_") {
        labels.insert("port"); // this member has no certificates, and so no series
    }
    Some((family, labels))
}

/// Checks that every metric and label in `expr`, and in the templates `texts`, is exported.
fn check(exported: &Exported, place: &str, expr: &str, texts: &[&str]) {
    let used = used_by(expr);
    assert!(!used.metrics.is_empty(), "{place}: no metric in {expr}");
    let mut labels: BTreeSet<&str> = OF_THE_TARGET.into();
    for metric in used.metrics.iter().filter(|metric| *metric != "up") {
        let found = family(exported, metric);
        let (_, its) = found.unwrap_or_else(|| panic!("{place}: {metric} is not exported"));
        labels.extend(its);
    }
    for label in &used.labels {
        assert!(
            labels.contains(label.as_str()),
            "{place}: no label {label} in {expr}"
        );
    }
    for (metric, label, pattern) in &used.matchers {
        let Some((family, its)) = family(exported, metric) else {
            assert_eq!(metric, "up", "{place}");
            continue;
        };
        let of_the_target = OF_THE_TARGET.contains(&label.as_str());
        assert!(
            of_the_target || its.contains(label.as_str()),
            "{place}: {metric} has no {label}"
        );
        if !CLOSED.contains(&label.as_str()) {
            continue;
        }
        for word in pattern.split('|') {
            let mut all = family.series.keys().flat_map(|(_, labels)| labels);
            let known = all.any(|(l, value)| l == label && value == word);
            assert!(known, "{place}: {metric} has no {label}=\"{word}\"");
        }
    }
    for text in texts {
        for label in named_in(text) {
            assert!(
                labels.contains(label),
                "{place}: no label {label} for {text}"
            );
        }
    }
}

/// `{{label}}` of a legend, and `{{ $labels.label }}` of an annotation.
fn named_in(text: &str) -> impl Iterator<Item = &str> {
    let inside = text.split("{{").skip(1);
    let inside = inside.map(|rest| rest.split("}}").next().unwrap().trim());
    inside
        .filter(|inside| !inside.starts_with("$value"))
        .map(|inside| inside.strip_prefix("$labels.").unwrap_or(inside))
}

/// Whether an expression needs a family that nginx lacks. Its tests require all other families.
pub(crate) fn is_gabiond_only(expr: &str) -> bool {
    let own = "process_ _port_ _tls_ _grpc_ _descriptors_total _denials_total _xds_";
    own.split(' ').any(|part| expr.contains(part))
}

#[test]
fn a_healthy_fast_token_bucket_stays_below_the_bound_alert() {
    let rules = "limits:\n- {name: b, domain: d, rate: 5000r/s, burst: 100, \
                 descriptors: [{key: k}]}\n";
    let members = [(); 2].map(|()| Member::start_gossiping(rules));
    introduce(&[&members[0], &members[1]]);
    let formula = "/ ((gabion_rule_limit_hits >= 100) + 60 * gabion_rule_refill_hits_per_second";
    assert!(source("deploy/grafana/alerts.yaml").contains(formula));
    let started = std::time::Instant::now();
    loop {
        members[1].hit("d*100 k=v");
        let page = parse(&members[0].get("/metrics").1);
        let sum = |name: &str| page[name].series.values().sum::<f64>();
        let bound = sum("gabion_rule_over_admission_bound_hits");
        let limit = sum("gabion_rule_limit_hits");
        // Measured against the burst alone, this bound would raise the alert.
        if bound / limit > 0.5 && sum("gabion_gossip_peers_unreachable") == 0.0 {
            let refill = sum("gabion_rule_refill_hits_per_second");
            assert_eq!(refill, 5_000.0);
            assert!(bound / (limit + 60.0 * refill) < 0.5, "{bound}");
            return;
        }
        assert!(started.elapsed() < PATIENCE, "{bound}");
    }
}

pub(crate) fn text<'n>(node: &'n Node, key: &str) -> &'n str {
    node.get(key)
        .and_then(Node::as_text)
        .unwrap_or_else(|| panic!("{key} of {node:?}"))
}

#[test]
fn alerts_use_exported_metrics() {
    let exported = exported();
    let alerts = yaml::parse("alerts.yaml", &source("deploy/grafana/alerts.yaml")).unwrap();
    let groups = alerts.get("groups").and_then(Node::as_list).unwrap();
    let rules = groups[0].get("rules").and_then(Node::as_list).unwrap();
    assert!(rules.len() > 15);
    let mut names = BTreeSet::new();
    for rule in rules {
        let name = text(rule, "alert");
        let notes = rule.get("annotations").unwrap();
        let texts = [text(notes, "summary"), text(notes, "description")];
        check(&exported, name, text(rule, "expr"), &texts);
        let severity = text(rule.get("labels").unwrap(), "severity");
        assert!(
            ["critical", "warning", "info"].contains(&severity),
            "{name}"
        );
        assert!(names.insert(name), "{name} twice");
    }
}

#[test]
fn the_dashboard_uses_exported_metrics_and_its_panels_do_not_overlap() {
    let exported = exported();
    let board: Value = serde_json::from_str(&source("deploy/grafana/gabion.json")).unwrap();
    let mut shown = BTreeSet::new();
    let mut places = BTreeSet::new();
    let mut ids = BTreeSet::new();
    for panel in board["panels"].as_array().unwrap() {
        let title = panel["title"].as_str().unwrap();
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "{title}");
        let at = |key: &str| panel["gridPos"][key].as_u64().unwrap();
        assert!(at("x") + at("w") <= 24, "{title} is too wide");
        for x in at("x")..at("x") + at("w") {
            for y in at("y")..at("y") + at("h") {
                assert!(places.insert((x, y)), "{title} lies on another panel");
            }
        }
        if panel["type"] == "row" {
            continue;
        }
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{title}");
        for target in panel["targets"].as_array().unwrap() {
            let expr = target["expr"].as_str().unwrap();
            check(
                &exported,
                title,
                expr,
                &[target["legendFormat"].as_str().unwrap()],
            );
            assert_eq!(is_gabiond_only(expr), title.contains("gabiond"), "{title}");
            shown.extend(used_by(expr).metrics);
        }
    }
    for variable in board["templating"]["list"].as_array().unwrap() {
        if let Some(query) = variable["definition"].as_str() {
            let inside = query
                .strip_prefix("label_values(")
                .unwrap()
                .strip_suffix(')')
                .unwrap();
            let (expr, label) = inside.rsplit_once(", ").unwrap();
            check(&exported, query, expr, &[&format!("{{{{{label}}}}}")]);
        }
    }
    assert!(shown.len() > 30, "{shown:?}");
}

#[test]
fn the_checker_rejects_unknown_metrics_and_labels() {
    let page =
        "# HELP gabion_a_total A\n# TYPE gabion_a_total counter\ngabion_a_total{cause=\"x\"} 1\n";
    let exported = parse(page);
    let good = "sum by (cause) (rate(gabion_a_total{cause=\"x\", instance=~\"$i\"}[5m])) > 0";
    check(
        &exported,
        "good",
        good,
        &["{{cause}} of {{ $labels.instance }}"],
    );
    for bad in [
        "rate(gabion_b_total[5m])",
        "gabion_a",
        "gabion_a_total{reason=\"x\"}",
        "gabion_a_total{cause=~\"x|y\"}",
        "sum by (rule) (gabion_a_total)",
    ] {
        let checked = std::panic::catch_unwind(|| check(&exported, "bad", bad, &[]));
        assert!(checked.is_err(), "{bad}");
    }
    let text = || check(&exported, "bad", "gabion_a_total", &["{{rule}}"]);
    assert!(std::panic::catch_unwind(text).is_err());
}
