//! `stream {}`: TCP and UDP sessions, alone and beside `http`.
//!
//! `GABION_PACKAGES` names the folder that Debian's packages are unpacked in, if nginx is a copy.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;

use gabion_testkit::process::Process;
use gabion_testkit::wait::{avoid_midnight, block_on, until};

use crate::common::backend::{Backend, connect, drain};
use crate::common::server::*;

/// Loads nginx's stream module, unless it is built in.
fn load_stream() -> String {
    let version = Command::new(nginx_binary()).arg("-V").output().unwrap();
    let root = std::env::var_os("GABION_PACKAGES").map(PathBuf::from);
    let root = root.unwrap_or_else(|| nginx_binary().parent().unwrap().join("../.."));
    let module = root.join("usr/lib/nginx/modules/ngx_stream_module.so");
    let is_dynamic = String::from_utf8_lossy(&version.stderr).contains("--with-stream=dynamic");
    String::from_iter(is_dynamic.then(|| format!("load_module {};", module.display())))
}

/// The module comes first, so it cannot link to the other.
fn modules() -> String {
    format!("load_module {}; {}", module().display(), load_stream())
}

/// A configuration with these blocks.
pub(crate) fn file(blocks: &str) -> String {
    file_with(&modules(), blocks)
}

fn file_with(modules: &str, blocks: &str) -> String {
    format!("{modules} user root; error_log error.log info; events {{}} {blocks}")
}

/// An nginx with only these blocks.
struct Proxy(Process, Folder);

impl Proxy {
    fn start(blocks: &str) -> Proxy {
        Proxy::start_with(&modules(), blocks)
    }

    fn start_with(modules: &str, blocks: &str) -> Proxy {
        avoid_midnight(120);
        let folder = Folder::new();
        let own = format!(
            "http {{ {} access_log off;",
            gabion_testkit::nginx::TEMP_PATHS
        );
        let text = file_with(
            modules,
            &format!(
                "daemon off; pid nginx.pid; {}",
                blocks.replace("http {", &own)
            ),
        );
        folder.write("nginx.conf", &text);
        let process = block_on(gabion_testkit::nginx::launch(
            Command::new(nginx_binary()),
            &folder.0,
            1,
        ));
        Proxy(process.unwrap(), folder)
    }

    fn wait_for(&self, file: &str, part: &str) {
        let read = || std::fs::read_to_string(self.1.0.join(file)).unwrap_or_default();
        wait_for(part, || read().contains(part));
        assert!(!self.0.log().contains("[alert]"));
    }
}

// spec: ban-18
#[test]
fn a_session_from_a_banned_network_is_closed() {
    let tokens = Folder::new();
    let token = tokens.write("token", crate::tasks::clients::TOKEN);
    for limit in ["gabion_limit_conn addr 9;", "gabion_limit all;"] {
        let backend = Backend::new();
        let [port, admin] = [(); 2].map(|()| tcp_port());
        let _proxy = Proxy::start(&format!(
            "stream {{ gabion_limit_conn_zone $server_port zone=addr:1m;
              gabion_limit_zone zone=z:1m; gabion_limit_rule all $server_port rate=9r/w;
              server {{ listen 127.0.0.1:{port}; proxy_pass {}; {limit} }} }}
            http {{ server {{ listen 127.0.0.1:{admin};
              location /admin/ {{ gabion_admin token_file={}; }} }} }}",
            backend.address(),
            token.display()
        ));
        for (term, is_served) in [("1h", false), ("0", true)] {
            let command = format!("ban?client=127.0.0.0/24&for={term}&confirm=true");
            assert_eq!(crate::tasks::clients::post(admin, &command).status, 200);
            assert_eq!(backend.open(port, "/").is_some(), is_served, "{limit}");
        }
    }
}

