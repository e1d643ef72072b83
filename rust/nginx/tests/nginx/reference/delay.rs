//! Delayed requests: disconnects, reloads, request bodies and HTTP/2.

use crate::common::clock::{Frozen, LOCATIONS};
use crate::common::http2::Http2;
use crate::common::server::{Nginx, tcp_port, wait_for};
use crate::http::Connection;

/// The same limit in both syntaxes.
const LIMITS: [&str; 2] = ["gabion_limit_req zone=z burst=3;", "gabion_limit z;"];

fn http(limit: &str, more: &str) -> String {
    format!(
        "gabion_limit_req_zone $server_addr zone=z:32k rate=4r/s sync; gabion_limit_zone zone=z:1m;
         gabion_limit_rule z $server_addr rate=4r/s burst=4 delay=0;
         server {{ listen 127.0.0.1:PORT; {LOCATIONS} {more} location / {{ {limit} empty_gif; }} }}"
    )
}

fn wait_for_delays(nginx: &Nginx, count: usize) {
    wait_for("delays", || {
        nginx.log().matches("delaying request").count() == count
    });
}

/// Uses up the request that is not delayed, and sends another.
fn delayed(nginx: &Nginx, request: &str) -> Connection {
    assert_eq!(nginx.get("/").status, 200);
    let mut connection = Connection::open(nginx.port).expect("nginx listens");
    connection.send_raw(request).expect("sent");
    wait_for_delays(nginx, 1);
    connection
}

const GET: &str = "GET / HTTP/1.1\r\nHost: x\r\n\r\n";

#[test]
fn a_client_that_leaves_frees_its_request() {
    for limit in LIMITS {
        let site = Frozen::start("1", &http(limit, ""));
        drop(delayed(&site.nginx, GET));
        wait_for("the abort", || {
            site.nginx.access_log().contains("499 DELAYED")
        });
        site.advance(1_000);
        assert_eq!(site.nginx.get("/").status, 200);
        assert!(!site.nginx.log().contains("[alert]"));
    }
}

#[test]
fn delayed_requests_and_counts_survive_failed_and_successful_reloads() {
    for limit in LIMITS {
        let good = http(limit, "");
        let site = Frozen::start("1", &good);
        let nginx = &site.nginx;
        let mut first = delayed(nginx, GET);
        for (http, message) in [
            (good.replace("32k", "1k"), "at least 32k"),
            (good.replace("$server_addr", "$host"), "previously it used"),
            (good, "gracefully shutting down"),
        ] {
            nginx.change(&http);
            nginx.signal(nginx.master_pid(), "HUP");
            wait_for(message, || nginx.log().contains(message));
        }
        let mut second = Connection::open(nginx.port).expect("nginx listens");
        second.send_raw(GET).expect("sent");
        wait_for_delays(nginx, 2);
        assert!(!nginx.access_log().contains("DELAYED"));
        site.advance(500);
        assert_eq!(
            [&mut first, &mut second].map(|c| c.receive().unwrap().status),
            [200; 2]
        );
    }
}

#[test]
fn a_body_that_arrives_during_the_delay_reaches_the_upstream() {
    for limit in LIMITS {
        let locations = format!(
            "large_client_header_buffers 2 32k; client_body_buffer_size 32k;
             location /echo {{ return 200 $http_x_body; }} location /post {{ {limit}
                 proxy_pass http://127.0.0.1:PORT/echo; proxy_set_header X-Body $request_body; }}"
        );
        let site = Frozen::start("1", &http(limit, &locations));
        let head = "POST /post HTTP/1.1\r\nHost: x\r\nContent-Length: 20000\r\n\r\n";
        let mut connection = delayed(&site.nginx, head);
        let body = "0123456789".repeat(2_000);
        connection.send_raw(&body).expect("sent");
        site.advance(250);
        assert_eq!(connection.receive().expect("a response").body, body);
    }
}

#[test]
fn http2_streams_wait_independently() {
    for (limit, rejected) in LIMITS.into_iter().zip([503, 429]) {
        let port = tcp_port();
        let site = Frozen::start(
            "1",
            &http(limit, &format!("listen 127.0.0.1:{port} http2;")),
        );
        let client = std::thread::spawn(move || Http2::open(port).get_all(&["/"; 5]));
        for answered in 2..=5 {
            wait_for("a response", || {
                site.nginx.access_log().lines().count() == answered
            });
            site.advance(250);
        }
        assert_eq!(client.join().unwrap(), [200, 200, 200, 200, rejected]);
    }
}

#[test]
fn a_native_dry_run_reports_the_delay_without_waiting() {
    let nginx = Frozen::start(
        "1",
        &http(LIMITS[1], "").replace("delay=0", "delay=0 dry_run"),
    )
    .nginx;
    assert_eq!(nginx.statuses("/", 2), [200; 2]);
    wait_for("the status", || {
        nginx.access_log().contains("200 DELAYED_DRY_RUN z")
    });
}

#[test]
fn status_and_metrics_count_the_delays_that_the_access_log_shows() {
    let dry = "location /dry { gabion_limit_req zone=z burst=3; gabion_limit_req_dry_run on; }
        location /metrics { access_log off; gabion_status prometheus; }";
    let labels = ["limit_req\",rule=\"limit_req:z", "nginx\",rule=\"z"];
    for ((limit, rule), labels) in LIMITS.into_iter().zip(["limit_req:z", "z"]).zip(labels) {
        let site = Frozen::start("1", &http(limit, dry));
        let nginx = &site.nginx;
        let mut waiting = delayed(&site.nginx, GET);
        nginx.statuses("/dry", 2);
        site.advance(250);
        assert_eq!(waiting.receive().unwrap().status, 200);
        wait_for("the log", || nginx.access_log().lines().count() == 4);
        let logged = |word: &str| {
            nginx
                .access_log()
                .matches(&format!(" {word} {rule}\n"))
                .count()
        };
        let [delayed, dry] = ["DELAYED", "DELAYED_DRY_RUN"].map(logged);
        assert_eq!((delayed, dry), (1, if rule == "z" { 0 } else { 2 }));
        assert_eq!(nginx.count(rule, "delayed"), delayed as u64);
        assert_eq!(nginx.count(rule, "delayed_dry_run"), dry as u64);
        let page = nginx.get("/metrics").body;
        for (name, count) in [("delayed", delayed), ("dry_run_delayed", dry)] {
            let line = format!("gabion_rule_{name}_total{{domain=\"{labels}\"}} {count}\n");
            assert!(page.contains(&line), "{line} in {page}");
        }
    }
}
