//! Reloads under load: no failed request, no lost count, and nothing that grows.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use gabion_testkit::raw::Connection;

use crate::common::server::{Folder, Load, Nginx, limited, site, udp_port, wait_for};

fn http(gossip: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; {gossip}
         gabion_limit_rule a k:$server_port rate=100000000r/w;
         gabion_limit_rule b k:$server_port rate=100000000r/w burst=100000000;
         gabion_limit_rule c c:$arg_c rate=1r/w dry_run; access_log off;
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location = /state {{ gabion off; gabion_status; }}
             location / {{ gabion_limit a b c; gabion_log_level info; error_log DIR/error.log warn;
                 gabion_reject_body 'no $gabion_reset'; try_files /x.txt =404; }} }}"
    )
}

/// The resources that a process holds.
#[derive(Clone, Copy, Debug)]
struct Usage {
    descriptors: usize,
    threads: usize,
    /// The number of shared mappings, including nginx's zones. A mapping itself never grows.
    shared: usize,
    /// Anonymous resident memory. Code and zone pages are excluded: they cannot leak, and an old
    /// worker has touched more of them than a new one.
    resident_kib: u64,
}

fn usage(pid: u32) -> Usage {
    let entries =
        |what: &str| fs::read_dir(format!("/proc/{pid}/{what}")).map_or(0, Iterator::count);
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    Usage {
        descriptors: entries("fd"),
        threads: entries("task"),
        shared: maps.matches("/dev/zero").count(),
        resident_kib: gabion_testkit::procfs::status(pid, "RssAnon:").expect("a living process"),
    }
}

fn runs_gossip(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    let mut threads = threads.into_iter().flatten().flatten();
    threads.any(|thread| {
        let name = fs::read_to_string(thread.path().join("comm"));
        name.is_ok_and(|name| name.trim() == "gabion-gossip")
    })
}

/// The most extra descriptors that workers hold while one of them runs gossip.
const LEADER_DESCRIPTORS: usize = 3;

/// The master's usage, and the sum over both workers, since either may run gossip. Waits until the
/// workers have started their threads. With more than one each, a worker also runs gossip.
fn current_usage(nginx: &Nginx, threads: usize) -> [Usage; 2] {
    wait_for("the workers' threads", || {
        let workers = nginx.workers();
        workers.len() == 2
            && workers.iter().all(|pid| usage(*pid).threads >= threads)
            && (threads == 1 || workers.iter().any(|pid| runs_gossip(*pid)))
    });
    let workers = nginx.workers().into_iter().map(usage);
    let workers = workers.reduce(|a, b| Usage {
        descriptors: a.descriptors + b.descriptors,
        threads: a.threads + b.threads,
        shared: a.shared + b.shared,
        resident_kib: a.resident_kib + b.resident_kib,
    });
    [usage(nginx.master_pid()), workers.expect("two of them")]
}

/// Runs `action` while four clients send requests. `answered` counts the responses.
fn under_load(nginx: &Nginx, answered: &AtomicU64, mut action: impl FnMut()) {
    let load = Load::default();
    std::thread::scope(|scope| {
        let _load = load.until_dropped();
        for client in 0..4 {
            let load = &load;
            scope.spawn(move || {
                loop {
                    // One connection per request, because nginx closes idle ones on a reload.
                    let path = format!("/?c={client}");
                    assert_eq!(nginx.get(&path).status, 200);
                    answered.fetch_add(1, Ordering::Relaxed);
                    if !load.is_running() {
                        break;
                    }
                }
            });
        }
        action();
    });
}

/// Reloads `all` times under load, and compares resource usage after the `first` reloads with that
/// at the end. Both are measured without load.
fn reload_under_load(nginx: &Nginx, http: &str, threads: usize, (first, all): (u32, u32)) {
    let answered = AtomicU64::new(0);
    let reloads = |count| {
        under_load(nginx, &answered, || {
            for _ in 0..count {
                let before = answered.load(Ordering::Relaxed);
                nginx.reload(http);
                wait_for("requests", || answered.load(Ordering::Relaxed) > before + 1);
            }
        })
    };
    reloads(first);
    let early = current_usage(nginx, threads);
    reloads(all - first);
    let answered = answered.into_inner();
    assert!(answered > u64::from(all), "{answered}");
    println!("{answered} requests over {all} reloads");
    for rule in ["a", "b"] {
        assert_eq!(nginx.count(rule, "passed"), answered, "{rule}");
    }
    let dry = ["passed", "rejected_dry_run"].map(|what| nginx.count("c", what));
    assert_eq!((dry[0], dry[0] + dry[1]), (4, answered));
    let left = nginx.get("/?c=last").number("X-RateLimit-Remaining");
    assert_eq!(100_000_000 - left - 1, answered, "in the row itself");
    // A connection, or the thread of a driver, may be about to end.
    let mut late = current_usage(nginx, threads);
    wait_for(&format!("no more than {early:?} in use"), || {
        late = current_usage(nginx, threads);
        early.iter().zip(&late).all(|(early, late)| {
            late.descriptors <= early.descriptors + LEADER_DESCRIPTORS
                && late.threads <= early.threads
        })
    });
    println!("held early: {early:?}\nheld late:  {late:?}");
    for (early, late) in early.iter().zip(&late) {
        assert!(early.shared > 0, "{early:?}");
        assert_eq!(early.shared, late.shared, "{early:?} {late:?}");
        assert!(
            late.resident_kib <= early.resident_kib + 1_024,
            "{early:?} {late:?}"
        );
    }
    let errors = nginx.log();
    for bad in ["[alert]", "[crit]", "[emerg]", "signal 11", "signal 6"] {
        assert!(!errors.contains(bad), "{bad} in the log:\n{errors}");
    }
}