// spec: que-20
#[test]
fn a_session_that_limit_conn_rejects_uses_no_quota() {
    for limiter in ["limit_conn", "gabion_limit_conn"] {
        let backend = Backend::new();
        let port = tcp_port();
        let _proxy = Proxy::start(&format!(
            "stream {{ {limiter}_zone $server_port zone=one:1m;
              gabion_limit_zone zone=z:1m; gabion_limit_rule quota $server_port rate=3r/d;
              server {{ listen 127.0.0.1:{port}; proxy_pass {};
                gabion_limit quota; {limiter} one 1; }} }}",
            backend.address()
        ));
        let running = backend.open(port, "/").unwrap();
        assert!((0..5).all(|_| backend.open(port, "/").is_none()));
        running.finish("", "");
        let sessions = (0..4).filter_map(|_| backend.open(port, "/"));
        let served = Vec::from_iter(sessions.map(|running| running.finish("", "").status));
        assert_eq!(served, [200; 2], "{limiter}");
    }
}

#[test]
fn a_session_s_bytes_reach_a_threshold_at_the_receiver_that_http_names() {
    let webhook = gabion_testkit::Webhook::start();
    let port = tcp_port();
    let _proxy = Proxy::start(&format!(
        "stream {{ gabion_limit_zone zone=z:1m;
          gabion_limit_rule bytes ip:$remote_addr rate=4r/d cost=$bytes_sent charge=response
            notify=50%;
          server {{ listen 127.0.0.1:{port}; gabion_limit bytes; return ok; }} }}
        http {{ gabion_events_url {}; }}",
        webhook.url()
    ));
    let _session = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    assert_eq!(webhook.thresholds(1), ["ip=127.0.0.1 50% 2/4"]);
}

#[test]
fn tcp_sessions_wait_in_order_and_only_one_that_closes_in_silence_frees_its_place() {
    for limit in ["gabion_limit_conn addr 1 queue=2;", "gabion_limit one;"] {
        let backend = Backend::new();
        let [port, status] = [(); 2].map(|()| tcp_port());
        let proxy = Proxy::start(&format!(
            "stream {{ gabion_limit_conn_zone $binary_remote_addr zone=addr:1m;
              gabion_limit_zone zone=z:1m;
              gabion_limit_rule one $binary_remote_addr concurrency=1 queue=2;
              log_format told '$status $gabion_status $gabion_queue_time';
              access_log sessions.log told;
              server {{ listen 127.0.0.1:{port}; proxy_pass {}; {limit} }} }}
            http {{ server {{ listen 127.0.0.1:{status}; location / {{ gabion_status; }} }} }}",
            backend.address()
        ));
        let wait_until_queued = |count: u64| {
            wait_for("the waiters", || {
                let page = crate::http::get_with(status, "/", "").body;
                page.contains(&format!("\"waiting\": {count}"))
            });
        };
        let running = backend.open(port, "/").unwrap();
        let leaver = connect(port, "");
        wait_until_queued(1);
        let first = connect(port, "first\r\n\r\n");
        first.shutdown(std::net::Shutdown::Write).unwrap();
        wait_until_queued(2);
        assert!(backend.open(port, "/").is_none());
        drop(leaver);
        wait_until_queued(1);
        let second = connect(port, "second\r\n\r\n");
        wait_until_queued(2);
        running.finish("", "");
        for (client, expected) in [(first, "first"), (second, "second")] {
            assert_eq!(backend.serve(client).line, expected);
        }
        proxy.wait_for("sessions.log", "200 DELAYED ");
    }
}

