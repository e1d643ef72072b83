//! What several teams' filters do to each other's start, files and warnings.

use std::net::{SocketAddr, TcpListener};

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::wait::wait_for;
use gabion_testkit::{Scratch, port};

use crate::module::listeners::{draining_for, following, gateway_of, publish};
use crate::module::proxy::{Backend, allowing};

const ADMIN: &str = "admin_bind: 127.0.0.1:0\n";

fn wait_for_limit(at: SocketAddr, team: usize, limit: u32) {
    wait_for(&format!("team {team} to have the limit {limit}"), || {
        let response = wire::ask(at, &format!("GET /{team}/"), &[("x-user", "ann")]);
        response.is_ok_and(|own| own.header("x-ratelimit-limit") == Some(&limit.to_string()))
    });
}

#[test]
fn a_member_waits_for_the_list_of_any_team() {
    let backend = Backend::start();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for listing_team in 0..2 {
        let dir = Scratch::new();
        let mut policies = [(); 2].map(|()| format!("{ADMIN}{}", allowing(5)));
        policies[listing_team] += &format!(
            "attributes: {{plan: {{lookup: {{from: user, url: 'http://{}/', timeout: 5m, \
             copy_dir: {:?}}}}}}}",
            silent.local_addr().unwrap(),
            dir.0
        );
        publish(&dir, &[gateway_of(port::reserve().unwrap(), &policies)]);
        let proxy = following(&backend, &dir);
        assert_eq!(proxy.admin("GET /readyz", &[]).status, 503);
    }
}

#[test]
fn an_accepted_update_applies_without_the_admin_token() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let public = port::reserve().unwrap();
    let token = dir.file("token", &"0123456789abcdef".repeat(4));
    let update = |burst| {
        let policy = format!("{ADMIN}admin_token_file: {token:?}\n{}", allowing(burst));
        publish(&dir, &[gateway_of(public, &[policy])]);
    };
    update(10);
    let _proxy = draining_for("3600", &backend, &dir);
    wait_for_limit(public, 0, 10);
    update(20);
    wait_for_limit(public, 0, 20);

    std::fs::remove_file(&token).unwrap();
    update(10);
    wait_for_limit(public, 0, 10);
}

#[test]
fn a_rules_file_that_named_another_teams_domain_can_be_corrected() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let public = port::reserve().unwrap();
    let write_rules = |domain: &str| {
        let rule = format!("name: r, domain: {domain}, descriptors: [{{key: path}}], rate: 7r/d");
        dir.replace("rules", &format!("limits: [{{{rule}}}]"));
    };
    write_rules("own");
    let file = dir.0.join("rules");
    let with_file = format!("response_headers: always\nrules_file: {file:?}");
    let inline = allowing(20).replace("key: user", "key: path");
    publish(&dir, &[gateway_of(public, &[with_file, inline])]);
    let _proxy = following(&backend, &dir);
    wait_for_limit(public, 0, 7);
    wait_for_limit(public, 1, 20);

    write_rules("team1");
    wait_for_limit(public, 0, 20);
    write_rules("own");
    wait_for_limit(public, 0, 7);
}

#[test]
fn a_filter_without_a_domain_says_so_once_there_are_several() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let public = port::reserve().unwrap();
    let policies = ["limits: []".to_owned(), allowing(5), allowing(6)];
    publish(&dir, &[gateway_of(public, &policies)]);
    let proxy = following(&backend, &dir);
    assert_eq!(proxy.get("/0/", &[]).status, 200);
    proxy.envoy.process.log_line("unknown_domain");
}

#[test]
fn member_settings_disagree_only_if_an_update_leaves_them_different() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let public = port::reserve().unwrap();
    let update = |megabytes: [u32; 2], burst| {
        let policies =
            megabytes.map(|own| format!("storage: {{table_bytes: {own}m}}\n{}", allowing(burst)));
        publish(&dir, &[gateway_of(public, &policies)]);
    };
    update([8, 8], 10);
    let proxy = draining_for("3600", &backend, &dir);
    let log = &proxy.envoy.process;
    wait_for_limit(public, 0, 10);
    wait_for_limit(public, 1, 10);
    update([16, 16], 20);
    wait_for_limit(public, 0, 20);
    wait_for_limit(public, 1, 20);
    assert!(!log.log().contains("filters_disagree"), "{}", log.log());

    update([16, 8], 30);
    log.log_line("only one's apply");
}
