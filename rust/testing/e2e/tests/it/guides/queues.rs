//! The guide to queues.

use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster};
use gabion_testkit::http::get_json;
use gabion_testkit::raw::{Connection, get_with};
use gabion_testkit::wait::{block_on, wait_for};

use super::nginx_site::Nginx;
use super::page::{blocks, example};
use super::traffic::{ANN, Silent, ask};
use crate::examples::common::replaced;
use crate::examples::sharing::NGINX_ADMIN;
use crate::module::proxy::{Proxy, plain_listener};
use crate::module::uploads::{Upload, Windows, assert_all_served};

blocks! {
    POLICY: "queues", "size: 10";
    NGINX: "queues", "queue_timeout";
    SHEDDING: "queues", "batch";
    FAIR: "queues", "fair_by";
    WINDOWS: "queues", "http2_protocol_options";
    GATEWAY_WINDOWS: "queues", "ClientTrafficPolicy";
}

fn envoy(upstream: &Silent, settings: &str) -> Proxy {
    let listener = plain_listener(ANY_PORT, &format!("admin_bind: 127.0.0.1:0\n{settings}"));
    let upstream = cluster("upstream", upstream.address(), false);
    Proxy::start(&bootstrap(&[listener], &[upstream]))
}

/// Two requests run, ten wait, and the next is rejected with this status.
fn assert_queues(
    proxy: std::net::SocketAddr,
    upstream: &Silent,
    rejection: u16,
    snapshot: impl Fn() -> serde_json::Value,
) {
    let running = [(); 2].map(|()| upstream.hold(proxy, "/reports/"));
    let _waiting = [(); 10].map(|()| {
        let mut client = Connection::to(proxy).unwrap();
        client.send(&["/reports/"], "x-user: ann\r\n").unwrap();
        client
    });
    let queue = || snapshot()["rules"][0]["queue"].take();
    wait_for("the waiters", || queue()["waiting"] == 10);
    assert_eq!(ask(proxy, "GET /reports/", ANN).status, rejection);
    assert_eq!(running.map(|request| request.respond("x: y")), [200; 2]);
    wait_for("two to be served", || queue()["served"] == 2);
}

#[test]
fn requests_wait_in_envoy() {
    let upstream = Silent::start();
    let policy = replaced(POLICY.text(), &[("30s", "1h")]);
    let proxy = envoy(
        &upstream,
        &format!("bind: {{user: {{header: x-user}}}}\n{policy}"),
    );
    assert_queues(proxy.envoy.listener, &upstream, 429, || {
        proxy.json("/snapshot")
    });
}

#[test]
fn requests_wait_in_nginx() {
    let upstream = Silent::start();
    let nginx = Nginx::start(
        &replaced(NGINX.text(), &[("30s", "1h")]),
        upstream.address(),
    );
    let path = format!("{NGINX_ADMIN}/snapshot");
    let snapshot = || block_on(get_json(nginx.admin, &path)).unwrap();
    assert_queues(nginx.address, &upstream, 503, snapshot);
}

#[test]
fn batch_jobs_are_shed_first() {
    let upstream = Silent::start();
    let bind = "bind: {priority: {header: x-priority}}";
    let proxy = envoy(&upstream, &format!("{bind}\n{}", SHEDDING.text()));
    let listener = proxy.envoy.listener;
    let status =
        |priority| get_with(listener.port(), "/", &format!("x-priority: {priority}\r\n")).status;
    let _six = [(); 6].map(|()| upstream.hold(listener, "/"));
    assert_eq!(status("batch"), 429);
    let _four = [(); 4].map(|()| upstream.hold(listener, "/"));
    assert_eq!(status("interactive"), 429);
}

#[test]
fn a_full_queue_makes_room_for_another_user() {
    let upstream = Silent::start();
    let policy = replaced(FAIR.text(), &[("30s", "1h")]);
    let bind = "bind: {user: {header: x-user}}";
    let proxy = envoy(&upstream, &format!("{bind}\n{policy}"));
    let listener = proxy.envoy.listener;
    let queue = || proxy.json("/snapshot")["rules"][0]["queue"].take();
    let send = |user: &str| {
        let mut client = Connection::to(listener).unwrap();
        client.send(&["/"], &format!("x-user: {user}\r\n")).unwrap();
        client
    };
    let _running = [(); 2].map(|()| upstream.hold(listener, "/"));
    let _older = [(); 19].map(|()| send("ann"));
    wait_for("the waiters", || queue()["waiting"] == 19);
    let mut newest = send("ann");
    wait_for("a full queue", || queue()["waiting"] == 20);
    let _bob = send("bob");
    assert_eq!(newest.receive().unwrap().status, 429);
    wait_for("bob to have its place", || queue()["waiting"] == 20);
}

/// The number after a key, with Kubernetes' binary suffixes.
fn quantity(text: &str, key: &str) -> u32 {
    let (_, rest) = text.split_once(&format!("{key}: ")).unwrap();
    let word = rest.split([',', '}', '\n']).next().unwrap();
    for (suffix, factor) in [("Ki", 1 << 10), ("Mi", 1 << 20)] {
        if let Some(number) = word.strip_suffix(suffix) {
            return number.parse::<u32>().unwrap() * factor;
        }
    }
    word.parse().unwrap()
}

fn windows_of_envoy(text: &str) -> Windows {
    Windows {
        streams: quantity(text, "max_concurrent_streams"),
        stream_bytes: quantity(text, "initial_stream_window_size"),
        connection_bytes: quantity(text, "initial_connection_window_size"),
    }
}

#[test]
fn the_recipes_windows_let_uploads_through_that_the_module_does_not_read() {
    let gateway = GATEWAY_WINDOWS.as_written();
    for windows in [
        windows_of_envoy(&WINDOWS.as_written()),
        windows_of_envoy(&example("llm-gateway/envoy.yaml")),
        Windows {
            streams: quantity(&gateway, "maxConcurrentStreams"),
            stream_bytes: quantity(&gateway, "initialStreamWindowSize"),
            connection_bytes: quantity(&gateway, "initialConnectionWindowSize"),
        },
    ] {
        assert!(windows.connection_bytes >= 2 * windows.streams * windows.stream_bytes);
        assert_all_served(&windows, Upload::WithoutLength(1_300_000));
    }
}
