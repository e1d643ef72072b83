//! Several listeners of one member, and listeners that are still warming.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy_config::typed;
use gabion_testkit::wait::until;
use gabion_testkit::{port, Scratch};
use serde_json::{json, Value};

use crate::module::configuration::validate;
use crate::module::proxy::{allowing, plain_listener, Backend, Proxy};

/// Charges a hit at a listener, and returns what remains.
fn remaining(at: SocketAddr) -> u64 {
    let ask = || wire::ask(at, "GET /", &[("x-user", "ann")]).ok();
    until("the listener", ask).number("x-ratelimit-remaining")
}

fn named(name: &str, mut listener: Value) -> Value {
    listener["name"] = name.into();
    listener
}

pub(crate) fn publish(dir: &Scratch, listeners: &[Value]) {
    let typed = |each: &Value| typed("config.listener.v3.Listener", each.clone());
    let all = Value::from_iter(listeners.iter().map(typed));
    dir.replace("lds.json", &json!({"resources": all}).to_string());
}

pub(crate) fn following(backend: &Backend, dir: &Scratch) -> Proxy {
    let mut config = backend.behind(&[]);
    let clusters = config["static_resources"]["clusters"].as_array_mut();
    clusters.unwrap().push(json!({"name": "routes"}));
    config["dynamic_resources"] =
        json!({"lds_config": {"path_config_source": {"path": dir.0.join("lds.json")}}});
    Proxy::start_with(&config.to_string(), |c| {
        _ = c.args(["--disable-hot-restart", "--drain-time-s", "1"])
    })
}

#[test]
fn a_listener_may_bring_another_domain_at_an_update_and_at_a_start() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [public, internal] = [(); 2].map(|()| port::reserve().unwrap());
    let first = plain_listener(public, &allowing(5));
    let batch = allowing(90).replace("edge", "batch");
    publish(&dir, std::slice::from_ref(&first));
    let proxy = following(&backend, &dir);
    assert_eq!(remaining(public), 4);
    let second = named("second", plain_listener(internal, &batch));
    publish(&dir, &[first, second]);
    assert_eq!([internal, public].map(remaining), [89, 3]);
    drop(proxy);
    let _restarted = following(&backend, &dir);
    assert_eq!([public, internal].map(remaining), [4, 89]);
}

#[test]
fn listeners_that_declare_a_flag_differently_are_rejected() {
    let with = |domain, default| {
        let flags = format!("flags: {{f: {{default: {default}}}}}\n");
        let yaml = flags + &allowing(5).replace("edge", domain);
        named(domain, plain_listener(port::reserve().unwrap(), &yaml))
    };
    let (accepted, log) = validate(&Backend::start(), &[with("a", "on"), with("b", "25%")]);
    assert!(
        !accepted && log.contains("flag f is declared differently"),
        "{log}"
    );
}

#[test]
fn another_owner_is_refused_a_domain_at_an_update_as_at_a_start() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [public, internal] = [(); 2].map(|()| port::reserve().unwrap());
    let of = |owner: &str, at, burst| {
        let yaml = format!("owner: {owner}\n{}", allowing(burst));
        let name = if at == public { "public" } else { "internal" };
        named(name, plain_listener(at, &yaml))
    };
    publish(&dir, &[of("web", public, 5)]);
    let proxy = following(&backend, &dir);
    assert_eq!(remaining(public), 4);

    let both = [of("web", public, 5), of("jobs", internal, 90)];
    let reason = "the domain edge of the member gabion, which the owner web has";
    publish(&dir, &both);
    proxy.wait_for_stat("lds.update_rejected", 1);
    proxy.envoy.process.log_line(reason);
    assert_eq!(remaining(public), 3);
    let (accepted, log) = validate(&backend, &both);
    assert!(!accepted && log.contains(reason), "{log}");

    publish(&dir, &[of("web", public, 5), of("[]", internal, 90)]);
    proxy.wait_for_stat("lds.update_rejected", 2);
    proxy.envoy.process.log_line("a filter without an owner");

    publish(&dir, &[of("[shop, web]", public, 20)]);
    proxy.envoy.process.log_line("reloaded");
    assert_eq!(remaining(public), 17);
}

#[test]
fn a_warming_listener_changes_nothing_until_it_serves() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [public, late] = [(); 2].map(|()| port::reserve().unwrap());
    let first = plain_listener(public, &allowing(5));
    publish(&dir, std::slice::from_ref(&first));
    let proxy = following(&backend, &dir);
    assert_eq!(remaining(public), 4);

    // Its routes come from a cluster that has no endpoints.
    let mut warming = named("late", plain_listener(late, &allowing(90)));
    let manager = &mut warming["filter_chains"][0]["filters"][0]["typed_config"];
    manager.as_object_mut().unwrap().remove("route_config");
    let api = json!({"api_type": "REST", "cluster_names": ["routes"], "refresh_delay": "1s"});
    let source = json!({"api_config_source": api, "initial_fetch_timeout": "0s"});
    manager["rds"] = json!({"route_config_name": "late", "config_source": source});
    publish(&dir, &[first.clone(), warming]);
    proxy.wait_for_stat("listener_manager.total_listeners_warming", 1);
    // The statistics are copied by the thread that would have applied the rules.
    assert_eq!(remaining(public), 3);
    proxy.wait_for_stat("gabion_requests.decision.allowed", 2);
    assert_eq!(remaining(public), 2);
    assert!(!proxy.envoy.process.log().contains("reloaded"));

    let ready = named("late", plain_listener(late, &allowing(90)));
    publish(&dir, &[first, ready]);
    assert_eq!([late, public].map(remaining), [86, 85]);
    proxy.envoy.process.log_line("filters_superseded");
}
