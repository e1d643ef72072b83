//! What nginx's default log level shows of a broken cluster, and of a healthy one.

use std::net::UdpSocket;
use std::process::Command;

use crate::common::server::*;
use crate::operate::upgrade::{end, upgrade};

const RULE: &str = "gabion_limit_rule r $arg_k rate=100r/w;";

fn member(own: u16, more: &str) -> String {
    limited(
        &format!("{RULE} gabion_gossip_bind 127.0.0.1:{own}; {more}"),
        "r",
    )
}

/// Two members that list each other. `@` in their settings is replaced by a distinct letter.
fn pair(settings: [&str; 2]) -> [Nginx; 2] {
    let ports = [udp_port(), udp_port()];
    [0, 1].map(|at| {
        let folder = Folder::new();
        let letter = ["a", "b"][at];
        folder.write("keys", &format!("1:{}", letter.repeat(64)));
        let more = format!("gabion_peers 127.0.0.1:{}; {}", ports[1 - at], settings[at]);
        Nginx::start_in(folder, "1", &member(ports[at], &more.replace('@', letter)))
    })
}

fn wait_for_peer(nginx: &Nginx) {
    wait_for("the peer", || {
        nginx.state()["gossip"]["peers"][0]["hears_us"] == true
    });
}

#[track_caller]
fn expect_error(nginx: &Nginx, part: &str) {
    wait_for(part, || nginx.errors().contains(part));
}

#[test]
fn every_broken_cluster_is_an_error_that_names_its_cause() {
    let keys = "gabion_auth_key_file keys;";
    let occupied = UdpSocket::bind(("127.0.0.1", udp_port())).unwrap();
    let alone = |own, more: &str| vec![Nginx::start("1", &member(own, more))];
    let [survivor, crashing] = pair([""; 2]);
    wait_for_peer(&survivor);
    wait_for("a heartbeat", || crashing.log().contains("peer up"));
    for pid in [vec![crashing.master_pid()], crashing.workers()].concat() {
        signal_to(pid, "KILL");
    }
    let absent = format!("gabion_peers 127.0.0.1:{};", udp_port());
    for (members, cause) in [
        (pair([keys; 2]).into(), "the same gabion_auth_key_file"),
        (pair([keys, ""]).into(), "the same gabion_auth_key_file"),
        (
            pair(["gabion_gossip_cluster @;"; 2]).into(),
            "the same gabion_gossip_cluster",
        ),
        (
            alone(occupied.local_addr().unwrap().port(), &absent),
            "cannot be bound. Peers cannot reach",
        ),
        (alone(udp_port(), &absent), "check that they run"),
        (vec![survivor], "check that they run"),
        (alone(udp_port(), ""), "gossip has no peers"),
        (
            alone(udp_port(), "gabion_peers_file no-such-file;"),
            "no-such-file",
        ),
    ] {
        members.iter().for_each(|nginx| expect_error(nginx, cause));
    }
}

#[test]
fn reloads_rollouts_upgrades_and_leaves_log_no_errors() {
    let a = udp_port();
    let b = udp_port();
    let peers = format!("gabion_peers 127.0.0.1:{a} 127.0.0.1:{b};");
    let one = Nginx::start("daemon", &member(a, &peers));
    let two = Nginx::start("1", &member(b, &peers));
    wait_for_peer(&one);
    for (from, to) in [("", ""), ("z:1m", "z:2m"), ("100r/w", "200r/w")] {
        let session = || two.state()["gossip"]["session"].as_u64();
        let before = gabion_testkit::wait::until("a driver", session);
        two.reload(&member(b, &peers).replacen(from, to, 1));
        wait_for("the next driver", || session() > Some(before));
        wait_for_peer(&two);
    }
    one.log_line("a peer has a different limit");
    let [stays, leaves] = pair([""; 2]);
    wait_for_peer(&stays);
    signal_to(leaves.master_pid(), "QUIT");
    wait_for("the leave", || {
        stays.state()["gossip"]["peers"][0]["up"] == false
    });
    let new_master = upgrade(&one, |_| {
        one.log_line("gossip goes through another port");
        // An instance that starts later shows when a lasting condition would have been logged.
        expect_error(&Nginx::start("1", &member(0, "")), "no peers");
    });
    wait_for("its own port", || {
        one.state()["gossip"]["bound"] == format!("127.0.0.1:{a}")
    });
    wait_for_peer(&one);
    let errors = one.errors() + &two.errors() + &stays.errors() + &leaves.errors();
    end(&one, new_master);
    assert_eq!(errors, "");
}

