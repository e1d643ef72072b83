//! The guide to plans, with its billing server and clients, the quota in the guide to migrating
//! from `limit_req`, and the block list in the bans guide.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::http::{get_json, post};
use gabion_testkit::process::Process;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{avoid_midnight, block_on, wait_for};
use gabion_testkit::{Scratch, source_root};

use super::envoy::module;
use super::envoy_site::Gabiond;
use super::nginx_site::Nginx;
use super::page::{Block, blocks};
use super::traffic::exhaust;
use crate::examples::common::replaced;
use crate::module::proxy::Backend;

blocks! {
    POLICY: "plans", "limit_from: plan";
    LIST: "plans", "acme,pro\n";
    TWO_PLANS: "plans", "{pro: 1000r/d}";
    GABIOND: "plans", "9090\nrules_file";
    MODULE: "plans", "bind: {customer";
    NGINX: "plans", "gabion_attr_plan";
    MIGRATED_QUOTA: "migrate-limit-req", "zone=quotas";
    BLOCK_LIST: "bans", "blocked.txt";
}

const TOKEN: &str = "0123456789abcdef";

fn example(name: &str) -> PathBuf {
    source_root().join("examples/plans").join(name)
}

/// The billing server, and a directory with the policy that follows it.
struct Billing {
    _process: Process,
    address: std::net::SocketAddr,
}

impl Billing {
    fn start(dir: &Scratch) -> Billing {
        let mut command = Command::new("python3");
        command.arg(example("billing.py"));
        command.arg(dir.file("billing.token", TOKEN)).arg("0");
        let _process = Process::start("billing", command, &dir.0, "install python3").unwrap();
        let line = _process.log_line("listening on port");
        let port = line.trim().rsplit(' ').next().unwrap();
        let changes = [("8000", port), ("every: 2s", "every: 500ms")];
        dir.file("policy.yaml", &replaced(POLICY.text(), &changes));
        let address = (Ipv4Addr::LOCALHOST, port.parse().unwrap()).into();
        Billing { _process, address }
    }

    fn upgrade(&self, customer: &str) {
        let mut connection = Connection::to(self.address).unwrap();
        let head = format!("Authorization: Bearer {TOKEN}\r\nContent-Length: 3\r\n");
        let request = format!("PUT /plans/{customer} HTTP/1.0\r\n{head}\r\npro");
        connection.send_raw(&request).unwrap();
        assert_eq!(connection.receive().unwrap().status, 200);
    }
}

/// Follows the guide with a client, which is a program and its arguments.
fn follow_with(client: &[&str]) {
    let dir = Scratch::new();
    let billing = Billing::start(&dir);
    let policy = dir.0.join("policy.yaml");
    let config = format!("json_bind: 127.0.0.1:0\nrules_file: {}", policy.display());
    let gabiond = Gabiond::start(&config);
    let run = |address: &str, arguments: &[&str]| {
        let mut command = Command::new(client[0]);
        command.args(&client[1..]).args(arguments);
        command.env("GABIOND_URL", format!("http://{address}"));
        let output = command
            .env("GABIOND_TIMEOUT_S", "120")
            .current_dir(example(""));
        let output = output.output().unwrap();
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap())
    };
    let call = |address: &str, customer: &str| {
        let [verdict, errors] = run(address, &[customer]);
        assert_eq!(errors, "");
        verdict
    };
    let usage = || {
        let page = get_json(gabiond.port("admin"), "/usage?rule=calls&entry=hooli");
        block_on(page).unwrap()["usage"][0].clone()
    };
    let json = gabiond.port("json").to_string();
    wait_for("the list", || usage()["limit"] == 3);
    let answers = [(); 4].map(|()| call(&json, "hooli")).concat();
    assert_eq!(answers, "allowed\nallowed\nallowed\ndenied\n");
    let [denial, _] = run(&json, &["hooli", "-v"]);
    let after = |start| denial.lines().find_map(|line| line.strip_prefix(start));
    assert_eq!(after("x-ratelimit-limit: "), Some("3"), "{denial}");
    assert_eq!(after("content-"), None, "{denial}");
    let wait_s = after("wait ").unwrap().strip_suffix(" s").unwrap();
    let whole_s = wait_s.parse::<f64>().unwrap().ceil().to_string();
    assert_eq!(after("retry-after: "), Some(&*whole_s), "{denial}");
    assert_eq!(call(&json, "initech"), "denied\n");
    billing.upgrade("hooli");
    wait_for("the upgrade", || usage()["limit"] == 1_000);
    assert_eq!(call(&json, "hooli"), "allowed\n");
    assert_eq!(usage()["remaining"], 996);
    let closed = gabion_testkit::port::reserve().unwrap().to_string();
    for (address, reason) in [(closed, "refused"), (json + "/wrong", "status 404")] {
        let [verdict, errors] = run(&address, &["initech"]);
        assert_eq!(verdict, "allowed\n", "it fails open");
        assert!(errors.contains("gabiond gave no verdict"), "{errors}");
        assert!(errors.to_lowercase().contains(reason), "{errors}");
    }
}

