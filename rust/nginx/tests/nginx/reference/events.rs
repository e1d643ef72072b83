//! Events in nginx: several workers, reloads, the default log level, and gabiond as a peer.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::time::{Duration, Instant};

use gabion_testkit::member::peers_up;
use gabion_testkit::{Webhook, retry_after_stall};

use crate::common::peer::Gabiond;
use crate::common::server::*;
use crate::http::Connection;

const THRESHOLD: &str = "threshold_reached";
const TOKEN: &str = "0123456789abcdef";

fn config(url: &str, more: &str) -> String {
    let http = format!(
        "gabion_events_url {url}; gabion_events_token_file token; {more}
        gabion_limit_rule quota k:$arg_k rate=10r/d domain=edge notify=50%,100%;
        gabion_limit_rule sent late:$uri rate=10r/d cost=$arg_cost charge=response notify=50%;
        gabion_limit_rule address $binary_remote_addr rate=2r/d notify=50%;"
    );
    let locations = "location / { gabion_limit quota; empty_gif; }
        location /late { gabion_limit sent; try_files /x.txt =404; }
        location /address { gabion_limit address; empty_gif; }
        location /admin/ { gabion_admin token_file=token; }";
    site(&http, locations)
}

/// `default.log` has nginx's default level.
fn start(workers: &'static str, config: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    let environment = Environment {
        more: "error_log DIR/default.log;",
        env: &[],
    };
    Nginx::start_with(folder, workers, &environment, config)
}

fn post(nginx: &Nginx, route: &str) {
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {TOKEN}\r\n");
    let mut connection = Connection::open(nginx.port).unwrap();
    let response = connection.request(&format!("POST /admin/{route}"), &headers);
    assert_eq!(response.unwrap().status, 200);
}

// spec: evt-9
#[test]
fn workers_report_a_threshold_once_through_reloads_and_log_it_by_default() {
    let webhook = Webhook::start();
    let config = config(webhook.url(), "");
    let nginx = start("3", &config);
    nginx.statuses("/?k=a", 7);
    nginx.reload(&config);
    nginx.statuses("/?k=a", 12);
    nginx.statuses("/late?cost=3", 2);
    nginx.get("/address");
    nginx.statuses("/?k=example_0000aaaa1111bbbb2222", 5);
    post(&nginx, "reset?limiter=quota&entry=a");
    nginx.statuses("/?k=a", 5);
    // The old workers have passed everything on when they end.
    nginx.reload(&config);
    let mut found = webhook.thresholds(6);
    assert!(found.remove(1).starts_with("k=***#"), "{found:?}");
    let expected = [
        "binary_remote_addr=127.0.0.1 50% 1/2",
        "k=a 100% 10/10",
        "k=a 50% 5/10",
        "k=a 50% 5/10",
        "late=/late 50% 6/10",
    ];
    assert_eq!(found, expected);
    assert_eq!(webhook.repeats(THRESHOLD), [1; 6]);
    nginx.change("nonsense;");
    nginx.signal(nginx.master_pid(), "HUP");
    webhook.wait_for("reload_refused", 1);
    webhook.wait_for("reloaded", 2);
    assert_eq!(webhook.repeats("reloaded"), [1, 1]);
    let log = std::fs::read_to_string(nginx.folder.0.join("default.log")).unwrap();
    for kind in [THRESHOLD, "key_reset", "reloaded", "reload_refused"] {
        for event in webhook.wait_for(kind, 1) {
            assert!(log.contains(&format!("id={} event={kind}", event["id"])));
        }
    }
    assert!(!nginx.errors().contains("event=reloaded"));
    assert!(webhook.heads().iter().all(|head| head.contains(TOKEN)));
    wait_for("the totals of all processes", || {
        let metrics = nginx.get("/metrics").body;
        metrics.contains("gabion_events_emitted_total 10\n")
            && metrics.contains("gabion_events_delivered_total 10\n")
    });
}

