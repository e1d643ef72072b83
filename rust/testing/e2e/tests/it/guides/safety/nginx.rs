//! The configurations of nginx: whole files, and parts of `http`.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gabion_testkit::port::reserve;

use super::sources::{self, Source, local};
use super::*;
use crate::examples::sharing::NGINX_ADMIN;
use crate::guides::nginx_site::Nginx;
use crate::guides::page::per_day;
use crate::module::proxy::Backend;

/// The directives that the test sets itself, or that would reach other machines.
const REMOVED: [&str; 16] = [
    "listen",
    "proxy_pass",
    "daemon",
    "pid",
    "error_log",
    "worker_processes",
    "include",
    "client_body_temp_path",
    "proxy_temp_path",
    "fastcgi_temp_path",
    "uwsgi_temp_path",
    "scgi_temp_path",
    "gabion_peers",
    "gabion_discovery_dns",
    "gabion_discovery_service_allow",
    "gabion_discovery_kubernetes",
];

/// Replaces each directive `name`, with its arguments, by `new`.
fn replace_directive(text: &str, name: &str, new: &str) -> String {
    let mut result = String::new();
    for statement in text.split_inclusive([';', '{', '}']) {
        let directive = statement.trim_start();
        if directive.split(' ').next() == Some(name) {
            result += &statement[..statement.len() - directive.len()];
            result += new;
        } else {
            result += statement;
        }
    }
    result
}

fn on_loopback(source: &Source, gossip: SocketAddr) -> String {
    let text = local(&source.text).replace("/usr/lib/nginx/", "");
    let lines = text.lines().filter_map(|line| line.split('#').next());
    // Not every system has the Lua module. `llm_gateway::lua` runs those lines.
    let lines = lines.filter(|line| !line.contains("lua_") && !line.contains("ndk_http_module"));
    let mut text = Vec::from_iter(lines).join("\n").trim().to_owned();
    for name in REMOVED {
        text = replace_directive(&text, name, "");
    }
    let bind = format!("gabion_gossip_bind {gossip};");
    replace_directive(&text, "gabion_gossip_bind", &bind)
}

/// The request headers that a configuration reads.
fn headers(text: &str) -> BTreeSet<String> {
    let names = text.split("$http_").skip(1).filter_map(|rest| {
        let mut words = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        Some(words.next()?.replace('_', "-"))
    });
    names.collect()
}

fn check(source: &Source, upstream: SocketAddr) -> bool {
    let gossip = reserve().unwrap();
    let mut text = on_loopback(source, gossip);
    if !text.contains("_zone ") {
        text = format!("gabion_limit_zone zone=gabion:1m;\n{text}");
    }
    // Without a rule, nginx would not bind its gossip port.
    let has_rules = text.contains("rate=") || text.contains("gabion_rules_file");
    if !has_rules && !text.contains("load_module") && text.contains("gossip_bind") {
        text += "\ngabion_limit_rule any $remote_addr rate=1r/d;";
    }
    if !text.contains("server {") {
        text += "\nserver { }";
    }
    // These rules delay requests, key on the address, and log exactly as nginx's `limit_req` does.
    let has_limit_req = text.contains("gabion_limit_req_zone");
    if !has_limit_req {
        text = per_day(text);
    }
    let nginx = Nginx::start_in(source.directory(), &text, upstream);
    let mut named = vec![nginx.address, nginx.admin];
    if text.contains("gabion_gossip_bind") {
        named.push(gossip);
    }
    let was_denied = !has_limit_req && send_credential(nginx.address, &headers(&text));
    assert_listens_only_at(nginx.process.id(), &named);
    assert_admin_hides(nginx.admin, NGINX_ADMIN, was_denied);
    if was_denied {
        wait_for("the denial", || {
            nginx.dir.read("error.log").contains("request_rejected")
        });
    }
    assert_hidden("the error log", &nginx.dir.read("error.log"));
    // A fragment leaves it to the reader to apply its rules.
    if source.text.contains("server {") {
        let log = nginx.process.log() + &nginx.dir.read("error.log");
        assert!(!log.contains("config_warning"), "{log}");
    }
    was_denied
}

#[test]
fn nginx_s_configurations_open_only_their_listeners_and_hide_credentials() {
    let backend = Backend::start();
    let mut found = sources::find("conf", "nginx");
    found.retain(|source| source.text.contains("gabion_"));
    let all = Vec::from_iter(found.into_iter().map(|own| (own.name.clone(), own)));
    let denials = check_each(&all, |source| check(source, backend.0.address()));
    assert!(denials >= 10, "{denials}");
}
