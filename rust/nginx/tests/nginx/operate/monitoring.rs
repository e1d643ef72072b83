//! The names that monitoring relies on: equal in both adapters, and kept since release 0.1.0.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::collections::BTreeSet;

use serde_json::Value;

use crate::common::peer::Gabiond;
use crate::common::server::{Folder, Nginx, site, udp_port, wait_for};
use crate::http::get_with;
use crate::operate::released_names::{BOTH, GABIOND, NGINX};

/// Families about gabiond's own process and protocol. Its tests list the alerts that use them.
/// The series by value are here too, since the nginx of `pair` has no rule with `metric_values`.
const GABIOND_ONLY: &str = "process_ gabion_port_ gabion_tls_ gabion_grpc_ gabion_rule_value_ \
    gabion_descriptors_ gabion_unmatched_descriptors_ gabion_denials_ gabion_xds_";

/// Both adapters as peers, with different limits so that they report a difference.
fn pair() -> (Nginx, Gabiond) {
    let a = udp_port();
    let b = udp_port();
    let limits = "- {name: r, domain: edge, rate: 2r/w, descriptors: [{key: k}], if_flag: f, \
                  metric_values: [k], pace: fast}\nflags: {f: }\nobserve: {sample: 1}\n";
    let http = format!(
        "gabion_limit_zone zone=z:1m; gabion_flag f;
        gabion_limit_rule r k:$arg_k rate=5r/w pace=fast domain=edge if_flag=f;
        gabion_gossip_bind 127.0.0.1:{a}; gabion_gossip_cluster test; gabion_peers 127.0.0.1:{b};
        server {{ listen 127.0.0.1:PORT; root DIR/html; location /state {{ gabion_status; }}
          location /metrics {{ gabion_status prometheus; }} location / {{ gabion_limit r; }} }}"
    );
    (Nginx::start("2", &http), Gabiond::start(limits, b, a))
}

/// Each family, and each label with its value, as `parent: name`.
fn metric_names(page: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for line in page.lines() {
        if line.starts_with('#') {
            names.insert(format!("metrics: {}", line.split(' ').nth(2).unwrap()));
        } else if let Some((name, labels)) = line.split_once('{') {
            for pair in labels.split('}').next().unwrap().split(',') {
                let label = pair.split('=').next().unwrap();
                names.insert(format!("label.{label}: {name}"));
                if !["domain", "rule", "peer", "profile"].contains(&label) {
                    names.insert(format!("{pair}: {name}"));
                }
            }
        }
    }
    names
}

fn json_names(value: &Value, parent: &str, names: &mut BTreeSet<String>) {
    for item in value.as_array().into_iter().flatten() {
        json_names(item, parent, names);
    }
    for (key, child) in value.as_object().into_iter().flatten() {
        names.insert(format!("{parent}: {key}"));
        json_names(child, &format!("{parent}.{key}"), names);
    }
}

/// Waits until the metrics and the JSON `pages` have every name; some need a peer's answer.
fn expect_names(port: u16, pages: &[(&str, &str)], expected: &str) -> BTreeSet<String> {
    let mut parent = "";
    let mut names = BTreeSet::new();
    for word in expected.split_whitespace() {
        if word.ends_with(':') {
            parent = word;
            continue;
        }
        let name = format!("{parent} {word}");
        wait_for(&name, || {
            if !names.contains(&name) {
                names = metric_names(&get_with(port, "/metrics", "").body);
                for (root, path) in pages {
                    let page = serde_json::from_str(&get_with(port, path, "").body).unwrap();
                    json_names(&page, root, &mut names);
                }
            }
            names.contains(&name)
        });
    }
    names
}

#[test]
fn released_names_remain_and_nginx_has_every_shared_series() {
    let (nginx, gabiond) = pair();
    gabiond.hit(&[("k", "a")]);
    let pages = [
        ("status", "/snapshot"),
        ("rules", "/rules"),
        ("keys", "/keys?rule=r"),
        ("flags", "/flags"),
        ("explain", "/explain?domain=edge&descriptor=k=a"),
    ];
    let names = expect_names(gabiond.admin, &pages, &[BOTH, GABIOND].concat());
    let is_own = |name: &str| GABIOND_ONLY.split(' ').any(|own| name.contains(own));
    let shared = Vec::from_iter(
        names
            .into_iter()
            .filter(|name| name.contains(": gabion_") && !is_own(name)),
    );
    assert!(shared.len() > 200, "{shared:?}");
    let expected = [BOTH, NGINX, &shared.join(" ")].concat();
    expect_names(nginx.port, &[("status", "/state")], &expected);
}

