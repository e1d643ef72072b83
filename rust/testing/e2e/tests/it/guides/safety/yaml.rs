//! The configurations of gabiond and the Envoy module, and policies, which gabiond serves here.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gabion_envoy_e2e::gabiond;
use gabion_rule::policy::yaml::{self, Node};
use gabion_testkit::envoy_config::ANY_PORT;
use gabion_testkit::http::post;
use gabion_testkit::member::launch;
use gabion_testkit::port::reserve;
use gabion_testkit::process::without_settings;
use gabion_testkit::wait::block_on;
use serde_json::{Value, json};

use super::sources::{self, Source, local};
use super::*;
use crate::guides::page::per_day;
use crate::module::proxy::{Backend, Proxy, plain_listener};

const POLICY_KEYS: [&str; 4] = ["limits", "flags", "attributes", "events"];
const BINDS: [&str; 4] = ["envoy_bind", "admin_bind", "json_bind", "forward_auth_bind"];

/// A mapping with rules, which may be deep inside another program's file.
pub(super) struct Settings {
    pub(super) source: Source,
    pub(super) value: Value,
    is_for_module: bool,
}

pub(super) fn to_json(node: &Node) -> Value {
    match &node.value {
        yaml::Value::Null => Value::Null,
        yaml::Value::Text(text) => json!(text),
        yaml::Value::List(items) => items.iter().map(to_json).collect(),
        yaml::Value::Map(entries) => (entries.iter())
            .map(|entry| (entry.key.clone(), to_json(&entry.value)))
            .collect(),
    }
}

/// Collects the settings in `text`, which is the value at the key path `path`.
fn search_text(source: &Source, path: &str, text: &str, found: &mut Vec<Settings>) {
    for document in text.split("\n---\n") {
        if document.contains("limits:") || document.contains("rules_file:") {
            let root = yaml::parse(&source.name, document).expect(document);
            search(source, path, &to_json(&root), found);
        }
    }
}

fn search(source: &Source, path: &str, value: &Value, found: &mut Vec<Settings>) {
    match value {
        Value::Object(map) if value["limits"].is_array() || map.contains_key("rules_file") => {
            let is_in_filter = path.contains("filter_config") || path.contains("dynamicModule");
            found.push(Settings {
                source: source.clone(),
                value: value.clone(),
                is_for_module: is_in_filter || map.contains_key("bind"),
            });
        }
        Value::Object(map) => {
            for (key, value) in map {
                search(source, &format!("{path}.{key}"), value, found);
            }
        }
        Value::Array(items) => {
            for item in items {
                search(source, path, item, found);
            }
        }
        Value::String(text) if text.contains('\n') => search_text(source, path, text, found),
        _ => {}
    }
}

pub(super) fn all(is_for_module: bool) -> Vec<(String, Settings)> {
    let mut found = Vec::new();
    for source in sources::find("yaml", "yaml") {
        search_text(&source, "", &local(&source.text), &mut found);
    }
    found.retain(|settings| settings.is_for_module == is_for_module);
    let named = found.into_iter().map(|own| (own.source.name.clone(), own));
    named.collect()
}

/// Gives each listener that `settings` names a port of the test's, and returns those.
fn move_to_loopback(settings: &mut Value) -> Vec<SocketAddr> {
    let mut named = Vec::new();
    for key in BINDS.into_iter().chain(["gossip/bind"]) {
        match settings.pointer_mut(&format!("/{key}")) {
            Some(bind) if bind != "off" => {
                let address = reserve().unwrap();
                *bind = json!(address);
                named.push(address);
            }
            _ => {}
        }
    }
    if settings.get("gossip").is_some() {
        settings["discovery"] = json!({"static": [settings["gossip"]["bind"]]});
    }
    named
}

/// The address of a listener that the test needs, which it adds if the settings lack it.
fn needed(settings: &mut Value, key: &str, named: &mut Vec<SocketAddr>) -> SocketAddr {
    if let Some(Ok(address)) = settings[key].as_str().map(str::parse) {
        return address;
    }
    let address = reserve().unwrap();
    settings[key] = json!(address);
    named.push(address);
    address
}

