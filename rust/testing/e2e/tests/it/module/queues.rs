//! Requests that wait in queues.

use std::io::Write as _;

use gabion_testkit::Scratch;
use gabion_testkit::envoy_config::{ANY_PORT, listener, module_filter, route};
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::wait_for;
use serde_json::json;

use crate::module::in_flight::{HEAD, Held};
use crate::module::proxy::per_user;

/// On a slow machine, an ask that lapsed would be decided out of turn.
const SETTINGS: &str = "admin_bind: 127.0.0.1:0\nexact_timeout_max: 1m";

// spec: que-1, que-4
#[test]
fn waiters_are_served_in_order_and_one_that_leaves_frees_its_place() {
    let rule = per_user("concurrency: 1, queue: {size: 2, timeout: 1h}");
    let told = "%DYNAMIC_METADATA(gabion:queue)% %DYNAMIC_METADATA(gabion:queue_ms)%";
    let mut route = route("/", "");
    route["response_headers_to_add"] = json!([{"header": {"key": "x-queue", "value": told}}]);
    let filter = module_filter(&format!("{SETTINGS}\n{rule}"));
    let held = Held::behind(listener(ANY_PORT, &[filter], &[route], json!({})));
    let wait_until_queued = |count: u64| {
        let waiting = || held.0.json("/snapshot")["rules"][0]["queue"]["waiting"].take();
        wait_for("the waiters", || waiting() == count);
    };
    let waiter = |path, number| {
        let client = held.send(path, "");
        wait_until_queued(number);
        client
    };
    let (_client, mut server) = held.open();
    let leaver = waiter("/leaver", 1);
    let first = waiter("/first", 2);
    assert_eq!(held.0.as_user("ann").status, 429);
    drop(leaver);
    wait_until_queued(1);
    let second = waiter("/second", 2);
    write!(server, "{HEAD}content-length: 0\r\n\r\n").unwrap();
    for (mut client, path) in [(first, "/first"), (second, "/second")] {
        let (mut server, line) = held.accept();
        assert!(line.contains(path), "{line}");
        write!(server, "{HEAD}content-length: 0\r\n\r\n").unwrap();
        let response = client.receive().unwrap();
        let waited_ms = response.header("x-queue").unwrap().strip_prefix("served ");
        assert!(waited_ms.unwrap().parse::<u64>().unwrap() > 0);
    }
}

fn with_admin(settings: &str) -> Held {
    Held::start(&format!("{SETTINGS}\n{settings}"))
}

/// Sends a request that becomes the first rule's waiter with this number, which is also its path.
fn waiter(held: &Held, number: u64, headers: &str) -> Connection {
    let client = held.send(&format!("/{number}"), headers);
    let waiting = || held.0.json("/snapshot")["rules"][0]["queue"]["waiting"].take();
    wait_for("the waiter", || waiting() == number);
    client
}

/// Answers the upstream's next requests, which must be those of these waiters.
fn assert_served(held: &Held, order: &[u64]) {
    for number in order {
        let (mut server, line) = held.accept();
        assert_eq!(line, format!("GET /{number} HTTP/1.1"));
        write!(server, "{HEAD}content-length: 0\r\n\r\n").unwrap();
    }
}

// spec: que-8
#[test]
fn a_raised_limit_keeps_the_order() {
    let dir = Scratch::new();
    let policy = |limit: u32| {
        let rule = per_user(&format!(
            "concurrency: {limit}, queue: {{size: 9, timeout: 1h}}"
        ));
        rule[rule.find("limits:").unwrap()..].to_owned()
    };
    let path = dir.file("policy.yaml", &policy(1));
    let bind = "bind: {user: {header: x-user}}";
    let held = with_admin(&format!("{bind}\nrules_file: {}", path.display()));
    let _running = held.open();
    let _waiters = [1, 2, 3, 4, 5, 6].map(|number| waiter(&held, number, ""));
    std::fs::rename(dir.file("next.yaml", &policy(2)), path).unwrap();
    assert_served(&held, &[1, 2, 3, 4, 5, 6]);
}

// spec: que-12
#[test]
fn the_values_of_a_bound_attribute_are_served_in_turn() {
    let rule = per_user("concurrency: 1, queue: {size: 9, timeout: 1h, fair_by: team}");
    let held = with_admin(&rule.replace("bind: {", "bind: {team: {header: x-team}, "));
    let (_client, mut server) = held.open();
    let _noisy = [1, 2, 3].map(|number| waiter(&held, number, "x-team: noisy\r\n"));
    let _quiet = waiter(&held, 4, "x-team: quiet\r\n");
    write!(server, "{HEAD}content-length: 0\r\n\r\n").unwrap();
    assert_served(&held, &[1, 4, 2, 3]);
}

// spec: que-14
#[test]
fn a_delayed_request_holds_no_slot() {
    let held = with_admin(
        "bind: {user: {header: x-user}}\nlimits:
- {name: backend, domain: edge, match: request, descriptors: [{key: method}], concurrency: 1}
- {name: pace, domain: edge, match: request, descriptors: [{key: user}], rate: 1r/h, burst: 9,
   delay: 0}",
    );
    let rules = || held.0.json("/snapshot")["rules"].take();
    let _first = held.send("/1", "");
    assert_served(&held, &[1]);
    wait_for("the slot", || rules()[0]["in_flight"] == 0);
    let _delayed = held.send("/2", "");
    wait_for("its charge", || rules()[1]["counts"]["allowed"] == 2);
    assert_eq!(rules()[0]["in_flight"], 0);
    let mut other = Connection::to(held.0.envoy.listener).unwrap();
    other.send(&["/3"], "x-user: bob\r\n").unwrap();
    assert_served(&held, &[3]);
}