#[test]
fn a_reload_names_the_rules_that_start_over_in_the_default_log() {
    let webhook = Webhook::start();
    let config = config(webhook.url(), "");
    let nginx = start("1", &config);
    let raised = config.replace("rate=2r/d", "rate=3r/d");
    nginx.reload(&raised);
    nginx.reload(&raised.replace("rate=10r/d domain", "rate=10r/h domain"));
    let log = std::fs::read_to_string(nginx.folder.0.join("default.log")).unwrap();
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("event=reloaded")));
    assert_eq!(lines.len(), 2, "{log}");
    assert!(!lines[0].contains("start over"), "{log}");
    assert!(lines[1].contains("start over under quota"), "{log}");
}

// spec: evt-8
#[test]
fn what_a_worker_could_not_deliver_is_counted_and_reported_again() {
    let hanging = Webhook::start();
    hanging.answer(None);
    let webhook = Webhook::start();
    let nginx = start("1", &config(hanging.url(), ""));
    nginx.statuses("/?k=a", 5);
    nginx.log_line("event=threshold_reached");
    let config = config(webhook.url(), "");
    let receiver = format!(
        "gabion_events_url {}; gabion_events_token_file token;",
        webhook.url()
    );
    nginx.reload(&config.replace(&receiver, ""));
    nginx.log_line("event=events_abandoned");
    nginx.reload(&config);
    let metrics = nginx.get("/metrics").body;
    assert!(metrics.contains("gabion_events_dropped_total{cause=\"abandoned\"} 1\n"));
    nginx.get("/?k=a");
    assert_eq!(webhook.thresholds(1), ["k=a 50% 6/10"]);
}

// spec: evt-9
#[test]
fn what_waits_for_a_failing_receiver_outlasts_reloads() {
    let hanging = Webhook::start();
    hanging.answer(None);
    let webhook = Webhook::start();
    let nginx = start("2", &config(hanging.url(), ""));
    for key in 0..40 {
        nginx.statuses(&format!("/?k={key}"), 5);
    }
    post(&nginx, "ban?client=192.0.2.1&for=1h");
    nginx.reload(&config(hanging.url(), ""));
    nginx.reload(&config(webhook.url(), ""));
    webhook.wait_for("banned_by_hand", 1);
    webhook.wait_for("reloaded", 2);
    webhook.wait_for(THRESHOLD, 40);
    assert_eq!(webhook.repeats(THRESHOLD), [1; 40]);
}

// spec: evt-3
#[test]
fn nginx_and_gabiond_give_a_threshold_the_same_id_also_after_a_reset() {
    let webhook = Webhook::start();
    let [own, peer] = [(); 2].map(|()| udp_port());
    let limits = format!(
        "- {{name: quota, domain: edge, rate: 10r/d, notify: 50%, descriptors: [{{key: k}}]}}\n\
         events: {{url: '{}'}}\n",
        webhook.url()
    );
    let gabiond = Gabiond::start(&limits, peer, own);
    let gossip = format!(
        "gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test; \
         gabion_peers 127.0.0.1:{peer};"
    );
    let nginx = start(
        "2",
        &config(webhook.url(), &gossip).replace("50%,100%", "50%"),
    );
    for round in 1..=2 {
        wait_for("both members' events", || {
            nginx.get("/?k=a");
            gabiond.hit(&[("k", "a")]);
            webhook.repeats(THRESHOLD) == vec![2; round]
        });
        post(&nginx, "reset?limiter=quota&entry=a");
    }
}

// spec: evt-10
#[test]
fn a_threshold_that_a_peer_completes_is_reported_without_another_request() {
    let webhook = Webhook::start();
    let [own, peer] = [(); 2].map(|()| udp_port());
    let limits = "- {name: quota, domain: edge, rate: 10r/d, descriptors: [{key: k}]}\n";
    let gabiond = Gabiond::start(limits, peer, own);
    let gossip = format!(
        "gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test; \
         gabion_peers 127.0.0.1:{peer};"
    );
    let nginx = start("2", &config(webhook.url(), &gossip));
    wait_for("gossip", || peers_up(&gabiond.snapshot()) == 1);
    let mut key = String::new();
    retry_after_stall(|| {
        key.push('a');
        let start = Instant::now();
        nginx.statuses(&format!("/?k={key}"), 4);
        gabiond.hit(&[("k", &key)]);
        if start.elapsed() > Duration::from_secs(1) {
            return Err("the requests were too far apart".to_owned());
        }
        Ok(())
    });
    let expected = format!("k={key} 50% 5/10");
    wait_for(&expected, || webhook.thresholds(0).contains(&expected));
}

