//! Instances and members that share one limit.

use crate::common::peer::Gabiond;
use crate::common::server::{AssertText, Nginx, signal_to, udp_port, wait_for, wait_for_remaining};

const RULE: &str = "gabion_limit_rule shared k:$arg_k rate=100r/w domain=edge;";

fn member(own: u16, peers: &[u16], more: &str) -> String {
    let peers: String = peers
        .iter()
        .map(|port| format!(" 127.0.0.1:{port}"))
        .collect();
    format!(
        "gabion_limit_zone zone=z:1m; {RULE} {more}
         gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test; gabion_peers{peers};
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location = /state {{ gabion off; gabion_status; }}
             location = /readyz {{ gabion off; gabion_status ready; }}
             location / {{ gabion_limit shared; gabion_log_level info; try_files /x.txt =404; }} }}"
    )
}

fn leader(nginx: &Nginx) -> u64 {
    let pid = &nginx.state()["gossip"]["leader_pid"];
    pid.as_u64().expect("a number")
}

/// Waits until each instance has seen the other come up.
fn wait_until_connected(a: &Nginx, b: &Nginx) {
    wait_for("peers", || {
        a.log().contains("peer up") && b.log().contains("peer up")
    });
}

#[test]
fn two_instances_share_one_limit_and_outlive_the_leader() {
    let a = udp_port();
    let b = udp_port();
    let one = Nginx::start("2", &member(a, &[b], ""));
    let two = Nginx::start("2", &member(b, &[a], ""));
    wait_until_connected(&one, &two);
    assert_eq!(one.statuses("/?k=x", 40), [200; 40]);
    two.wait_for_remaining("/?k=x", 60);
    // When the gossip worker is killed, another takes over and logs it.
    let first = leader(&one);
    assert!(one.workers().contains(&u32::try_from(first).unwrap()));
    let victim = u32::try_from(first).unwrap();
    signal_to(victim, "KILL");
    wait_for("its end", || !one.workers().contains(&victim));
    wait_for("another leader", || {
        let announced = one
            .log()
            .matches("this worker runs gossip from now on")
            .count();
        announced >= 2 && ![0, first].contains(&leader(&one))
    });
    assert_eq!(one.statuses("/?k=y", 30), [200; 30]);
    two.wait_for_remaining("/?k=y", 70);
}

// spec: pmp-18
#[test]
fn an_idle_instance_rests_and_a_request_ends_that() {
    let a = udp_port();
    let b = udp_port();
    let one = Nginx::start("2", &member(a, &[b], ""));
    let two = Nginx::start("2", &member(b, &[a], ""));
    wait_until_connected(&one, &two);
    wait_for("readiness", || one.get("/readyz").status == 200);
    let turns = || one.state()["gossip"]["driver_counters"]["turns"].as_u64();
    let since = std::time::Instant::now();
    let first = turns().unwrap();
    wait_for("60 turns", || turns().unwrap() >= first + 60);
    // A driver that polls takes 10 ms, and a busy machine only makes a turn longer.
    let each = since.elapsed() / 60;
    assert!(each.as_millis() >= 15, "turns of {each:?}");
    assert_eq!(one.statuses("/?k=x", 40), [200; 40]);
    two.wait_for_remaining("/?k=x", 60);
}

#[test]
fn every_log_line_ends_with_an_event_name() {
    let a = udp_port();
    let b = udp_port();
    let one = Nginx::start("1", &member(a, &[b], ""));
    let two = Nginx::start("1", &member(b, &[a], ""));
    wait_until_connected(&one, &two);
    one.statuses("/?k=x", 101);
    one.reload(&member(a, &[b], "").replace("z:1m", "z:2m"));
    let events = one.events();
    for name in ["lease_acquired", "request_rejected", "zone_migrated"] {
        assert!(
            events.iter().any(|event| event == name),
            "{name}: {events:?}"
        );
    }
    // The driver's fields follow its message.
    one.log().assert_contains(&format!(" addr=127.0.0.1:{b} "));
}

#[test]
fn a_reload_hands_gossip_over_though_a_client_is_slow() {
    let a = udp_port();
    let b = udp_port();
    // The cache's helper processes have worker number 0, too, and must not gossip.
    let cache = "proxy_cache_path DIR/cache keys_zone=c:1m;";
    let one = Nginx::start("1", &member(a, &[b], cache));
    wait_for("a leader", || leader(&one) != 0);
    let first = u32::try_from(leader(&one)).unwrap();
    let slow = one.slow_client("/");
    wait_for("the slow client's worker", || {
        std::fs::read_to_string(format!("/proc/{first}/cmdline"))
            .unwrap_or_default()
            .contains("worker process")
    });
    one.signal(one.master_pid(), "HUP");
    wait_for("another leader", || {
        ![0, first].contains(&u32::try_from(leader(&one)).unwrap())
    });
    wait_for("its session", || {
        one.state()["zones"][0]["session"].as_u64() >= Some(2)
    });
    drop(slow);
}

