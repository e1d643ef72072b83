//! The files that all kinds of member read: the policy and the list of customers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex};

use gabion_testkit::envoy_config::ANY_PORT;
use serde_json::{Map, Value, json};

use crate::drawn::billing::books;
use crate::drawn::ideal::Ideal;
use crate::drawn::policy::{Customer, EDGE, Entry, FLAG, Layout, PROXY, Policy, Rule, Source};
use crate::drawn::scenario::Member;

pub(in crate::drawn) const LIST: &str = "customers.csv";
/// The limit of the rule `probe`, which is used up on both sides of a partition.
pub(in crate::drawn) const PROBE_LIMIT: u64 = 5;
/// The rules that count the requests that keep nginx busy during a reload, and their limit.
pub(in crate::drawn) const LOAD_WINDOW: &str = "load_window";
pub(in crate::drawn) const LOAD_BUCKET: &str = "load_bucket";
pub(in crate::drawn) const LOAD_LIMIT: u64 = 10_000;

pub(in crate::drawn) fn list(ideal: &Ideal) -> String {
    let layout = ideal.policy.layout;
    let mut text = String::from(match layout {
        Layout::Plain => "user,plan,quota\n",
        Layout::Export => "Company;Plan;Login;Quota\r\n",
        Layout::JsonLines => "{\"type\": \"metadata\"}\n",
    });
    for (user, Customer { plan, quota }) in &ideal.customers {
        text += &match layout {
            Layout::Plain => format!("{user},{plan},{quota}\n"),
            Layout::Export => format!("\"A; B\";{plan};{user};{quota}\r\n"),
            Layout::JsonLines => {
                let row = json!({"user": user, "plan": plan, "quota": quota});
                format!("{}\n", json!({"customer": row}))
            }
        };
    }
    if ideal.is_list_broken {
        text += "a row that is cut short\n";
    }
    text
}

fn lookup(ideal: &Ideal, policy: &Policy, column: &str, dir: &Path, server: SocketAddr) -> Value {
    let name = match policy.is_source_mistyped {
        true => "custmers.csv",
        false => LIST,
    };
    let mut lookup = match policy.source {
        Source::File => json!({"file": name}),
        Source::Url => json!({"url": format!("http://{server}/{name}"), "every": "1s"}),
        Source::Values => {
            let rows = ideal.customers.iter();
            let values = rows.map(|(user, row)| (user.clone(), json!(row)[column].clone()));
            return json!({"lookup": {"from": "user", "values": Map::from_iter(values)}});
        }
    };
    lookup["from"] = "user".into();
    lookup["copy_dir"] = json!(dir.join("kept"));
    if !policy.omits_columns {
        lookup["column"] = column.into();
    }
    match policy.layout {
        Layout::Plain => {}
        Layout::Export => lookup["key_column"] = "login".into(),
        Layout::JsonLines => lookup["entries"] = "$.customer".into(),
    }
    json!({"lookup": lookup})
}

fn nest_queue(rule: &mut Value) {
    let fields = rule.as_object_mut().unwrap();
    let mut queue = Map::new();
    for (flat, nested) in [
        ("queue", "size"),
        ("queue_timeout", "timeout"),
        ("queue_fair_by", "fair_by"),
    ] {
        if let Some(value) = fields.remove(flat) {
            queue.insert(nested.into(), value);
        }
    }
    if !queue.is_empty() {
        fields.insert("queue".into(), queue.into());
    }
}

/// Whether a rule can be written with `by`.
pub(in crate::drawn) fn is_short(rule: &Rule) -> bool {
    let mut entries = rule.descriptors.iter();
    rule.matching == "request" && entries.all(|entry| *entry == Entry::of(&entry.key))
}

/// A rule as a member's file has it.
fn written(rule: &Rule, ideal: &Ideal, member: Member) -> Value {
    let policy = ideal.policy_at(member);
    let mut json = rule.json();
    if policy.nests_queues {
        nest_queue(&mut json);
    }
    if !policy.is_terse {
        return json;
    }
    let fields = json.as_object_mut().unwrap();
    // The last release has the long form, and must share its counters with the short one.
    if is_short(rule) && !ideal.rolled_back.contains(&member) {
        fields.remove("match");
        fields.remove("descriptors");
        let keys = Vec::from_iter(rule.descriptors.iter().map(|entry| &entry.key));
        let by = match keys[..] {
            [only] => json!(only),
            _ => json!(keys),
        };
        fields.insert("by".into(), by);
    }
    // The module would then select it after the rule with `match: path`, whatever their order.
    let has_path = policy.rules.iter().any(|own| own.matching == "path");
    if rule.matching == "all" && !has_path {
        fields.remove("match");
    }
    json
}

