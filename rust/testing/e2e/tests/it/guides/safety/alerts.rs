//! Runs each policy on a healthy cluster, and has Prometheus evaluate the shipped alerts on it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use gabion_envoy_e2e::doors::wire;
use gabion_envoy_e2e::gabiond;
use gabion_rule::policy::yaml;
use gabion_testkit::http::{get_json, post};
use gabion_testkit::member::launch;
use gabion_testkit::port::reserve;
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::{block_on, wait_for};
use gabion_testkit::{Scratch, source_root};
use serde_json::{Value, json};

use super::check_each;
use super::yaml::{Settings, all, texts_under, to_json};

/// The series that depend on how busy this machine is.
const TIMED: [&str; 3] = ["_duration_", "_staleness_", "_clock_offset_"];

struct Member {
    _process: Process,
    admin: SocketAddr,
    json: SocketAddr,
}

impl Member {
    fn status(&self) -> Value {
        block_on(get_json(self.admin, "/snapshot")).unwrap()
    }

    fn scrape(&self) -> BTreeMap<String, f64> {
        let page = wire::ask(self.admin, "GET /metrics", &[]).unwrap().body;
        let samples = page.lines().filter(|line| !line.starts_with('#'));
        let samples = samples.map(|line| line.rsplit_once(' ').unwrap());
        let untimed = samples.filter(|(name, _)| !TIMED.iter().any(|part| name.contains(part)));
        let samples = untimed.map(|(name, value)| (name.to_owned(), value.parse().unwrap()));
        samples.collect()
    }
}

/// The rules and attributes of a configuration, with its presets and files written out.
fn policy_of(settings: &Settings, dir: &Scratch) -> Value {
    dir.file("tested.yaml", &settings.value.to_string());
    let mut command = without_settings(gabiond().unwrap());
    command.args(["check", "--expand", "tested.yaml"]);
    let output = command.current_dir(&dir.0).output().unwrap();
    to_json(&yaml::parse_bytes("the policy", &output.stdout).unwrap())
}

fn start_cluster(policy: &Value, dir: &Scratch) -> [Member; 3] {
    let gossip = [(); 3].map(|()| reserve().unwrap());
    let members = gossip.map(|bind| {
        let mut config = policy.clone();
        config["envoy_bind"] = json!("off");
        config["admin_bind"] = json!("127.0.0.1:0");
        config["json_bind"] = json!("127.0.0.1:0");
        config["gossip"] = json!({"bind": bind, "auth_key_file": "gossip.keys"});
        config["discovery"] = json!({"static": gossip});
        let name = bind.port().to_string();
        let mut command = without_settings(gabiond().unwrap());
        command.arg(dir.file(&format!("{name}.yaml"), &config.to_string()));
        command.current_dir(&dir.0);
        let logs = dir.0.join(name);
        std::fs::create_dir(&logs).unwrap();
        let (process, ports) = block_on(launch("gabiond", command, &logs.join("ports"))).unwrap();
        Member {
            _process: process,
            admin: ports.get("admin").unwrap(),
            json: ports.get("json").unwrap(),
        }
    });
    settle(&members);
    members
}

fn settle(members: &[Member]) {
    for member in members {
        wait_for("a healthy member", || {
            let status = member.status();
            let gossip = &status["gossip"];
            let mut rules = status["rules"].as_array().unwrap().iter();
            status["state"] == "ready"
                && gossip["members"] == 3
                && gossip["unreachable_peers"] == 0
                && rules.all(|rule| rule["exact"]["reason"].is_null())
        });
    }
}

/// One call of each of a few clients, some of which are in the examples' lists or name a tier.
fn send_calls(member: &Member, policy: &Value) {
    let mut keys = texts_under(policy, &["key", "from", "by"]);
    keys.insert("peer".to_owned());
    for client in ["acme", "pro", "203.0.113.7", "198.51.100.1"] {
        let entries = Vec::from_iter(keys.iter().map(|key| {
            // The example of `capture` reads a project from the path.
            let value = if key == "path" {
                format!("/projects/{client}/issues")
            } else {
                client.to_owned()
            };
            json!({"key": key, "value": value})
        }));
        for domain in texts_under(policy, &["domain"]) {
            let rules = policy["limits"].as_array().unwrap().iter();
            let rules =
                rules.filter(|rule| rule["domain"] == *domain && rule["match"] != "request");
            let own = rules.map(|rule| {
                let patterns = rule["descriptors"].as_array().into_iter().flatten();
                let entries = patterns.map(|own| {
                    let value = own["value"].as_str().filter(|own| !own.contains('*'));
                    json!({"key": own["key"], "value": value.unwrap_or(client)})
                });
                Vec::from_iter(entries)
            });
            let descriptors = own.chain([entries.clone()]).filter(|own| !own.is_empty());
            let descriptors = Vec::from_iter(descriptors.map(|own| json!({"entries": own})));
            let call = json!({"domain": domain, "descriptors": descriptors});
            block_on(post(member.json, "/json", &call.to_string())).unwrap();
        }
    }
}