#[test]
fn a_port_in_use_is_logged_and_limits_apply_locally() {
    let occupied = std::net::UdpSocket::bind(("127.0.0.1", udp_port())).unwrap();
    let port = occupied.local_addr().unwrap().port();
    let nginx = Nginx::start("2", &member(port, &[], "").replace("gabion_peers;", ""));
    nginx.log_line("the gossip port cannot be bound");
    let statuses = nginx.statuses("/?k=z", 101);
    assert_eq!(
        statuses.iter().filter(|status| **status == 200).count(),
        100
    );
    drop(occupied);
    nginx.log_line("the gossip socket is bound");
}

#[test]
fn the_same_rule_in_nginx_and_in_gabiond_is_one_set_of_counters() {
    let a = udp_port();
    let b = udp_port();
    let limits = "- {name: other, limiter: shared, domain: edge, rate: 100r/w, \
                  descriptors: [{key: k}]}\n";
    let gabiond = Gabiond::start(limits, b, a);
    let nginx = Nginx::start("2", &member(a, &[b], ""));
    assert_eq!(nginx.statuses("/?k=x", 40), [200; 40]);
    let left = wait_for_remaining(60, || gabiond.hit(&[("k", "x")]).1);
    for _ in 20..left {
        assert_eq!(gabiond.hit(&[("k", "x")]).0, 200);
    }
    for _ in 0..nginx.wait_for_remaining("/?k=x", 20) {
        assert_eq!(nginx.get("/?k=x").status, 200);
    }
    assert_eq!(nginx.get("/?k=x").status, 429);
}

fn wait_until_ready(nginx: &Nginx) {
    wait_for("readiness", || {
        let status = nginx.get("/readyz").status;
        assert!([200, 503].contains(&status), "{status}");
        status == 200
    });
}

#[test]
fn an_instance_is_ready_once_it_has_its_peers_counts_and_stays_so_through_a_reload() {
    let a = udp_port();
    let b = udp_port();
    let one = Nginx::start("1", &member(a, &[b], ""));
    assert_eq!(one.statuses("/?k=x", 100), [200; 100]);
    wait_until_ready(&one);
    one.log_line("ready without an answer from every peer");
    let two = Nginx::start("1", &member(b, &[a], ""));
    wait_until_ready(&two);
    assert_eq!(two.get("/?k=x").status, 429);
    drop(one);
    let session = |nginx: &Nginx| nginx.state()["gossip"]["session"].as_u64();
    let before = session(&two);
    two.reload(&member(b, &[a], ""));
    wait_for("the next driver", || session(&two) > before);
    assert_eq!(two.get("/readyz").status, 200);
}

#[test]
fn a_reload_that_replaces_zones_keeps_readiness_unless_it_loses_the_counts() {
    // The peer never answers, so each driver takes seconds to catch up.
    let own = udp_port();
    let absent = udp_port();
    let nginx = Nginx::start("2", &member(own, &[absent], ""));
    wait_until_ready(&nginx);
    let gossip = |field: &str| nginx.state()["gossip"][field].as_u64();
    let added = member(own, &[absent], "gabion_limit_rule other $uri rate=1r/s;");
    let zone = "gabion_limit_zone zone=first:1m; gabion_limit_rule f $uri zone=first rate=1r/s;";
    let moved = zone.to_owned() + &added.replace("rate=", "zone=z rate=");
    for http in [&added, &moved] {
        let session = gossip("session");
        let takeovers = gossip("takeovers");
        nginx.reload(http);
        wait_for("the next driver", || {
            assert_eq!(nginx.get("/readyz").status, 200);
            gossip("session") > session
        });
        assert_eq!(nginx.state()["gossip"]["ready"], true);
        assert!(gossip("takeovers") > takeovers, "it is the same lease");
    }
    nginx.folder.write("secret", &"5a".repeat(16));
    nginx.reload(&(moved + "gabion_key_secret_file DIR/secret;"));
    assert_eq!(nginx.get("/readyz").status, 503);
    wait_until_ready(&nginx);
}

#[test]
fn instances_with_different_key_secrets_warn() {
    let a = udp_port();
    let b = udp_port();
    let folder = crate::common::server::Folder::new();
    folder.write("secret", &"5a".repeat(16));
    let one = Nginx::start_in(
        folder,
        "1",
        &member(a, &[b], "gabion_key_secret_file DIR/secret;"),
    );
    let two = Nginx::start("1", &member(b, &[a], ""));
    for nginx in [&one, &two] {
        nginx.log_line("uses a different key secret");
    }
}