#[test]
fn tcp_sessions_are_limited_in_number_rate_and_bytes_without_http() {
    let backend = Backend::new();
    let [open, trial, rate, bytes] = [(); 4].map(|()| tcp_port());
    let proxy = Proxy::start(&format!(
        "stream {{ gabion_limit_conn_zone $binary_remote_addr zone=addr:1m;
          gabion_limit_zone zone=z:1m;
          gabion_limit_rule new $binary_remote_addr rate=1r/d burst=2;
          gabion_limit_rule bytes $remote_addr rate=6r/d cost=$bytes_sent charge=response;
          log_format told '$server_port $status $gabion_limit_conn_status $gabion_status '
            '$gabion_rule';
          access_log sessions.log told; gabion_limit_conn addr 2;
          server {{ listen 127.0.0.1:{open}; proxy_pass {}; gabion_limit_conn_log_level warn; }}
          server {{ listen 127.0.0.1:{trial}; gabion_limit_conn_dry_run on; return ok; }}
          server {{ listen 127.0.0.1:{rate}; gabion_limit new; return ok; }}
          server {{ listen 127.0.0.1:{bytes}; gabion_limit bytes; return ok; }} }}",
        backend.address()
    ));
    let running = [(); 2].map(|()| backend.open(open, "/").unwrap());
    assert!(backend.open(open, "/").is_none());
    proxy.wait_for("error.log", "limiting connections by zone \"addr\"");
    proxy.wait_for(
        "sessions.log",
        &format!("{open} 503 REJECTED REJECTED addr"),
    );
    assert_eq!(drain(&connect(trial, "")), b"ok");
    proxy.wait_for("sessions.log", &format!("{trial} 200 REJECTED_DRY_RUN"));
    running
        .into_iter()
        .for_each(|session| drop(session.finish("", "")));
    let served = |port| {
        (0..5)
            .take_while(|_| drain(&connect(port, "")) == b"ok")
            .count()
    };
    assert_eq!((served(rate), served(bytes)), (2, 3));
    proxy.wait_for("sessions.log", &format!("{rate} 503 - REJECTED new"));
    proxy.wait_for("error.log", "limiting connections, rule \"new\", limit 2");
}

#[test]
fn a_udp_session_holds_its_slot_until_it_is_answered() {
    let socket = || {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket
    };
    let backend = socket();
    let port = udp_port();
    let proxy = Proxy::start(&format!(
        "stream {{ gabion_limit_conn_zone $binary_remote_addr zone=addr:1m;
          log_format told '$status $gabion_limit_conn_status'; access_log sessions.log told;
          server {{ listen 127.0.0.1:{port} udp; gabion_limit_conn addr 1; proxy_responses 1;
            proxy_pass {}; }} }}",
        backend.local_addr().unwrap()
    ));
    let clients = [(); 3].map(|()| socket());
    let mut got = [0];
    let send = |n: u8| {
        clients[usize::from(n)]
            .send_to(&[n], ("127.0.0.1", port))
            .unwrap()
    };
    send(0);
    let (_, from) = backend.recv_from(&mut got).unwrap();
    send(1);
    proxy.wait_for("sessions.log", "503 REJECTED");
    backend.send_to(b"!", from).unwrap();
    proxy.wait_for("sessions.log", "200 PASSED");
    send(2);
    backend.recv(&mut got).unwrap();
    assert_eq!(got, [2]);
}

/// One instance has `stream` before `http`, one after it, and one has only `stream`.
#[test]
fn stream_and_http_share_one_cluster_in_any_order() {
    let backend = Backend::new();
    let peers = [(); 3].map(|()| format!("127.0.0.1:{}", udp_port()));
    let streams = [(); 3].map(|()| tcp_port());
    let pages = [(); 3].map(|()| tcp_port());
    let _members = [0, 1, 2].map(|n| {
        let own = &peers[n];
        let all = peers.join(" ");
        let gossip =
            format!("gabion_gossip_bind {own}; gabion_peers {all}; gabion_exact_timeout max=60s;");
        let (in_stream, in_http) = if n == 0 {
            ("", &*gossip)
        } else {
            (&*gossip, "")
        };
        let stream = format!(
            "stream {{ {in_stream} gabion_limit_conn_zone $remote_addr zone=tcp:1m exact;
              server {{ listen 127.0.0.1:{}; gabion_limit_conn tcp 2; proxy_pass {}; }} }}",
            streams[n],
            backend.address()
        );
        let http = format!(
            "http {{ {in_http} gabion_limit_zone zone=z:1m;
              gabion_limit_rule page $remote_addr rate=1000r/d;
              server {{ listen 127.0.0.1:{}; location /page {{ gabion_limit page; empty_gif; }}
                location /metrics {{ gabion_status prometheus; }} }} }}",
            pages[n]
        );
        Proxy::start(&[stream.clone() + &http, http + &stream, stream][n])
    });
    let get = |n: usize, path| crate::http::get_with(pages[n], path, "");
    for n in 0..2 {
        let is_exact = |page: String| {
            page.contains("gabion_exact_owners 3\n")
                && page.contains("gabion_rule_exact{domain=\"limit_conn\",rule=\"tcp\"} 1")
        };
        wait_for("all owners", || is_exact(get(n, "/metrics").body));
    }
    get(0, "/page");
    wait_for_remaining(999, || get(1, "/page").number("X-RateLimit-Remaining"));
    let [first, _second] = [0, 1].map(|n| backend.open(streams[n], "/").unwrap());
    // The instance without a status page may be the last to be ready.
    until("a denial", || {
        backend
            .open(streams[2], "/")
            .map_or(Some(()), |early| (early.finish("", ""), None).1)
    });
    assert!(backend.open(streams[0], "/").is_none());
    first.finish("", "");
    assert!(backend.open(streams[2], "/").is_some());
}

