//! Events in the Envoy module.

use std::process::Command;

use gabion_testkit::member::{free_udp_ports, launch};
use gabion_testkit::wait::{avoid_midnight, block_on, wait_for};
use gabion_testkit::{Scratch, Webhook, http};
use serde_json::json;

use super::cluster::joining;
use crate::module::proxy::{Backend, per_user};

// spec: evt-3
#[test]
fn envoy_and_gabiond_give_a_threshold_the_same_id() {
    avoid_midnight(120);
    let backend = Backend::start();
    let webhook = Webhook::start();
    let ports = free_udp_ports(2).unwrap();
    let dir = Scratch::new();
    let policy = format!(
        "events: {{url: '{}'}}\nlimits: [{{name: per_ip, domain: edge, rate: 4r/d, notify: 100%,
         descriptors: [{{key: remote_address}}]}}]",
        webhook.url()
    );
    let binds = "envoy_bind: 127.0.0.1:0\njson_bind: 127.0.0.1:0\n";
    let config = format!("{binds}{}{policy}", joining(0, &ports));
    let mut command = Command::new(gabion_envoy_e2e::gabiond().unwrap());
    command.arg(dir.file("gabiond.yaml", &config));
    let (_gabiond, bound) = block_on(launch("gabiond", command, &dir.0.join("ports"))).unwrap();
    let proxy = backend.plain(&(joining(1, &ports) + &policy));
    let entries = json!([{"key": "remote_address", "value": "127.0.0.1"}]);
    let call = json!({"domain": "edge", "descriptors": [{"entries": entries}]}).to_string();
    wait_for("both members' events", || {
        proxy.get("/", &[]);
        block_on(http::post(bound.get("json").unwrap(), "/json", &call)).unwrap();
        webhook.repeats("threshold_reached") == [2]
    });
    let event = &webhook.events("threshold_reached")[0];
    assert_eq!(event["key"], "remote_address=127.0.0.1");
    proxy.envoy.process.log_line(&format!("id={}", event["id"]));
}

#[test]
fn a_late_charge_is_reported_while_the_receiver_fails_and_delivered_afterwards() {
    avoid_midnight(120);
    let backend = Backend::start();
    let webhook = Webhook::start();
    webhook.answer(Some(500));
    let rule = per_user("rate: 2r/d, notify: 50%, charge: {after: response, status: [200]}");
    let proxy = backend.plain(&format!("events: {{url: '{}'}}\n{rule}", webhook.url()));
    assert_eq!(proxy.as_user("a\"b").status, 200);
    proxy.envoy.process.log_line("events_undelivered");
    webhook.answer(Some(200));
    assert_eq!(webhook.thresholds(1), ["user=a\"b 50% 1/2"]);
}
