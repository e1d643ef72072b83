//! Counters across reloads, worker crashes and binary upgrades.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::server::*;
use crate::http::Connection;
use crate::operate::upgrade::{end, upgrade};

fn with(zone: &str, rules: &str) -> String {
    limited(rules, "a").replace("z:1m", &format!("z:{zone}"))
}

#[test]
fn a_reload_keeps_counts_and_takes_the_new_limit() {
    for workers in ["1", "4"] {
        let rule = "gabion_limit_rule a k:$server_port rate=10r/w;";
        let nginx = Nginx::start(workers, &with("1m", rule));
        assert_eq!(nginx.statuses("/", 7), [200; 7]);
        nginx.reload(&with("1m", rule));
        assert_eq!(nginx.left("/"), 2);
        nginx.reload(&with("1m", &rule.replace("10r", "12r")));
        assert_eq!(nginx.left("/"), 3);
        nginx.reload(&with("1m", "gabion_limit_rule a k:$server_port rate=5r/w;"));
        assert_eq!(
            nginx.get("/").status,
            429,
            "lowered below what is used: denied at once"
        );
        nginx.reload(&with("1m", rule));
        assert_eq!(nginx.left("/"), 0);
        // A reload that fails late leaves everything as it was.
        let workers = nginx.workers();
        nginx.change(&(with("1m", rule) + "server { listen 127.0.0.1:PORT; no_such_directive; }"));
        nginx.signal(nginx.master_pid(), "HUP");
        wait_for("the refusal", || nginx.log().contains("unknown directive"));
        assert_eq!((nginx.get("/").status, nginx.workers()), (429, workers));
    }
}

#[test]
fn a_zone_keeps_its_counts_when_its_size_or_rules_change() {
    let rule = "gabion_limit_rule a k:$server_port rate=10r/w;";
    let nginx = Nginx::start("2", &with("1m", rule));
    assert_eq!(nginx.statuses("/", 4), [200; 4]);
    nginx.reload(&with("2m", rule));
    assert_eq!(nginx.left("/"), 5);
    nginx
        .log()
        .assert_contains("the counts of 1 keys were carried over");
    let more = format!("gabion_limit_rule b b:$server_port rate=5r/s; {rule}");
    nginx.reload(&with("2m", &more));
    assert_eq!(nginx.left("/"), 4);
    nginx.reload(&with("2m", &rule.replace(';', " window=2w;")));
    assert_eq!(nginx.left("/"), 19, "other counters start afresh");
}

#[test]
fn killed_workers_leave_the_counts_and_block_nobody() {
    let rule = "gabion_limit_rule a k:$server_port rate=100000000r/w;";
    let nginx = Nginx::start("4", &with("1m", rule));
    let load = Load::default();
    let answered = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let _load = load.until_dropped();
        for _ in 0..4 {
            scope.spawn(|| {
                while load.is_running() {
                    // Connections to a killed worker break, as in any nginx.
                    let Ok(mut connection) = Connection::open(nginx.port) else {
                        continue;
                    };
                    while let Ok(response) = connection.get("/") {
                        assert_eq!(response.status, 200);
                        answered.fetch_add(1, Ordering::Relaxed);
                        if !load.is_running() {
                            break;
                        }
                    }
                }
            });
        }
        for _ in 0..10 {
            let victim = nginx.workers()[0];
            signal_to(victim, "KILL");
            wait_for("its successor", || {
                let now = nginx.workers();
                now.len() == 4 && !now.contains(&victim)
            });
        }
    });
    let answered = answered.into_inner();
    let used = 100_000_000 - nginx.left("/") - 1;
    // A worker may be killed after it counted and before it answered: 4 connections, 10 kills.
    assert!(
        (answered..=answered + 40).contains(&used),
        "{answered} answered, {used} counted"
    );
}

#[test]
fn a_binary_upgrade_keeps_serving() {
    let rule = "gabion_limit_rule a k:$server_port rate=10r/w;";
    let nginx = Nginx::start("daemon", &with("1m", rule));
    assert_eq!(nginx.statuses("/", 3), [200; 3]);
    let new_master = upgrade(&nginx, |_| {});
    // The new instance has new memory and no peers, so its counts come from the state file.
    assert_eq!(nginx.left("/"), 6);
    end(&nginx, new_master);
}

#[test]
fn old_workers_end_in_time_though_a_client_is_slow() {
    let rule = "gabion_limit_rule a k:$server_port rate=10r/w;";
    let nginx = Nginx::start("1", &with("1m", rule));
    let slow = nginx.slow_client("/");
    let old = nginx.workers();
    nginx.signal(nginx.master_pid(), "HUP");
    wait_for("the new worker", || {
        nginx.workers().iter().any(|pid| !old.contains(pid))
    });
    assert_eq!(nginx.left("/"), 9);
    drop(slow);
    wait_for("the old worker's end", || {
        nginx.workers().iter().all(|pid| !old.contains(pid))
    });
}
