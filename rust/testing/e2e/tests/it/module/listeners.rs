//! Several listeners of one member, and listeners that are still warming.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy_config::{listener, module_filter, route, typed};
use gabion_testkit::wait::until;
use gabion_testkit::{Scratch, port};
use serde_json::{Value, json};

use crate::module::configuration::validate;
use crate::module::proxy::{Backend, Proxy, allowing, plain_listener};

/// Charges a hit at a listener, and returns what remains.
pub(super) fn remaining(at: SocketAddr) -> u64 {
    let ask = || wire::ask(at, "GET /", &[("x-user", "ann")]).ok();
    until("the listener", ask).number("x-ratelimit-remaining")
}

pub(super) fn named(name: &str, mut listener: Value) -> Value {
    listener["name"] = name.into();
    listener
}

pub(crate) fn publish(dir: &Scratch, listeners: &[Value]) {
    let typed = |each: &Value| typed("config.listener.v3.Listener", each.clone());
    let all = Value::from_iter(listeners.iter().map(typed));
    dir.replace("lds.json", &json!({"resources": all}).to_string());
}

pub(crate) fn following(backend: &Backend, dir: &Scratch) -> Proxy {
    draining_for("1", backend, dir)
}

pub(super) fn draining_for(seconds: &str, backend: &Backend, dir: &Scratch) -> Proxy {
    let mut config = backend.behind(&[]);
    let clusters = config["static_resources"]["clusters"].as_array_mut();
    clusters.unwrap().push(json!({"name": "routes"}));
    config["dynamic_resources"] =
        json!({"lds_config": {"path_config_source": {"path": dir.0.join("lds.json")}}});
    Proxy::start_with(&config.to_string(), |c| {
        _ = c.args(["--disable-hot-restart", "--drain-time-s", seconds])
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

/// To the module, two updates that Envoy applies in a row look like this one.
#[test]
fn of_two_policies_that_come_together_the_later_applies_with_a_warning() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [public, internal] = [(); 2].map(|()| port::reserve().unwrap());
    publish(&dir, &[plain_listener(public, &allowing(5))]);
    let proxy = following(&backend, &dir);
    assert_eq!(remaining(public), 4);
    let later = named("later", plain_listener(internal, &allowing(90)));
    publish(&dir, &[plain_listener(public, &allowing(20)), later]);
    assert_eq!([internal, public].map(remaining), [88, 87]);
    proxy.envoy.process.log_line("filters_disagree");
    proxy.wait_for_stat("lds.update_rejected", 0);
}

/// A listener as Envoy Gateway makes it, with a filter for each team that only its route enables.
/// Each policy's domain `edge` becomes the team's.
pub(super) fn gateway_of(address: SocketAddr, policies: &[String]) -> Value {
    let mut filters = Vec::new();
    let mut routes = Vec::new();
    for (team, policy) in policies.iter().enumerate() {
        let name = format!("team{team}");
        let mut filter = named(&name, module_filter(&policy.replace("edge", &name)));
        filter["disabled"] = true.into();
        filters.push(filter);
        let mut own = route(&format!("/{team}/"), "");
        own["typed_per_filter_config"][&name] =
            typed("config.route.v3.FilterConfig", json!({"config": {}}));
        routes.push(own);
    }
    listener(address, &filters, &routes, json!({}))
}

pub(super) fn gateway(address: SocketAddr, bursts: &[u32]) -> Value {
    gateway_of(
        address,
        &Vec::from_iter(bursts.iter().copied().map(allowing)),
    )
}

#[test]
fn a_gateway_reloads_once_for_its_teams_and_once_for_a_change() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let public = port::reserve().unwrap();
    let mut bursts = Vec::from_iter(10..40);
    publish(&dir, &[gateway(public, &bursts)]);
    let proxy = following(&backend, &dir);
    let assert_round = |round: u32, bursts: &[u32]| {
        for (team, burst) in bursts.iter().enumerate() {
            let line = format!("GET /{team}/");
            let ask = || wire::ask(public, &line, &[("x-user", "ann")]).ok();
            let left = until("the listener", ask).number("x-ratelimit-remaining");
            assert_eq!(left, u64::from(burst - round), "team {team}");
        }
    };
    let reloads = || proxy.envoy.process.log().matches("\"reloaded\"").count();
    assert_round(1, &bursts);
    bursts[7] = 100;
    publish(&dir, &[gateway(public, &bursts)]);
    until("the change", || (reloads() >= 2).then_some(()));
    assert_round(2, &bursts);
    assert_eq!(reloads(), 2);
}

#[test]
fn domains_whose_counters_do_not_fit_together_are_rejected() {
    let backend = Backend::start();
    let teams = ["a", "b", "c"].map(|domain| {
        let mut yaml = "storage: {table_bytes: 64k}\nlimits:\n".to_owned();
        for n in 0..400 {
            yaml += &format!(
                "- {{name: r{n}, domain: {domain}, rate: 1r/m, \
                 descriptors: [{{key: path, value: /{n}}}]}}\n"
            );
        }
        named(domain, plain_listener(port::reserve().unwrap(), &yaml))
    });
    let (accepted, log) = validate(&backend, &teams[..1]);
    assert!(accepted, "{log}");
    let (accepted, log) = validate(&backend, &teams);
    assert!(!accepted && log.contains("cannot share a member"), "{log}");
}

#[test]
fn another_team_derives_an_attribute_only_for_those_that_have_no_source_for_it() {
    let derived = "attributes: {user: {lookup: {from: method, values: {GET: all}}}}\n";
    let teams = [
        ("deriving", derived.to_owned() + &allowing(5)),
        ("bound", allowing(5)),
        ("unbound", allowing(5).replace("{header: x-user}", "off")),
    ];
    let addresses = [(); 3].map(|()| port::reserve().unwrap());
    let listeners = teams
        .iter()
        .zip(addresses)
        .map(|((name, yaml), at)| named(name, plain_listener(at, &yaml.replace("edge", name))));
    let backend = Backend::start();
    let proxy = Proxy::start(&backend.behind(&Vec::from_iter(listeners)));
    for at in addresses {
        assert_eq!(
            wire::ask(at, "GET /", &[("x-user", "bob")]).unwrap().status,
            200
        );
    }
    assert_eq!(addresses.map(remaining), [3, 4, 3]);
    let warning = proxy.envoy.process.log_line("derives the attribute user");
    assert!(warning.contains("the rules of unbound"), "{warning}");
}

#[test]
fn a_bad_rules_file_holds_back_only_its_own_filter() {
    let rules = |domain: &str, burst: u32| {
        format!(
            "flags: {{f: {{default: on}}}}\nlimits: [{{name: r, domain: {domain}, rate: 1r/d, \
             burst: {burst}, descriptors: [{{key: path}}]}}]"
        )
    };
    for fault in [Some("limits: [oops"), None] {
        let backend = Backend::start();
        let dir = Scratch::new();
        let [a, b, c] = [(); 3].map(|()| port::reserve().unwrap());
        let team = |name: &str, at| {
            dir.replace(name, &rules(name, 10));
            let yaml = format!(
                "response_headers: [always, all]\nrules_file: '{}'",
                dir.0.join(name).display()
            );
            named(name, plain_listener(at, &yaml))
        };
        let mut teams = vec![team("a", a), team("b", b)];
        publish(&dir, &teams);
        let proxy = following(&backend, &dir);
        let log = &proxy.envoy.process;
        let change = |name, burst| {
            dir.replace(name, &rules(name, burst));
            log.log_line(&format!("domain {name}: burst 10 -> {burst}"));
        };
        assert_eq!([a, b].map(remaining), [9, 9]);
        change("a", 20);
        match fault {
            Some(text) => dir.replace("a", text),
            None => std::fs::remove_file(dir.0.join("a")).unwrap(),
        }
        log.log_line("reload_refused");
        teams.push(team("c", c));
        publish(&dir, &teams);
        assert_eq!([c, a].map(remaining), [9, 18]);
        assert!(
            log.log_line("keeps its last good rules")
                .contains("reload_refused")
        );
        change("b", 30);
        assert_eq!([b, a].map(remaining), [28, 17]);
    }
}