#[test]
fn the_inputs_of_alerts_follow_traffic_and_reloads() {
    let (nginx, _gabiond) = pair();
    let shows = |line: &str| wait_for(line, || nginx.get("/metrics").body.contains(line));
    nginx.statuses("/x.txt?k=a", 7);
    for (name, value) in [
        ("allowed_total", 5),
        ("denied_total", 2),
        ("near_limit_total", 2),
        ("live_keys", 1),
        ("limit_hits", 5),
    ] {
        shows(&format!("_{name}{{domain=\"edge\",rule=\"r\"}} {value}\n"));
    }
    shows("gabion_requests_total{decision=\"denied\"} 2\n");
    shows("gabion_state{state=\"ready\"} 1\n");
    assert!(!nginx.get("/metrics").body.contains("_seconds_count 0\n"));
    let good = std::fs::read_to_string(nginx.folder.0.join("nginx.conf")).unwrap();
    for (text, result, successful) in [(good.replace("5r/w", "x"), "refused", 0), (good, "done", 1)]
    {
        nginx.folder.write("nginx.conf", &text);
        nginx.signal(nginx.master_pid(), "HUP");
        // Old workers close idle connections as they leave.
        wait_for("the reload", || {
            successful == 0 || nginx.log().matches("exited with code").count() == 2
        });
        shows(&format!("reloads_total{{result=\"{result}\"}} 1\n"));
        shows(&format!("last_reload_successful {successful}\n"));
    }
}

/// The page is generated from gabiond's metrics, so this covers the families that only nginx has.
#[test]
fn the_manual_has_every_metric_with_its_help() {
    let (nginx, _gabiond) = pair();
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/metrics.md"
    );
    let manual = std::fs::read_to_string(path).unwrap();
    let page = nginx.get("/metrics").body;
    let families = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("# HELP ")));
    assert!(families.len() > 50, "{page}");
    for family in families {
        let (name, help) = family.split_once(' ').unwrap();
        let is_listed = manual.lines().any(|line| {
            line.starts_with(&format!("- `{name}")) && line.ends_with(&format!(": {help}."))
        });
        assert!(is_listed, "{family}");
    }
}

#[test]
fn all_workers_count_by_value_and_a_reload_keeps_the_counts() {
    let policy = |values: &str| {
        format!(
            "limits:\n- {{name: api, domain: edge, match: request, rate: 1r/w, burst: 2, \
             descriptors: [{{key: plan}}, {{key: user}}], metric_values: [{values}]}}\n"
        )
    };
    let folder = Folder::new();
    folder.write("policy.yaml", &policy("plan"));
    let http = site(
        "gabion_rules_file policy.yaml; gabion_bind plan $arg_plan; gabion_bind user $arg_user;",
        "location / { gabion_domain edge; try_files /x.txt =404; }",
    );
    let nginx = Nginx::start_in(folder, "2", &http);
    assert_eq!(nginx.statuses("/?plan=pro&user=ann", 3), [200, 200, 429]);
    nginx.statuses("/?plan=free&user=bob", 1);
    nginx.reload(&http);
    nginx.statuses("/?plan=pro&user=cy", 1);
    let series = |name: &str, values: &str, count: u64| {
        let labels = format!("domain=\"edge\",rule=\"api\",values=\"{values}\"");
        format!("gabion_rule_value_{name}_total{{{labels}}} {count}\n")
    };
    let metrics = nginx.get("/metrics").body;
    for line in [
        series("allowed", "plan=pro", 3),
        series("denied", "plan=pro", 1),
        series("hits", "plan=free", 1),
        series("allowed", "(others)", 0),
    ] {
        assert!(metrics.contains(&line), "{line}{metrics}");
    }

    nginx.folder.write("policy.yaml", &policy("user"));
    nginx.reload(&http);
    nginx.statuses("/?plan=pro&user=cy", 1);
    let metrics = nginx.get("/metrics").body;
    assert!(
        metrics.contains(&series("allowed", "user=cy", 1)),
        "{metrics}"
    );
    assert!(!metrics.contains("plan=pro"), "{metrics}");
}
