//! Rules and bindings that change apart, or come from different filters.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{Scratch, port};

use crate::module::listeners::{draining_for, following, gateway_of, publish};
use crate::module::proxy::{Backend, plain_listener};

fn binding(names: &[&str]) -> String {
    let all = Vec::from_iter(names.iter().map(|name| format!("{name}: {{header: x-id}}")));
    format!("response_headers: always\nbind: {{{}}}\n", all.join(", "))
}

fn rule(domain: &str, key: &str, burst: u64) -> String {
    format!(
        "limits: [{{name: r, domain: {domain}, rate: {burst}r/d, burst: {burst}, \
         descriptors: [{{key: {key}}}]}}]"
    )
}

fn status(at: SocketAddr, team: usize) -> u16 {
    let ask = || wire::ask(at, &format!("GET /{team}/"), &[("x-id", "ann")]).ok();
    until("the listener", ask).status
}

#[test]
fn a_draining_filter_that_lacks_a_new_attribute_is_reported() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let update = |key, burst| {
        let yaml = binding(&[key]) + &rule("edge", key, burst);
        publish(&dir, &[plain_listener(at, &yaml)]);
    };
    update("user", 1_000_000);
    let proxy = draining_for("3600", &backend, &dir);
    assert_eq!(status(at, 0), 200);
    let mut open = Connection::to(at).unwrap();
    open.get("/").unwrap();
    update("org", 1);
    wait_for("the new rule", || status(at, 0) == 429);
    open.get("/").unwrap();
    proxy.envoy.process.log_line("does not bind org");
}

#[test]
fn a_rules_file_is_checked_against_the_latest_bindings() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let file = dir.file("policy.yaml", &rule("edge", "user", 1_000_000));
    let update = |names: &[&str]| {
        let yaml = format!("{}rules_file: {file:?}", binding(names));
        publish(&dir, &[plain_listener(at, &yaml)]);
    };
    update(&["user"]);
    let proxy = following(&backend, &dir);
    update(&["user", "org"]);
    proxy.wait_for_stat("lds.update_success", 2);
    dir.replace("policy.yaml", &rule("edge", "org", 1));
    wait_for("the new rule", || status(at, 0) == 429);
}

#[test]
fn a_team_s_first_rule_applies_and_a_missing_binding_is_reported() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let file = dir.file("policy.yaml", "limits: []");
    let teams = [
        format!("{}domain: new\nrules_file: {file:?}", binding(&["user"])),
        "domain: old\nlimits: []".to_owned(),
        binding(&["org"]) + &rule("old", "org", 9),
    ];
    publish(&dir, &[gateway_of(at, &teams)]);
    let proxy = following(&backend, &dir);
    assert_eq!([2, 1, 0].map(|team| status(at, team)), [200; 3]);
    proxy
        .envoy
        .process
        .log_line("domain old but does not bind org");
    dir.replace("policy.yaml", &rule("new", "user", 1));
    wait_for("the first rule", || status(at, 0) == 429);
}

#[test]
fn a_cost_that_no_rule_takes_is_reported() {
    let yaml = binding(&["user"]) + "estimate: 5\n" + &rule("edge", "user", 9);
    let backend = Backend::start();
    backend
        .plain(&yaml)
        .envoy
        .process
        .log_line("apply only to rules with reserve");
}

#[test]
fn a_denial_keeps_its_headers_through_an_earlier_filter() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let [mut outer, inner] = [("outer", 99), ("inner", 1)].map(|(domain, burst)| {
        plain_listener(at, &(binding(&["user"]) + &rule(domain, "user", burst)))
    });
    let path = "/filter_chains/0/filters/0/typed_config/http_filters";
    let filters = outer.pointer_mut(path).unwrap().as_array_mut().unwrap();
    filters.insert(1, inner.pointer(path).unwrap()[0].clone());
    publish(&dir, &[outer]);
    let _proxy = following(&backend, &dir);
    assert_eq!(status(at, 0), 200);
    let denial = wire::ask(at, "GET /", &[("x-id", "ann")]).unwrap();
    assert_eq!(
        (denial.status, denial.number("x-ratelimit-remaining")),
        (429, 0)
    );
}

#[test]
fn a_shared_rules_file_is_checked_against_every_filter() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let file = dir.file("policy.yaml", &rule("edge", "user", 9));
    let teams = [&["user"][..], &["user", "org"]]
        .map(|names| format!("{}rules_file: {file:?}", binding(names)));
    publish(&dir, &[gateway_of(at, &teams)]);
    let proxy = following(&backend, &dir);
    assert_eq!([0, 1].map(|team| status(at, team)), [200; 2]);
    dir.replace("policy.yaml", &rule("edge", "org", 1));
    proxy
        .envoy
        .process
        .log_line("another filter with this rules_file cannot run it");
}

#[test]
fn a_denial_of_envoy_s_own_limiter_keeps_its_headers() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let mut listener = plain_listener(at, &(binding(&["user"]) + &rule("edge", "user", 99)));
    let always = serde_json::json!({"default_value": {"numerator": 100}});
    let kind = "envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit";
    let local = serde_json::json!({"name": "local", "typed_config": {
        "@type": format!("type.googleapis.com/{kind}"),
        "stat_prefix": "local",
        "token_bucket": {"max_tokens": 1, "fill_interval": "3600s"},
        "filter_enabled": always,
        "filter_enforced": always,
        "enable_x_ratelimit_headers": "DRAFT_VERSION_03",
    }});
    let path = "/filter_chains/0/filters/0/typed_config/http_filters";
    let filters = listener.pointer_mut(path).unwrap().as_array_mut().unwrap();
    filters.insert(1, local);
    publish(&dir, &[listener]);
    let _proxy = following(&backend, &dir);
    assert_eq!(status(at, 0), 200);
    let denial = wire::ask(at, "GET /", &[("x-id", "ann")]).unwrap();
    assert_eq!(
        (denial.status, denial.number("x-ratelimit-remaining")),
        (429, 0)
    );
}