fn local_time() -> String {
    let output = Command::new("date")
        .arg("+%Y/%m/%d %H:%M:%S")
        .output()
        .expect("date runs");
    String::from_utf8(output.stdout)
        .expect("ASCII")
        .trim()
        .to_owned()
}

#[test]
fn an_idle_worker_dates_the_lines_of_gossip_by_the_clock() {
    let [idle, leaving] = pair([""; 2]);
    idle.log_line("peer up");
    let started = local_time();
    wait_for("a later second", || local_time() > started);
    let before = local_time();
    // The log's clock is the kernel's coarse one, which enters a second a little after `date`.
    wait_for("another second", || local_time() > before);
    signal_to(leaving.master_pid(), "QUIT");
    idle.log_line("peer down");
    let log = idle.log();
    let after = local_time();
    let line = log
        .lines()
        .rfind(|line| line.contains("peer down"))
        .unwrap();
    assert!(
        (&*before..=&*after).contains(&&line[..before.len()]),
        "{before}: {line}"
    );
}

/// Sets the clock that decisions read some centuries ahead.
const SHIM: &str = r#"
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, id, time);
    if (id == CLOCK_MONOTONIC) time->tv_sec += 9000000000;
    return result;
}
"#;

#[test]
fn an_uncounted_request_is_an_error_that_names_its_cause() {
    let folder = Folder::new();
    let environment = Environment {
        more: "",
        env: &[("LD_PRELOAD", library(&folder, "clock", SHIM))],
    };
    let http = limited(&format!("{RULE} gabion_storage_max_key_bytes 4;"), "r");
    let nginx = Nginx::start_with(folder, "1", &environment, &http);
    for (key, cause) in [("a", "bad_clock"), ("longer", "key_too_long")] {
        assert_eq!(nginx.get(&format!("/?k={key}")).status, 200);
        assert_eq!(nginx.state()["fail_open"][cause], 1);
        expect_error(&nginx, &format!("rule \"r\", cause={cause}"));
    }
    assert!(!nginx.errors().contains("no room"));
}

// spec: link-5
#[test]
fn an_unlisted_host_is_an_error_but_a_former_peer_is_heard_through_reloads() {
    let port = udp_port();
    let host = |last: u8, listed: u8| {
        let peers = format!("gabion_peers 127.0.0.{listed}:{port};");
        let gossip = format!("{RULE} gabion_gossip_bind 127.0.0.{last}:{port}; {peers}");
        limited(&gossip, "r")
    };
    let [one, _two, _unlisted] =
        [host(2, 3), host(3, 2), host(9, 2)].map(|http| Nginx::start("1", &http));
    expect_error(&one, &format!("127.0.0.9:{port}"));
    wait_for_peer(&one);
    // The second driver after the change has never listed the peer, nor has its predecessor.
    for _ in 0..2 {
        let session = || one.state()["gossip"]["session"].as_u64();
        let before = gabion_testkit::wait::until("a driver", session);
        one.reload(&host(2, 2));
        wait_for("the next driver", || session() > Some(before));
        wait_for_peer(&one);
    }
    let ignored = serde_json::json!([format!("127.0.0.9:{port}")]);
    wait_for("the status", || {
        one.state()["gossip"]["unlisted_senders"] == ignored
    });
}
