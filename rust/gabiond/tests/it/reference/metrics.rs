//! The `/metrics` page of running members.

use crate::common::prometheus::parse;
use crate::common::*;

const RULES: &str = "limits:\n\
    - {name: ip, domain: edge, rate: 10r/h, descriptors: [{key: ip}]}\n\
    - {name: trial, domain: edge, rate: 2r/h, mode: dry_run, descriptors: [{key: trial}]}\n";

#[tokio::test]
async fn requests_and_verdicts_are_counted() {
    let member = Member::start(&format!("{RULES}observe: {{sample: 1}}\n"));
    member.hit_times("edge ip=a", 13);
    member.hit_times("edge trial=a", 3);
    let mut client = member.client().await;
    client.should_rate_limit(call("edge")).await.unwrap_err();
    for (series, value) in [
        ("rule_allowed_total domain=edge,rule=ip", 10.0),
        ("rule_denied_total domain=edge,rule=ip", 3.0),
        ("rule_near_limit_total domain=edge,rule=ip", 3.0), // the 8th to 10th of 10
        ("rule_dry_run_denied_total domain=edge,rule=trial", 1.0),
        ("rule_denied_total domain=edge,rule=trial", 0.0),
        ("rule_live_keys domain=edge,rule=ip", 1.0),
        ("rule_limit_hits domain=edge,rule=ip", 10.0),
        ("requests_total decision=allowed", 13.0),
        ("requests_total decision=denied", 3.0),
        ("grpc_requests_total code=OK", 16.0),
        ("grpc_requests_total code=INVALID_ARGUMENT", 1.0),
        ("fail_open_total cause=no_descriptors", 1.0),
        ("state state=ready", 1.0),
        ("gossip_configured", 0.0),
        ("decision_duration_seconds_count", 16.0),
    ] {
        let series = format!("gabion_{series}");
        assert_eq!(member.metric(&series), value, "{series}");
    }
    assert!(member.metric("process_resident_memory_bytes") > 1e6);
    assert!(member.metric("process_open_fds") > 3.0);
    let start = member.metric("process_start_time_seconds");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap();
    assert!((0.0..300.0).contains(&(now.as_secs_f64() - start)));
}

/// With 1,000 rules whose names need escaping, the page stays valid and its series stay bounded.
#[test]
fn many_rules_with_odd_names_stay_within_a_bound() {
    let mut rules = "limits:\n".to_owned();
    for n in 0..1_000 {
        let name = match n % 4 {
            0 => format!("\"a \\\\ quote \\\" and {n}\""),
            1 => format!("'{}{n}'", "långt namn ".repeat(40)),
            2 => format!("'{{x=\"{n}\"}}'"),
            _ => format!("plain_{n}"),
        };
        rules +=
            &format!("- {{name: {name}, domain: d, rate: 1r/h, descriptors: [{{key: k{n}}}]}}\n");
    }
    let member = Member::start(&format!("{rules}observe: {{rule_series: 100}}\n"));
    member.hit("d k3=v k999=v");
    let (_, text) = member.get("/metrics");
    let page = parse(&text);
    let allowed = &page["gabion_rule_allowed_total"].series;
    assert_eq!(
        allowed.len(),
        107,
        "100 of their own, the one that others share, one for each unit of an override"
    );
    for labels in ["domain=d,rule=plain_3", "domain=(others),rule=(others)"] {
        let series = format!("gabion_rule_allowed_total {labels}");
        assert_eq!(member.metric(&series), 1.0);
    }
    assert_eq!(member.metric("gabion_rules_sharing_a_series"), 900.0);
    let longest = allowed
        .keys()
        .flat_map(|(_, labels)| labels.iter().map(|l| l.1.len()));
    assert!(longest.max().unwrap() <= 64);
    let series: usize = page.values().map(|family| family.series.len()).sum();
    assert!(series < 1_600, "{series} series");
}

#[test]
fn peers_have_metrics_and_open_metrics_is_negotiated() {
    let members = cluster::<2>(RULES);
    members[0].hit("edge ip=a");
    let peer = format!("peer={}", members[1].gossip.unwrap());
    let of = |series: &str| members[0].metric(&format!("gabion_{series}"));
    wait_for("a round trip was measured and rows went out", || {
        let rtt = of(&format!("peer_round_trip_seconds {peer}"));
        of("gossip_rows_total direction=out") > 0.0 && rtt > 0.0 && rtt < 30.0
    });
    let up = ["gossip_up", "gossip_peers_up", &format!("peer_up {peer}")];
    assert_eq!(up.map(of), [1.0; 3]);
    assert_eq!(of("gossip_frames_dropped_total cause=bad_mac"), 0.0);
    let accept = "Accept: application/openmetrics-text; version=1.0.0\r\n";
    let (status, head, body) = members[0].send("GET", "/metrics", accept);
    assert_eq!(status, 200);
    head.assert_contains("application/openmetrics-text; version=1.0.0");
    assert!(body.ends_with("# EOF\n") && body.contains("# TYPE gabion_requests counter\n"));
    let (_, head, _) = members[0].send("GET", "/metrics", "");
    assert!(head.contains("text/plain; version=0.0.4"), "{head}");
}