#[test]
fn reloads_under_load_lose_no_request_and_no_count() {
    let http = http("");
    let nginx = Nginx::start("2", &http);
    reload_under_load(&nginx, &http, 1, (10, 20));
}

#[test]
#[ignore = "slow: 200 reloads"]
fn two_hundred_reloads_under_load_lose_nothing_and_nothing_grows() {
    let gossip = format!(
        "gabion_gossip_bind 127.0.0.1:{}; gabion_gossip_cluster reloads;
         gabion_peers 127.0.0.1:{};",
        udp_port(),
        udp_port()
    );
    for gossip in ["", &gossip] {
        let http = http(gossip);
        let nginx = Nginx::start("2", &http);
        let threads = if gossip.is_empty() { 1 } else { 2 };
        reload_under_load(&nginx, &http, threads, (50, 200));
    }
}

#[test]
fn every_zone_keeps_its_spent_tokens_when_the_rate_changes() {
    const ZONES: [&str; 3] = ["a", "b", "c"];
    let http = |rate: u32| {
        let zones = ZONES.map(|z| {
            format!(
                "gabion_limit_zone zone={z}:1m;
                 gabion_limit_rule {z} $arg_{z} zone={z} rate={rate}r/d burst=1;"
            )
        });
        zones.concat()
            + "server { listen 127.0.0.1:PORT; root DIR/html;
                   location / { gabion_limit a b c; try_files /x.txt =404; } }"
    };
    let nginx = Nginx::start("1", &http(8));
    let statuses = || ZONES.map(|z| nginx.get(&format!("/?{z}=x")).status);
    assert_eq!(statuses(), [200; 3]);
    nginx.reload(&http(1));
    assert_eq!(statuses(), [429; 3]);
}

// spec: slt-14
#[test]
fn hits_count_while_a_reload_that_replaces_their_zone_retries_a_busy_port() {
    let rule = "gabion_limit_rule r $arg_k rate=100r/w;";
    let added = limited(
        &format!("{rule} gabion_limit_rule other $uri rate=1r/s;"),
        "r",
    );
    let nginx = Nginx::start("1", &limited(rule, "r"));
    assert_eq!(nginx.statuses("/?k=x", 10), [200; 10]);
    let master = nginx.master_pid();
    let old_worker = nginx.workers()[0];
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    nginx.change(&format!("{added} server {{ listen {address}; }}"));
    nginx.signal(master, "HUP");
    nginx.log_line("try again to bind()");
    // Otherwise the master would give up after 2.5 s.
    nginx.signal(master, "STOP");
    let statuses = nginx.statuses("/?k=x", 60);
    drop(taken);
    nginx.signal(master, "CONT");
    assert_eq!(statuses, [200; 60]);
    wait_for("the reload", || !nginx.workers().contains(&old_worker));
    assert_eq!(nginx.left("/?k=x"), 29);
}

// spec: slt-14
#[test]
fn reloads_that_copy_a_zone_under_load_count_each_hit_once() {
    const LIMIT: u64 = 100_000_000;
    let http = |megabytes: u32| http("").replace("z:1m", &format!("z:{megabytes}m"));
    // A large zone takes long to copy, so that many hits arrive meanwhile.
    let nginx = Nginx::start("2", &http(64));
    let answered = AtomicU64::new(0);
    under_load(&nginx, &answered, || {
        for megabytes in [65, 64, 65] {
            let before = answered.load(Ordering::Relaxed);
            wait_for("requests", || answered.load(Ordering::Relaxed) > before + 1);
            nginx.reload(&http(megabytes));
        }
    });
    nginx.wait_for_remaining("/?c=last", LIMIT - answered.into_inner());
}

// spec: slt-14
#[test]
#[ignore = "slow: 30,000 charges"]
fn hits_for_which_the_relay_has_no_room_are_passed_on_later() {
    // Together they make 30,000 charges, and the relay's pipe takes 26,112.
    const RULES: usize = 150;
    const REQUESTS: u64 = 200;
    let folder = Folder::new();
    let rules = (0..RULES).map(|rule| {
        format!(
            "- {{name: r{rule}, domain: d, match: request, rate: 1000r/w,
                descriptors: [{{key: arg_k}}]}}\n"
        )
    });
    folder.write(
        "policy.yaml",
        &format!("limits:\n{}", String::from_iter(rules)),
    );
    let location = "location / { gabion_domain d; empty_gif; }";
    let http = site("gabion_rules_file policy.yaml;", location);
    let nginx = Nginx::start_in(folder, "1", &http);
    let old = nginx.workers();
    let mut clients = Vec::from_iter((0..REQUESTS).map(|_| nginx.slow_client("/?k=x")));
    nginx.reload_while_busy(&http.replace("zone=z:1m", "zone=z:2m"));
    assert_eq!(nginx.get("/?k=other").status, 200);
    let mut workers = nginx.workers().into_iter();
    let new = workers
        .find(|pid| !old.contains(pid))
        .expect("a new worker");
    nginx.signal(new, "STOP");
    let finish = |client: &mut Connection| {
        client.send_raw("\r\n").ok()?;
        Some(client.receive().ok()?.status)
    };
    // The last request keeps the old worker from exiting, however long this takes.
    let (last, others) = clients.split_last_mut().expect("clients");
    let statuses = Vec::from_iter(others.iter_mut().map(finish));
    nginx.signal(new, "CONT");
    assert!(statuses.iter().all(|status| *status == Some(200)));
    assert_eq!(finish(last), Some(200));
    drop(clients);
    wait_for("the old worker's end", || nginx.workers() == [new]);
    nginx.wait_for_remaining("/?k=x", 1_000 - REQUESTS);
}