#[test]
fn what_only_http_has_is_refused_in_stream() {
    let http = "http { gabion_limit_zone zone=z:1m; gabion_limit_rule web $host rate=1r/s; }";
    for (directives, part) in [
        (
            "server { listen 127.0.0.1:1; gabion_limit web; return ok; }",
            "each declares its own",
        ),
        (
            "gabion_limit_rule a $remote_addr rate=1r/s burst=5 delay=1;",
            "remove delay=",
        ),
        (
            "gabion_limit_rule a $host rate=1r/s;",
            "unknown \"host\" variable",
        ),
        ("gabion_bind a $pid;", "it describes HTTP requests"),
        ("gabion_limit_conn_status 429;", "not allowed here"),
    ] {
        let (accepted, printed) = whole_file_check(
            &Folder::new(),
            &file(&format!("{http} stream {{ {directives} }}")),
        );
        assert!(
            !accepted && printed.contains(part),
            "{directives}: {printed}"
        );
    }
}

#[test]
fn a_key_from_set_counts_in_either_order_of_the_modules() {
    let ours = format!("load_module {};", module().display());
    for modules in [ours.clone() + &load_stream(), load_stream() + &ours] {
        let port = tcp_port();
        let blocks = format!(
            "stream {{ gabion_limit_zone zone=z:1m; gabion_limit_rule r $client rate=2r/d;
              server {{ listen 127.0.0.1:{port}; set $client $remote_addr; gabion_limit r;
                return ok; }} }}"
        );
        let _proxy = Proxy::start_with(&modules, &blocks);
        let served = (0..5).filter(|_| drain(&connect(port, "")) == b"ok");
        assert_eq!(served.count(), 2, "{modules}");
    }
}

#[test]
#[cfg(ngx_stream_pass)] // since nginx 1.25.5
fn rules_count_once_on_both_sides_of_pass() {
    let [outer, inner] = [(); 2].map(|()| tcp_port());
    let _proxy = Proxy::start(&format!(
        "stream {{ gabion_limit_zone zone=z:1m; gabion_limit_rule both $remote_addr rate=4r/d;
          gabion_limit_rule inner $remote_addr rate=3r/d;
          server {{ listen 127.0.0.1:{outer}; gabion_limit both; pass 127.0.0.1:{inner}; }}
          server {{ listen 127.0.0.1:{inner}; gabion_limit both inner; return ok; }} }}"
    ));
    let served = (0..6).filter(|_| drain(&connect(outer, "")) == b"ok");
    assert_eq!(served.count(), 3);
}

#[test]
#[cfg(ngx_stream_pass)]
fn the_target_of_pass_does_not_regain_a_replaced_rule() {
    let [outer, inner] = [(); 2].map(|()| tcp_port());
    let _proxy = Proxy::start(&format!(
        "stream {{ gabion_limit_zone zone=z:1m; gabion_limit_rule all $remote_addr rate=1r/d;
          gabion_limit_rule own $remote_addr rate=3r/d; gabion_limit all;
          server {{ listen 127.0.0.1:{outer}; gabion_limit own; pass 127.0.0.1:{inner}; }}
          server {{ listen 127.0.0.1:{inner}; return ok; }} }}"
    ));
    let served = (0..6).filter(|_| drain(&connect(outer, "")) == b"ok");
    assert_eq!(served.count(), 3);
}
