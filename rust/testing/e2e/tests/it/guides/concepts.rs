//! The rule of the concepts page, in each adapter that the page names.

use gabion::Limiter;
use gabion_testkit::http::post;
use gabion_testkit::wait::block_on;
use gabion_testkit::{Scratch, source_root};

use super::envoy::module;
use super::envoy_site::Gabiond;
use super::nginx_site::Nginx;
use super::page::per_day;
use super::traffic::{ANN, BOB, ask, exhaust};
use crate::module::proxy::Backend;

fn policy() -> String {
    let page = std::fs::read_to_string(source_root().join("docs/concepts.md")).unwrap();
    let (_, rest) = page.split_once("```yaml\n").unwrap();
    per_day(rest.split_once("```").unwrap().0.to_owned())
}

#[test]
fn both_modules_limit_each_user() {
    let backend = Backend::start();
    let assert_limits = |proxy| {
        assert_eq!(exhaust(proxy, "GET /", ANN, 100).status, 429);
        assert_eq!(ask(proxy, "GET /", BOB).status, 200);
    };
    for directive in ["gabion_domain api;", "gabion_limit per_user;"] {
        let dir = Scratch::new();
        dir.file("policy.yaml", &policy());
        let http = format!(
            "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
             gabion_bind user $http_x_user;\nserver {{ {directive} }}"
        );
        let nginx = Nginx::start_in(dir, &http, backend.0.address());
        assert_limits(nginx.address);
    }
    let settings = policy() + "bind: {user: {header: x-user}}";
    let proxy = module(&settings).start(backend.0.address(), None);
    assert_limits(proxy.envoy.listener);
}

#[test]
fn gabiond_and_the_library_limit_each_user() {
    let gabiond = Gabiond::start(&(policy() + "json_bind: 127.0.0.1:0"));
    let limiter = Limiter::builder(policy()).build().unwrap();
    let admit = |user: &str| {
        let entries = serde_json::json!([{"key": "user", "value": user}]);
        let call = serde_json::json!({"domain": "api", "descriptors": [{"entries": entries}]});
        let reply = block_on(post(gabiond.port("json"), "/json", &call.to_string()));
        [
            reply.unwrap().status == 200,
            limiter.check(&[("user", user)]).is_allowed(),
        ]
    };
    assert!((0..100).all(|_| admit("ann") == [true; 2]));
    assert_eq!(admit("ann"), [false; 2]);
    assert_eq!(admit("bob"), [true; 2]);
}
