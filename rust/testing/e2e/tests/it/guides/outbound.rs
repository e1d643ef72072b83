//! The guide to staying under another API's limit.

use std::net::SocketAddr;
use std::process::Command;

use gabion_testkit::http::{get_json, post};
use gabion_testkit::process::Process;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{block_on, wait_for};
use gabion_testkit::{source_root, Scratch};
use serde_json::{json, Value};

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
}

/// A turn comes every 15 minutes, so two fit into the timeout.
const SLOWER: &[(&str, &str)] = &[("10r/s", "4r/h"), ("30s", "40m")];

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
