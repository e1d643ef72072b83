//! The guide to staying under another API's limit.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use gabion_testkit::http::{get_json, post};
use gabion_testkit::process::Process;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{block_on, wait_for};
use gabion_testkit::{Scratch, source_root};
use serde_json::{Value, json};

use super::envoy_site::Gabiond;
use super::nginx_site::Nginx;
use super::page::blocks;
use super::traffic::ask;
use crate::examples::common::replaced;
use crate::examples::sharing::NGINX_ADMIN;
use crate::module::proxy::Backend;

blocks! {
    GABIOND: "outbound", "json_bind";
    NGINX: "outbound", "queue_fair_by";
    PAUSE: "outbound", "vendor_pause";
    PAUSE_NGINX: "outbound", "gabion_rules_file";
}

/// A turn comes every 15 minutes, so two fit into the timeout.
const SLOWER: &[(&str, &str)] = &[("10r/s", "4r/h"), ("30s", "40m")];

/// A pause outlasts the test, and still fits into the timeout.
const LONG_PAUSE: &[(&str, &str)] = &[("10s", "20m"), ("1s", "1m"), ("30s", "40m")];
const SHORT_PAUSE: &[(&str, &str)] = &[("10s", "1000ms"), ("1s", "100ms")];
const SHORT_PAUSE_AT_LEAST: Duration = Duration::from_millis(900);

fn queue(admin: SocketAddr, path: &str) -> Value {
    let mut snapshot = block_on(get_json(admin, &format!("{path}/snapshot"))).unwrap();
    snapshot["rules"][0]["queue"].take()
}

fn worker(gabiond: &Gabiond, dir: &Scratch, tenant: &str, calls: &str) -> Process {
    let mut command = Command::new("python3");
    command.arg(source_root().join("examples/workers/worker.py"));
    command.args([tenant, calls]);
    command.env("GABIOND_URL", format!("http://{}", gabiond.port("json")));
    Process::start("worker", command, &dir.0, "install python3").unwrap()
}

#[test]
fn a_noisy_tenant_s_workers_leave_a_turn_for_a_quiet_one() {
    let gabiond = Gabiond::start(&replaced(GABIOND.as_written(), SLOWER));
    let queue = || queue(gabiond.port("admin"), "");
    let dirs = [(); 3].map(|()| Scratch::new());
    let _noisy = [0, 1].map(|number| worker(&gabiond, &dirs[number], "noisy", "2"));
    wait_for("the waiters", || queue()["waiting"] == 2);
    let entries = json!([{"key": "api", "value": "vendor"}, {"key": "tenant", "value": "noisy"}]);
    let call = json!({"domain": "outbound", "descriptors": [{"entries": entries}]});
    let refusal = block_on(post(gabiond.port("json"), "/json", &call.to_string())).unwrap();
    assert_eq!(refusal.status, 429);
    wait_for("its leaving", || queue()["waiting"] == 2);
    let _quiet = worker(&gabiond, &dirs[2], "quiet", "1");
    wait_for("the quiet one", || queue()["waiting"] == 3);
    assert_eq!(queue()["full"], 1);
}

#[test]
fn a_worker_keeps_to_the_rate_whether_it_waits_or_is_told_to() {
    for timeout in ["30s", "1ms"] {
        let gabiond = Gabiond::start(&replaced(GABIOND.as_written(), &[("30s", timeout)]));
        let dir = Scratch::new();
        let line = worker(&gabiond, &dir, "acme", "6").log_line("6 calls in");
        let seconds = line.split_whitespace().rev().nth(1).unwrap();
        assert!(seconds.parse::<f64>().unwrap() >= 0.5, "{line}");
    }
}

#[test]
fn nginx_holds_calls_back_and_leaves_a_turn_for_a_quiet_tenant() {
    let backend = Backend::start();
    let nginx = Nginx::start(&replaced(NGINX.as_written(), SLOWER), backend.0.address());
    let queue = || queue(nginx.admin, NGINX_ADMIN);
    let waiter = |tenant: &str, number: u64| {
        let mut client = Connection::to(nginx.address).unwrap();
        let header = format!("x-tenant: {tenant}\r\n");
        client.send(&["/"], &header).unwrap();
        wait_for("the waiter", || queue()["waiting"] == number);
        client
    };
    let noisy = || ask(nginx.address, "GET /", &[("x-tenant", "noisy")]).status;
    assert_eq!(noisy(), 200);
    let _noisy = [1, 2].map(|number| waiter("noisy", number));
    assert_eq!(noisy(), 429);
    wait_for("its leaving", || queue()["waiting"] == 2);
    let _quiet = waiter("quiet", 3);
    assert_eq!(queue()["full"], 1);
    assert_eq!(backend.0.served(), 1);
}

