//! The guides' configurations for Envoy, with gabiond and with the module.

use std::net::SocketAddr;

use gabion_testkit::Scratch;
use gabion_testkit::port::reserve;
use gabion_testkit::wait::wait_for;

use super::envoy_site::{Gabiond, Parts, filters_of, whole};
use super::page::{blocks, example};
use super::traffic::*;
use crate::examples::common::replaced;
use crate::examples::sharing::{Adapter, assert_shared};
use crate::module::proxy::{Backend, Proxy};

blocks! {
    FIRST: "envoy", "name: per_ip";
    FILTER: "envoy", "http_filters:";
    FAILED_LOGINS: "reference/envoy", "name: failed_logins";
    SECOND_CALL: "reference/envoy", "%RESPONSE_CODE%";
    RUNTIME: "reference/envoy", "layered_runtime:";
    TIMEOUTS: "reference/envoy", "max_stream_duration";
    COST: "reference/envoy", "hits_addend: {number: 5}";
    ALL_ATTRIBUTES: "reference/envoy", "skip_if_absent";
    BUDGET: "reference/envoy", "%RESP(x-tokens-used)%";
    MODULE_FILTER: "reference/envoy-module", "filter_name: gabion";
    MODULE: "envoy-module", "http_filters:";
    MODULE_PEERS: "envoy-module", "discovery:";
    MODULE_OFF: "envoy-module", "domain: off";
    MODULE_API_KEY: "reference/envoy-module", "x-api-key";
    MODULE_ROUTE: "reference/envoy-module", "typed_per_filter_config:";
    MODULE_TOKENS: "in-flight", "estimate: 4000";
    BAN: "bans", "ban_after: 20";
    IN_FLIGHT: "in-flight", "json_bind";
    IN_FLIGHT_ROUTE: "reference/in-flight", "typed_per_filter_config:";
    SHARED: "policies", "bind: {user";
    SHARED_POLICY: "policies", "failed_logins";
    CHART_POLICY: "kubernetes", "limits:";
    RATELIMIT_FILE: "migrate-ratelimit", "requests_per_unit";
    CLUSTERING: "migrate-ratelimit", "GABION_GOSSIP_BIND";
}

/// The Envoy of the guide to gabiond.
fn by_address(backend: &Backend, gabiond: &Gabiond) -> Proxy {
    let file = example("envoy/envoy.yaml");
    assert_eq!(filters_of(&file), FILTER.text());
    whole(&file, backend.0.address(), Some(gabiond))
}

/// A route that also calls gabiond at the end of each stream.
fn calling_twice(route: String) -> Parts {
    Parts {
        filters: FILTER.text(),
        route,
        bootstrap: RUNTIME.text(),
        ..Parts::default()
    }
}

/// The module's filter from its guide, with other settings.
pub(super) fn module(settings: &str) -> Parts {
    let filters = filters_of(&MODULE.text());
    let (head, _) = filters.split_once("value: |").unwrap();
    Parts {
        filters: format!("{head}value: {}", serde_json::json!(settings)),
        ..Parts::default()
    }
}

/// Waits until gabiond has answered this many of Envoy's calls.
pub(super) fn await_calls(envoy: &Proxy, calls: u64) {
    envoy.wait_for_stat("cluster.gabion.upstream_rq_200", calls);
}

#[test]
fn the_first_rules_limit_each_address_through_gabiond() {
    let backend = Backend::start();
    for (block, limit) in [(FIRST, 100), (CHART_POLICY, 600)] {
        let gabiond = Gabiond::start(&block.text());
        let proxy = by_address(&backend, &gabiond);
        assert_limits_each_address(proxy.envoy.listener, "GET /", limit);
    }
}

#[test]
fn an_address_is_banned_at_its_twentieth_denial() {
    let backend = Backend::start();
    let gabiond = Gabiond::start(&BAN.text());
    let proxy = by_address(&backend, &gabiond);
    assert_bans(proxy.envoy.listener, 50, 20, || {
        let token = [("authorization", gabion_testkit::token::bearer())];
        let bans = ask(gabiond.port("admin"), "GET /bans", &token);
        bans.body.contains("127.0.0.1")
    });
}

#[test]
fn an_address_gets_five_failed_logins_through_gabiond() {
    let backend = Backend::start();
    let gabiond = Gabiond::start(&FAILED_LOGINS.text());
    let parts = calling_twice(SECOND_CALL.text() + &TIMEOUTS.text());
    let proxy = parts.start(backend.0.address(), Some(&gabiond));
    let mut calls = 0;
    let mut login = |answer: &str| {
        let answer = ask(proxy.envoy.listener, "POST /login", &[("x-answer", answer)]);
        calls += 2;
        await_calls(&proxy, calls);
        answer.status
    };
    assert_eq!(["200"; 9].map(&mut login), [200; 9]);
    assert_eq!(["401"; 6].map(login), [401, 401, 401, 401, 401, 429]);
}