#[test]
fn a_bad_receiver_or_share_is_refused_without_showing_the_url() {
    let rule = "gabion_limit_zone zone=z:1m; gabion_limit_rule a $arg_k rate=9r/d";
    refused(&format!("{rule} notify=80;"), "hits or a share");
    refused(&format!("{rule} burst=2 notify=80%;"), "only a window");
    refused(
        &format!("{rule}; gabion_events_ca_file a;"),
        "it is missing",
    );
    let files = "gabion_events_url http://127.0.0.1:1/; gabion_events_token_file absent;";
    let (is_ok, printed) = check(&format!("{rule}; {files}"));
    assert!(is_ok && printed.contains("events: token_file"), "{printed}");
    let (is_ok, printed) = check(&format!(
        "{rule}; gabion_events_url http://a:hunter2@[::1]/;"
    ));
    assert!(!is_ok && printed.contains("token_file") && !printed.contains("hunter2"));
}

#[test]
fn syslog_gets_every_line_of_a_worker_and_its_threads() {
    let syslog = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    syslog
        .set_read_timeout(Some(Duration::from_secs(120)))
        .unwrap();
    let server = syslog.local_addr().unwrap();
    let environment = Environment {
        more: format!("error_log syslog:server={server},facility=local1,tag=web;").leak(),
        env: &[],
    };
    let config = site(
        "gabion_limit_rule quota k:$arg_k rate=2r/d notify=50%;",
        "location / { gabion_limit quota; root DIR; }",
    );
    let nginx = Nginx::start_with(Folder::new(), "1", &environment, &config);
    let mut connection = Connection::open(nginx.port).unwrap();
    let mut senders = std::collections::BTreeSet::new();
    let mut buffer = [0; 4096];
    // A batch fits into the socket's buffer.
    for batch in 0..10 {
        for key in 0..30 {
            let request = format!("GET /missing?k={batch}-{key}");
            assert_eq!(
                connection.request(&request, "Host: a\r\n").unwrap().status,
                404
            );
        }
        let mut events = 0;
        let mut errors = 0;
        while (events, errors) != (30, 30) {
            let len = syslog.recv(&mut buffer).expect("a line is lost");
            let line = std::str::from_utf8(&buffer[..len]).unwrap();
            events += u32::from(line.starts_with("<139>") && line.ends_with(THRESHOLD));
            errors += u32::from(line.starts_with("<139>") && line.contains("No such file"));
            let (sender, _) = line["<139>Jan  1 00:00:00".len()..]
                .split_once(": ")
                .unwrap();
            senders.insert(sender.to_owned());
        }
    }
    assert_eq!(senders.len(), 1, "{senders:?}");
}

#[test]
fn events_reach_a_syslog_socket_that_only_the_master_could_open() {
    let dir = gabion_testkit::Scratch::new();
    let path = dir.0.join("syslog");
    let syslog = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    let environment = Environment {
        more: format!("error_log syslog:server=unix:{} notice;", path.display()).leak(),
        env: &[],
    };
    let config = site(
        "gabion_limit_rule quota k:$arg_k rate=2r/d notify=50%;",
        "location / { gabion_limit quota; empty_gif; }",
    );
    let nginx = Nginx::start_with(Folder::new(), "1", &environment, &config);
    std::fs::remove_file(path).unwrap();
    let mut buffer = [0; 4096];
    syslog.set_nonblocking(true).unwrap();
    while syslog.recv(&mut buffer).is_ok() {}
    assert_eq!(nginx.get("/?k=a").status, 200);
    wait_for("the event", || {
        let len = syslog.recv(&mut buffer).unwrap_or(0);
        buffer[..len].ends_with(THRESHOLD.as_bytes())
    });
}
