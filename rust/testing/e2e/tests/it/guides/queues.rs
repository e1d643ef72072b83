//! The guide to queues.

use gabion_testkit::envoy_config::{bootstrap, cluster, ANY_PORT};
use gabion_testkit::http::get_json;
use gabion_testkit::raw::{get_with, Connection};
use gabion_testkit::wait::{block_on, wait_for};

use super::nginx_site::Nginx;
use super::page::blocks;
use super::traffic::{ask, Silent, ANN};
use crate::examples::common::replaced;
use crate::examples::sharing::NGINX_ADMIN;
use crate::module::proxy::{plain_listener, Proxy};

blocks! {
    POLICY: "queues", "size: 10";
    NGINX: "queues", "queue_timeout";
    SHEDDING: "queues", "batch";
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