/// They lack `match`, so nginx must apply them to requests, under the counters that gabiond has.
/// The bucket takes about a quarter of an hour to refill one hit.
fn load_rules(ideal: &Ideal) -> [Value; 2] {
    let rule = |name: &str, per_day: u64| {
        json!({
            "name": name, "domain": "load", "rate": format!("{per_day}r/d"),
            "descriptors": [{"key": "user"}],
        })
    };
    let mut bucket = rule(LOAD_BUCKET, 100 + 10 * ideal.site.resizes.unwrap_or(0));
    bucket["burst"] = LOAD_LIMIT.into();
    [rule(LOAD_WINDOW, LOAD_LIMIT), bucket]
}

/// A member's policy file. `server` has the list, if its source is a URL.
pub(in crate::drawn) fn policy(
    ideal: &Ideal,
    member: Member,
    dir: &Path,
    server: SocketAddr,
) -> String {
    let policy = ideal.policy_at(member);
    let rules = ideal.rules_at(member);
    let mut limits = Vec::from_iter(rules.map(|rule| written(rule, ideal, member)));
    // Adapters refuse a default domain without rules. It is fast, so that some clusters have no
    // exact rule.
    limits.push(json!({
        "name": "idle", "domain": EDGE, "match": "request", "rate": "1r/d", "pace": "fast",
        "descriptors": [{"key": "user", "value": "nobody"}],
    }));
    if member.is_gabiond() {
        limits.push(json!({
            "name": "probe", "domain": "probe", "rate": format!("{PROBE_LIMIT}r/d"),
            "pace": "fast", "descriptors": [{"key": "user"}],
        }));
    }
    if member.is_gabiond() || member == Member::Nginx {
        limits.extend(load_rules(ideal));
    }
    let mut attributes = json!({
        "client": {"client_address": {"trusted_proxies": [PROXY]}},
        "project": {"capture": {"from": "path", "pattern": "/api/{}/*"}},
        "size": {"lookup": {"from": "user", "values": {"ann": "2", "bob": "1"}}},
        "weight": {"lookup": {"from": "method", "values": {"GET": "0.5", "PUT": "1.5"}}},
        "by_path": {"lookup": {"from": "project", "values": {"p1": "0.5", "p2": "1.5"}}},
        "plan": lookup(ideal, policy, "plan", dir, server),
        "quota": lookup(ideal, policy, "quota", dir, server),
    });
    if policy.lowers_projects {
        attributes["segment"] = attributes["project"].take();
        attributes["project"] = json!({"normalize": {"from": "segment"}});
        attributes["by_path"]["lookup"]["from"] = "segment".into();
    }
    if !policy.omits_ipv6_prefix {
        attributes["client"]["client_address"]["ipv6_prefix"] = 64.into();
    }
    if policy.groups_ipv4 {
        attributes["client"]["client_address"]["ipv4_prefix"] = 24.into();
    }
    if !policy.blocked.is_empty() {
        let values = Map::from_iter(policy.blocked.iter().map(|own| (own.clone(), "1".into())));
        attributes["blocked"] =
            json!({"lookup": {"from": "client", "networks": true, "values": values}});
    }
    if let Some(books) = &ideal.books {
        limits.push(books.rule());
        let lookup = json!({"from": "user", "file": books::LIST, "copy_dir": dir.join("kept")});
        for name in ["since", "zone"] {
            attributes[name] = json!({"lookup": lookup});
        }
    }
    let default = match (policy.flag_is_boolean, policy.flag_is_on) {
        (true, is_on) => json!(is_on),
        (false, true) => json!("on"),
        (false, false) => json!("off"),
    };
    let flags = json!({FLAG: {"default": default}});
    json!({"flags": flags, "attributes": attributes, "limits": limits}).to_string()
}

/// Serves the list over HTTP.
pub(super) struct ListServer {
    pub(super) address: SocketAddr,
    pub(super) text: Arc<Mutex<String>>,
}

impl ListServer {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind(ANY_PORT).unwrap();
        let address = listener.local_addr().unwrap();
        let text = Arc::<Mutex<String>>::default();
        let served = Arc::clone(&text);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
                let (status, body) = match head.contains(LIST) {
                    true => ("200 OK", served.lock().unwrap().clone()),
                    false => ("404 Not Found", String::new()),
                };
                let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}", body.len());
                // A member that is being killed may not read it.
                let _ = write!(stream, "{head}\r\nconnection: close\r\n\r\n{body}");
            }
        });
        ListServer { address, text }
    }
}