#[test]
fn a_python_client_gets_the_plan_that_billing_has() {
    let shipped = std::fs::read_to_string(example("policy.yaml")).unwrap();
    assert_eq!(POLICY.as_written(), shipped);
    follow_with(&["python3", "client.py"]);
}

#[test]
#[ignore = "needs Node and Go: ./tools/suite plans"]
fn so_do_the_node_and_go_clients() {
    follow_with(&["node", "client.mjs"]);
    follow_with(&["go", "run", "client.go"]);
}

#[test]
fn nginx_follows_billing_without_a_reload() {
    let dir = Scratch::new();
    let backend = Backend::start();
    let billing = Billing::start(&dir);
    let nginx = Nginx::start_in(dir, &NGINX.text(), backend.0.address());
    let ask = |customer| wire::ask(nginx.address, "GET /", &[("x-customer", customer)]).unwrap();
    wait_for("the list", || ask("initech").status == 429);
    assert_eq!([(); 4].map(|()| ask("hooli").status), [200, 200, 200, 429]);
    billing.upgrade("hooli");
    wait_for("the upgrade", || ask("hooli").status == 200);
    assert_eq!(ask("hooli").header("x-plan"), Some("pro"));
}

/// Writes the guide's first policy and its list, and returns `config` with the policy's path.
fn with_two_plans(dir: &Scratch, config: Block) -> String {
    dir.file("plans.csv", &LIST.text());
    let policy = dir.file("policy.yaml", &TWO_PLANS.text());
    replaced(config.text(), &[("policy.yaml", policy.to_str().unwrap())])
}

#[test]
fn gabiond_follows_a_file_with_two_plans() {
    let dir = Scratch::new();
    let gabiond = Gabiond::start(&with_two_plans(&dir, GABIOND));
    let status = |customer: &str| {
        let entries = serde_json::json!([{"key": "customer", "value": customer}]);
        let call = serde_json::json!({"domain": "api", "descriptors": [{"entries": entries}]});
        let reply = block_on(post(gabiond.port("json"), "/json", &call.to_string()));
        reply.unwrap().status
    };
    wait_for("the list", || {
        let ready = wire::ask(gabiond.port("admin"), "GET /readyz", &[]);
        ready.unwrap().status == 200
    });
    assert_eq!(["hooli"; 4].map(status), [200, 200, 200, 429]);
    assert_eq!(["acme"; 4].map(status), [200; 4]);
    dir.replace("plans.csv", &(LIST.text() + "hooli,pro\n"));
    wait_for("the upgrade", || status("hooli") == 200);
}

#[test]
fn the_module_enforces_two_plans() {
    let dir = Scratch::new();
    let backend = Backend::start();
    let settings = with_two_plans(&dir, MODULE) + "admin_bind: 127.0.0.1:0";
    let proxy = module(&settings).start(backend.0.address(), None);
    wait_for("the list", || proxy.admin("GET /readyz", &[]).status == 200);
    for (customer, limit) in [("hooli", 3), ("acme", 1_000)] {
        let headers = [("x-customer", customer)];
        let denied = exhaust(proxy.envoy.listener, "GET /", &headers, limit);
        assert_eq!(denied.status, 429);
    }
}

#[test]
fn a_quota_counts_only_the_calls_that_a_zone_lets_through() {
    let backend = Backend::start();
    let zone = "gabion_limit_req_zone $binary_remote_addr zone=per_ip:10m rate=10r/s;";
    let migrated = replaced(MIGRATED_QUOTA.as_written(), &[("delay=8", "nodelay")]);
    let http = replaced(
        format!("{zone}\n{migrated}"),
        &[("rate=10r/s", "rate=1r/m")],
    );
    avoid_midnight(120);
    let nginx = Nginx::start(&http, backend.0.address());
    let ask = |from: u8| {
        let from = Ipv4Addr::new(127, 0, 0, from);
        wire::ask_from(from, nginx.address, "GET /", &[("x-customer", "acme")]).unwrap()
    };
    let statuses = Vec::from_iter((0..30).map(|_| ask(1).status));
    let served = statuses.iter().filter(|status| **status == 200).count();
    assert!(served >= 21 && statuses.contains(&503), "{statuses:?}");
    let remaining = ask(2).number("x-ratelimit-remaining");
    assert_eq!(remaining, 1_000 - served as u64 - 1);
    assert!(!nginx.process.log().contains("config_warning"));
}

#[test]
fn a_listed_network_is_blocked() {
    let dir = Scratch::new();
    let list = dir.file("blocked.txt", "").display().to_string();
    let config = replaced(BLOCK_LIST.text(), &[("blocked.txt", &list)]) + "json_bind: 127.0.0.1:0";
    let gabiond = Gabiond::start(&config);
    let status = |address: &str| {
        let entries = serde_json::json!([{"key": "remote_address", "value": address}]);
        let call = serde_json::json!({"domain": "edge", "descriptors": [{"entries": entries}]});
        let reply = block_on(post(gabiond.port("json"), "/json", &call.to_string()));
        reply.unwrap().status
    };
    assert_eq!(status("203.0.113.7"), 200);
    dir.replace("blocked.txt", "203.0.113.0/24\n");
    wait_for("the block", || status("203.0.113.7") == 429);
    assert_eq!(status("203.0.114.7"), 200);
}