/// Every text under one of `keys`, at any depth.
pub(super) fn texts_under(value: &Value, keys: &[&str]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (key, child) in value.as_object().into_iter().flatten() {
        match child.as_str() {
            Some(text) if keys.contains(&key.as_str()) => _ = found.insert(text.to_owned()),
            _ => found.extend(texts_under(child, keys)),
        }
    }
    for item in value.as_array().into_iter().flatten() {
        found.extend(texts_under(item, keys));
    }
    found
}

/// Sends the credential as every attribute of the rules, at a cost above any limit.
fn call_with_credential(port: SocketAddr, policy: &Value) -> bool {
    let keys = texts_under(policy, &["key", "from", "by"]);
    let entries = Vec::from_iter((keys.iter()).map(|key| json!({"key": key, "value": CREDENTIAL})));
    let alone = entries.iter().map(|entry| json!({"entries": [entry]}));
    let descriptors = Vec::from_iter(alone.chain([json!({"entries": entries})]));
    let mut was_denied = false;
    for domain in texts_under(policy, &["domain"]) {
        let call = json!({"domain": domain, "descriptors": descriptors, "hitsAddend": 1_000_000});
        let reply = block_on(post(port, "/json", &call.to_string())).unwrap();
        assert!([200, 429].contains(&reply.status), "{}", reply.body);
        assert_hidden("the response", &reply.body);
        was_denied |= reply.status == 429;
    }
    was_denied
}

fn check_gabiond(settings: &Settings) -> bool {
    let mut config = settings.value.clone();
    let mut keys = config.as_object().unwrap().keys();
    if keys.all(|key| POLICY_KEYS.contains(&key.as_str())) && !settings.source.is_gabiond_yaml {
        config["envoy_bind"] = json!("off");
        config["admin_bind"] = json!("off");
    }
    // This comes before the start, so that the test never opens a default port.
    for key in ["envoy_bind", "admin_bind"] {
        assert!(config[key].is_string(), "set {key}, if only to off");
    }
    let mut named = move_to_loopback(&mut config);
    let admin = needed(&mut config, "admin_bind", &mut named);
    let json = needed(&mut config, "json_bind", &mut named);
    let dir = settings.source.directory();
    dir.file("tested.yaml", &config.to_string());
    let command = |arguments: &[&str]| {
        let mut command = without_settings(gabiond().unwrap());
        command.current_dir(&dir.0).args(arguments);
        command
    };
    let ports = dir.0.join("ports");
    let (process, _) = block_on(launch("gabiond", command(&["tested.yaml"]), &ports)).unwrap();
    let expand = command(&["check", "--expand", "tested.yaml"]).output();
    let policy = yaml::parse_bytes("the policy", &expand.unwrap().stdout).unwrap();

    let was_denied = call_with_credential(json, &to_json(&policy));
    assert_listens_only_at(process.id(), &named);
    assert_admin_hides(admin, "", was_denied);
    if was_denied {
        process.log_line("rule=");
    }
    assert_hidden("the log", &process.log());
    was_denied
}

#[test]
fn gabiond_s_configurations_open_only_their_listeners_and_hide_credentials() {
    let denials = check_each(&all(false), check_gabiond);
    assert!(denials >= 20, "{denials}");
}

fn check_module(settings: &Settings, backend: &Backend) -> bool {
    let mut config = settings.value.clone();
    let mut named = move_to_loopback(&mut config);
    let admin = needed(&mut config, "admin_bind", &mut named);
    let dir = settings.source.directory();
    let bootstrap = backend.behind(&[plain_listener(ANY_PORT, &per_day(config.to_string()))]);
    let proxy = Proxy::start_with(&bootstrap.to_string(), |command| {
        command.arg("--disable-hot-restart").current_dir(&dir.0);
    });
    let envoy = &proxy.envoy;
    let was_denied = send_credential(envoy.listener, &texts_under(&config["bind"], &["header"]));
    named.extend([envoy.listener, envoy.admin]);
    assert_listens_only_at(envoy.process.id(), &named);
    assert_admin_hides(admin, "", was_denied);
    assert_hidden("the log", &envoy.process.log());
    was_denied
}

#[test]
fn the_module_s_configurations_open_only_their_listeners_and_hide_credentials() {
    let backend = Backend::start();
    let denials = check_each(&all(true), |settings| check_module(settings, &backend));
    assert!(denials >= 4, "{denials}");
}