#[test]
fn the_route_for_gabiond_holds_slots_and_charges_tokens() {
    // Envoy ignores a cost above 1,000,000,000.
    let gabiond = Gabiond::start(&replaced(IN_FLIGHT.text(), &[("30G/mo", "3G/mo")]));
    let upstream = Silent::start();
    let proxy = calling_twice(IN_FLIGHT_ROUTE.text()).start(upstream.address(), Some(&gabiond));
    let address = proxy.envoy.listener;
    let held = [(); 4].map(|()| upstream.hold(address, "/"));
    assert_eq!(ask(address, "GET /", ANN).status, 429);
    for request in held {
        assert_eq!(request.respond("x-tokens-used: 1"), 200);
    }
    await_calls(&proxy, 9);
    for request in [(); 3].map(|()| upstream.hold(address, "/")) {
        assert_eq!(request.respond("x-tokens-used: 1000000000"), 200);
    }
    await_calls(&proxy, 15);
    assert_eq!(ask(address, "GET /", ANN).status, 429);
}

#[test]
fn a_route_s_cost_of_five_admits_a_fifth_of_the_limit() {
    let backend = Backend::start();
    let gabiond = Gabiond::start(&FIRST.text());
    let proxy = calling_twice(COST.text()).start(backend.0.address(), Some(&gabiond));
    assert_limits_each_address(proxy.envoy.listener, "GET /", 20);
}

#[test]
fn a_rule_picks_its_attribute_from_one_descriptor() {
    let backend = Backend::start();
    let rule = "{name: r, domain: edge, by: user, rate: 3r/y}";
    let gabiond = Gabiond::start(&format!("limits: [{rule}]"));
    let parts = Parts {
        filters: FILTER.text(),
        host: ALL_ATTRIBUTES.text(),
        ..Parts::default()
    };
    let proxy = parts.start(backend.0.address(), Some(&gabiond));
    for user in [ANN, BOB] {
        assert_eq!(exhaust(proxy.envoy.listener, "GET /", user, 3).status, 429);
    }
}

#[test]
fn a_budget_without_an_estimate_denies_once_it_is_spent() {
    let rule = "{name: r, domain: edge, descriptors: [{key: user}], rate: 500r/y}";
    let gabiond = Gabiond::start(&format!("limits: [{rule}]"));
    let upstream = Silent::start();
    let proxy = calling_twice(BUDGET.text()).start(upstream.address(), Some(&gabiond));
    for calls in [2, 4] {
        let request = upstream.hold(proxy.envoy.listener, "/");
        assert_eq!(request.respond("x-tokens-used: 300"), 200);
        await_calls(&proxy, calls);
    }
    assert_eq!(ask(proxy.envoy.listener, "GET /", ANN).status, 429);
}

#[test]
fn the_reference_s_filter_limits_each_address() {
    let backend = Backend::start();
    let parts = Parts {
        filters: format!("http_filters:\n{}", MODULE_FILTER.text()).replace("9090", "0"),
        ..Parts::default()
    };
    let proxy = parts.start(backend.0.address(), None);
    assert_limits_each_address(proxy.envoy.listener, "GET /", 100);
}

#[test]
fn the_module_s_filter_limits_each_user() {
    let backend = Backend::start();
    let proxy = whole(&MODULE.text(), backend.0.address(), None);
    for user in [ANN, BOB] {
        assert_eq!(
            exhaust(proxy.envoy.listener, "GET /", user, 100).status,
            429
        );
    }
}

#[test]
fn the_module_s_binding_limits_each_api_key() {
    let backend = Backend::start();
    let proxy = module(&MODULE_API_KEY.text()).start(backend.0.address(), None);
    for key in ["one", "two"] {
        let denied = exhaust(proxy.envoy.listener, "GET /", &[("x-api-key", key)], 100);
        assert_eq!(denied.status, 429);
    }
}

#[test]
fn two_modules_share_a_user_s_limit() {
    let backend = Backend::start();
    let gossip = [(); 2].map(|()| reserve().unwrap());
    let peers = format!("{}, {}", gossip[0], gossip[1]);
    let proxies = gossip.map(|own| {
        let changes = [
            ("127.0.0.1:9090", "127.0.0.1:0"),
            ("0.0.0.0:7946", &own.to_string()),
            ("10.0.0.7:7946, 10.0.0.8:7946", &peers),
        ];
        module(&replaced(MODULE_PEERS.text(), &changes)).start(backend.0.address(), None)
    });
    let adapters = proxies.each_ref().map(|proxy| {
        let bound = proxy.envoy.process.log_line("admin_bound");
        Adapter {
            listener: proxy.envoy.listener,
            admin: bound.rsplit("addr=").next().unwrap().parse().unwrap(),
            admin_path: "",
        }
    });
    let query = "domain=api&descriptor=user=ann";
    assert_shared(adapters, 100, query, |to| ask(to, "GET /", ANN));
}