/// What promtool says if any alert fires when each minute is like the time between two scrapes.
fn firing(scrapes: &[[BTreeMap<String, f64>; 2]], dir: &Scratch) -> Option<String> {
    let mut input = Vec::new();
    for (member, [before, after]) in scrapes.iter().enumerate() {
        for (name, value) in after {
            let (family, labels) = name.split_once('{').unwrap_or((name, "}"));
            let step = match before.get(name) {
                Some(earlier) if family.ends_with("_total") => value - earlier,
                _ => 0.0,
            };
            input.push(json!({
                "series": format!("{family}{{instance=\"{member}\",{labels}"),
                "values": format!("{value}+{step}x100"),
            }));
        }
    }
    let tests = json!({
        "rule_files": [source_root().join("deploy/grafana/alerts.yaml")],
        "tests": [{
            "interval": "1m",
            "input_series": input,
            "promql_expr_test": [{"expr": "ALERTS", "eval_time": "90m", "exp_samples": []}],
        }],
    });
    let mut command = Command::new(std::env::var("PROMTOOL").expect("set PROMTOOL"));
    command.args(["test", "rules"]);
    let output = command.arg(dir.file("alerts.json", &tests.to_string()));
    let output = output.output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (!output.status.success()).then_some(said)
}

fn run(settings: &Settings) -> (Vec<[BTreeMap<String, f64>; 2]>, Scratch) {
    let dir = settings.source.directory();
    dir.file("blocked.txt", "203.0.113.0/24\n");
    dir.file(
        "plans.csv",
        "customer,plan,since,zone,quota\nacme,pro,2026-01-31,UTC,\n",
    );
    let mut policy = policy_of(settings, &dir);
    for rule in policy["limits"].as_array_mut().unwrap() {
        // No call here releases its slot.
        if let Some(timeout) = rule.get_mut("queue_timeout") {
            *timeout = json!("200ms");
        }
    }
    let members = start_cluster(&policy, &dir);
    let before = members.each_ref().map(Member::scrape);
    for member in &members {
        send_calls(member, &policy);
    }
    // The bound is part of a status that gossip renews.
    for member in &members {
        let turns = || member.status()["gossip"]["driver_counters"]["turns"].clone();
        for _ in 0..2 {
            let earlier = turns();
            wait_for("a new status", || turns() != earlier);
        }
    }
    settle(&members);
    let after = members.each_ref().map(Member::scrape);
    (before.into_iter().zip(after).map(Into::into).collect(), dir)
}

#[test]
#[ignore = "needs promtool: ./tools/suite alerts"]
fn no_alert_fires_on_a_healthy_cluster() {
    let mut all = all(false);
    // No list server runs here, and a member without rules is meant to raise an alert.
    all.retain(|(_, settings)| {
        let policy = policy_of(settings, &settings.source.directory());
        texts_under(&policy, &["url"]).is_empty() && policy["limits"][0].is_object()
    });
    assert!(all.len() >= 20, "{}", all.len());
    check_each(&all, |settings| {
        let (scrapes, dir) = run(settings);
        if let Some(alerts) = firing(&scrapes, &dir) {
            panic!("{alerts}");
        }
        false
    });

    let (mut scrapes, dir) = run(&all[0].1);
    scrapes[0][1].insert("gabion_gossip_peers_up".to_owned(), 1.0);
    let unlisted = scrapes[0][1].get_mut("gabion_gossip_unlisted_senders");
    *unlisted.unwrap() = 1.0;
    let alerts = firing(&scrapes, &dir).unwrap();
    assert!(alerts.contains("GabionPeersMissing"), "{alerts}");
    assert!(alerts.contains("GabionUnlistedSender"), "{alerts}");
}
