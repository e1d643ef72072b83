//! Edits of the files that several filters read.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::wait::wait_for;
use gabion_testkit::{Scratch, port};

use crate::module::listeners::{draining_for, gateway_of, publish};
use crate::module::proxy::Backend;

fn rules(domains: &[(&str, u64)]) -> String {
    let rules = domains.iter().map(|(domain, rate)| {
        format!(
            "{{name: r, domain: {domain}, match: request, rate: {rate}r/d, \
             descriptors: [{{key: method}}]}}"
        )
    });
    format!("limits: [{}]", Vec::from_iter(rules).join(", "))
}

/// A filter with the files of these names, and further `settings`.
fn filter(dir: &Scratch, files: &[&str], settings: &str) -> String {
    let paths = Vec::from_iter(files.iter().map(|name| dir.0.join(name)));
    format!("admin_bind: 127.0.0.1:0\nresponse_headers: always\nrules_file: {paths:?}\n{settings}")
}

fn wait_for_limits(at: SocketAddr, limits: &[u64]) {
    for (team, limit) in limits.iter().enumerate() {
        wait_for(&format!("team {team} to have the limit {limit}"), || {
            let response = wire::ask(at, &format!("GET /{team}/"), &[]);
            response.is_ok_and(|response| {
                response.header("x-ratelimit-limit") == Some(&limit.to_string())
            })
        });
    }
}

// spec: rel-6
#[test]
fn a_bad_file_holds_back_no_file_that_its_filter_shares() {
    for bad_file in ["a", "b"] {
        let backend = Backend::start();
        let dir = Scratch::new();
        let at = port::reserve().unwrap();
        dir.replace("common", &rules(&[("common", 100)]));
        let filters = ["a", "b"].map(|name| {
            dir.replace(name, &rules(&[(name, 1)]));
            filter(&dir, &["common", name], "domain: common")
        });
        publish(&dir, &[gateway_of(at, &filters)]);
        let proxy = draining_for("3600", &backend, &dir);
        wait_for_limits(at, &[100, 100]);
        dir.replace(bad_file, "limits: [oops");
        assert_eq!(proxy.admin("POST /reload", &[]).status, 409);
        dir.replace("common", &rules(&[("common", 200)]));
        wait_for_limits(at, &[200, 200]);
    }
}

// spec: rel-6
#[test]
fn two_owners_can_swap_domains_although_neither_edit_is_valid_alone() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    dir.replace("a", &rules(&[("a", 100), ("x", 1)]));
    dir.replace("b", &rules(&[("b", 200), ("y", 1)]));
    let filters =
        ["a", "b"].map(|name| filter(&dir, &[name], &format!("owner: {name}\ndomain: {name}")));
    publish(&dir, &[gateway_of(at, &filters)]);
    let proxy = draining_for("3600", &backend, &dir);
    wait_for_limits(at, &[100, 200]);
    dir.replace("a", &rules(&[("a", 101), ("y", 1)]));
    assert_eq!(proxy.admin("POST /reload", &[]).status, 409);
    wait_for_limits(at, &[100, 200]);
    dir.replace("b", &rules(&[("b", 201), ("x", 1)]));
    wait_for_limits(at, &[101, 201]);
}

#[test]
fn a_file_can_change_while_its_filter_without_an_owner_drains() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let update = |settings| publish(&dir, &[gateway_of(at, &[filter(&dir, &["a"], settings)])]);
    dir.replace("a", &rules(&[("a", 100)]));
    update("domain: a");
    let proxy = draining_for("3600", &backend, &dir);
    wait_for_limits(at, &[100]);
    update("domain: a\nowner: first");
    proxy.wait_for_stat("lds.update_success", 2);
    dir.replace("a", &rules(&[("a", 101), ("added", 1)]));
    wait_for_limits(at, &[101]);
    let log = proxy.envoy.process.log();
    assert!(!log.contains("reload_refused"), "{log}");
}

// spec: rel-6
#[test]
fn each_reload_reads_the_gossip_keys() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let key = format!("1:{}", "0123456789abcdef".repeat(4));
    let keys = dir.file("keys", &key);
    let gossip = format!("gossip: {{bind: 127.0.0.1:0, auth_key_file: {keys:?}}}");
    dir.replace("a", &rules(&[("a", 100)]));
    let proxy = backend.plain(&filter(&dir, &["a"], &gossip));
    dir.replace("keys", "short");
    let refusal = proxy.envoy.process.log_line("reload_refused");
    assert!(refusal.contains("gossip.auth_key_file"), "{refusal}");
    dir.replace("keys", &key);
    assert_eq!(proxy.admin("POST /reload", &[]).status, 200);
}