#[test]
fn a_route_turns_the_module_off() {
    let backend = Backend::start();
    let parts = Parts {
        filters: filters_of(&MODULE.text()).replace("9090", "0"),
        route: MODULE_OFF.text(),
        ..Parts::default()
    };
    let proxy = parts.start(backend.0.address(), None);
    assert_eq!(exhaust(proxy.envoy.listener, "GET /", ANN, 100).status, 200);
}

#[test]
fn the_module_runs_out_of_slots_and_then_of_tokens() {
    let upstream = Silent::start();
    let proxy = module(&MODULE_TOKENS.text()).start(upstream.address(), None);
    let address = proxy.envoy.listener;
    let limit_that_denies = || {
        let denied = ask(address, "GET /", ANN);
        assert_eq!(denied.status, 429);
        denied.number("x-ratelimit-limit")
    };
    let held = [(); 2].map(|()| upstream.hold(address, "/"));
    limit_that_denies();
    let finish = |request: InFlight| assert_eq!(request.respond("x-tokens-used: 1250"), 200);
    held.into_iter().for_each(finish);
    for _ in 0..3 {
        proxy.wait_for_stat("http.edge.downstream_rq_active", 0);
        finish(upstream.hold(address, "/"));
    }
    proxy.wait_for_stat("http.edge.downstream_rq_active", 0);
    assert_eq!(limit_that_denies(), 10_000);
}

#[test]
fn the_module_s_route_reserves_its_estimate_and_charges_the_cost() {
    let tokens = "{name: tokens, domain: llm, descriptors: [{key: user}], reserve: true";
    let rules = format!("        - {tokens}, rate: 10000r/d}}\n        domain: api\n");
    let parts = Parts {
        filters: filters_of(&MODULE.text()).replace("9090", "0") + &rules,
        route: MODULE_ROUTE.text(),
        ..Parts::default()
    };
    let upstream = Silent::start();
    let proxy = parts.start(upstream.address(), None);
    let address = proxy.envoy.listener;
    let [first, _second] = [(); 2].map(|()| upstream.hold(address, "/"));
    assert_eq!(ask(address, "GET /", ANN).status, 429);
    assert_eq!(first.respond("x-tokens-used: 1"), 200);
    proxy.wait_for_stat("http.edge.downstream_rq_active", 1);
    let _third = upstream.hold(address, "/");
    assert_eq!(ask(address, "GET /", ANN).status, 429);
}

/// Checks a proxy that has loaded the policy of `policies.md`.
pub(super) fn assert_shared_policy(proxy: SocketAddr) {
    for client in ["192.0.2.1", "192.0.2.2"] {
        let wrong = [("x-forwarded-for", client), ("x-answer", "401")];
        assert_eq!(exhaust(proxy, "POST /login", &wrong, 10).status, 429);
    }
    assert_eq!(exhaust(proxy, "GET /", ANN, 2_000).status, 429);
    let ultimate = [("x-user", "bob"), ("x-plan", "ultimate")];
    assert_eq!(exhaust(proxy, "GET /", &ultimate, 2_000).status, 200);
}

#[test]
fn the_shared_policy_limits_failed_logins_and_users_in_the_module() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let policy = dir.file("policy.yaml", &SHARED_POLICY.text());
    let path = policy.to_str().unwrap();
    let parts = module(&replaced(SHARED.text(), &[("policy.yaml", path)]));
    let proxy = parts.start(backend.0.address(), None);
    assert_shared_policy(proxy.envoy.listener);
}

#[test]
fn the_variables_for_replicas_of_ratelimit_make_them_share_a_limit() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let file = replaced(RATELIMIT_FILE.text(), &[("minute", "day")]);
    dir.file("edge.yaml", &file);
    let config = format!("reference: {{directory: '{}'}}", dir.0.display());
    let [one, two] = [(); 2].map(|()| reserve().unwrap());
    let replicas = [(one, two), (two, one)].map(|(own, peer)| {
        let changes = [
            ("0.0.0.0:7946", &*own.to_string()),
            (
                "ratelimit-peers:7946",
                &format!("localhost:{}", peer.port()),
            ),
        ];
        let variables = replaced(CLUSTERING.text(), &changes);
        let variables = variables.lines().map(|line| line.split_once('=').unwrap());
        let gabiond = Gabiond::start_with(&config, variables);
        let proxy = by_address(&backend, &gabiond);
        (proxy, gabiond)
    });
    let adapters = replicas.each_ref().map(|(proxy, gabiond)| {
        let admin = gabiond.port("admin");
        wait_for("readiness", || ask(admin, "GET /readyz", &[]).status == 200);
        Adapter {
            listener: proxy.envoy.listener,
            admin,
            admin_path: "",
        }
    });
    let query = "domain=edge&descriptor=remote_address=127.0.0.1";
    assert_shared(adapters, 100, query, |to| ask(to, "GET /", &[]));
}