/// The calls that wait under `vendor_pause`.
fn paused(admin: SocketAddr, path: &str) -> u64 {
    let snapshot = block_on(get_json(admin, &format!("{path}/snapshot"))).unwrap();
    let mut rules = snapshot["rules"].as_array().unwrap().iter();
    let rule = rules.find(|rule| rule["name"] == "vendor_pause").unwrap();
    rule["queue"]["waiting"].as_u64().unwrap()
}

fn gabiond_with_pause(dir: &Scratch, changes: &[(&str, &str)]) -> Gabiond {
    let policy = dir.file("policy.yaml", &replaced(PAUSE.as_written(), changes));
    let config = GABIOND.as_written();
    let (binds, _) = config.split_once("limits:").unwrap();
    Gabiond::start(&format!("{binds}rules_file: {}\n", policy.display()))
}

/// Starts a call for each status, so that all run at once, and then reports those statuses.
fn call_vendor(gabiond: &Gabiond, statuses: &[u16]) {
    let script = format!(
        "import worker
for _ in {statuses:?}: worker.wait_for_turn('acme')
for status in {statuses:?}: worker.report('acme', status)"
    );
    let mut command = Command::new("python3");
    command.args(["-B", "-c", &script]);
    command.current_dir(source_root().join("examples/workers"));
    command.env("GABIOND_URL", format!("http://{}", gabiond.port("json")));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
}

#[test]
fn one_worker_s_429_pauses_the_others() {
    let dirs = [(); 3].map(|()| Scratch::new());
    let gabiond = gabiond_with_pause(&dirs[2], LONG_PAUSE);
    call_vendor(&gabiond, &[200, 500, 200]);
    call_vendor(&gabiond, &[429, 200]);
    let _workers = [0, 1].map(|number| worker(&gabiond, &dirs[number], "other", "1"));
    wait_for("the paused workers", || {
        paused(gabiond.port("admin"), "") == 2
    });
}

#[test]
fn workers_resume_after_the_pause() {
    let dir = Scratch::new();
    let gabiond = gabiond_with_pause(&dir, SHORT_PAUSE);
    let start = Instant::now();
    call_vendor(&gabiond, &[429]);
    call_vendor(&gabiond, &[200]);
    assert!(start.elapsed() >= SHORT_PAUSE_AT_LEAST);
}

fn nginx_with_pause(backend: &Backend, changes: &[(&str, &str)]) -> Nginx {
    let dir = Scratch::new();
    dir.file("policy.yaml", &replaced(PAUSE.as_written(), changes));
    Nginx::start_in(dir, &PAUSE_NGINX.as_written(), backend.0.address())
}

fn call_through(nginx: &Nginx, answer: &str) -> u16 {
    let headers = [("x-tenant", "acme"), ("x-answer", answer)];
    ask(nginx.address, "GET /", &headers).status
}

#[test]
fn nginx_holds_every_tenant_s_calls_after_a_429() {
    let backend = Backend::start();
    let nginx = nginx_with_pause(&backend, LONG_PAUSE);
    let statuses = ["200", "500", "429"].map(|answer| call_through(&nginx, answer));
    assert_eq!(statuses, [200, 500, 429]);
    let _waiters = ["acme", "other"].map(|tenant| {
        let mut client = Connection::to(nginx.address).unwrap();
        let header = format!("x-tenant: {tenant}\r\n");
        client.send(&["/"], &header).unwrap();
        client
    });
    wait_for("the paused calls", || paused(nginx.admin, NGINX_ADMIN) == 2);
    assert_eq!(backend.0.served(), 3);
}

#[test]
fn nginx_resumes_after_the_pause() {
    let backend = Backend::start();
    let nginx = nginx_with_pause(&backend, SHORT_PAUSE);
    let start = Instant::now();
    assert_eq!(call_through(&nginx, "429"), 429);
    assert_eq!(call_through(&nginx, "200"), 200);
    assert!(start.elapsed() >= SHORT_PAUSE_AT_LEAST);
}
