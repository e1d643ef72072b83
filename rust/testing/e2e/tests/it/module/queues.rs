//! Requests that wait for a slot.

use std::io::Write as _;

use gabion_testkit::envoy_config::{listener, module_filter, route, ANY_PORT};
use gabion_testkit::wait::wait_for;
use serde_json::json;

use crate::module::in_flight::{Held, HEAD};
use crate::module::proxy::per_user;

// spec: que-1, que-4
#[test]
fn waiters_are_served_in_order_and_one_that_leaves_frees_its_place() {
    let rule = per_user("concurrency: 1, queue: {size: 2, timeout: 1h}");
    let told = "%DYNAMIC_METADATA(gabion:queue)% %DYNAMIC_METADATA(gabion:queue_ms)%";
    let mut route = route("/", "");
    route["response_headers_to_add"] = json!([{"header": {"key": "x-queue", "value": told}}]);
    let filter = module_filter(&format!("admin_bind: 127.0.0.1:0\n{rule}"));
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
