//! Zones that are full, and configurations that are large.

use crate::common::server::*;
use crate::http::Connection;

fn config(http: &str) -> String {
    format!(
        "{http} keepalive_requests 1000000;
         server {{ listen 127.0.0.1:PORT; location = /state {{ gabion_status; }}
             location = /metrics {{ gabion_status prometheus; }}
             location / {{ gabion_limit r0; empty_gif; }} }}"
    )
}

#[test]
fn evictions_are_logged_sparingly_and_exported() {
    let http = "gabion_limit_zone zone=z:64k; gabion_limit_rule r0 $arg_k rate=5r/w;";
    let nginx = Nginx::start("1", &config(http));
    let warnings = || {
        nginx
            .errors()
            .matches("the counter table is full: evicted")
            .count()
    };
    assert_eq!(nginx.get("/?k=x").status, 200);
    assert_eq!(warnings(), 0);
    let mut connection = Connection::open(nginx.port).unwrap();
    for n in 0..3_000 {
        assert_eq!(
            connection.get(&format!("/?k={}", n / 2)).unwrap().status,
            200
        );
    }
    let state = nginx.state();
    let evicted = state["zones"][0]["table"]["evicted_rows"].as_u64().unwrap();
    assert!(evicted > 100 && (1..30).contains(&warnings()), "{evicted}");
    let metrics = nginx.get("/metrics").body;
    let doorkeeper = &state["zones"][0]["table"]["doorkeeper_hits"];
    for line in [
        format!("gabion_table_evicted_rows_total{{zone=\"z\"}} {evicted}\n"),
        format!("gabion_fail_open_total{{cause=\"doorkeeper\"}} {doorkeeper}\n"),
    ] {
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
}

fn rules(count: usize) -> String {
    let rules = (0..count).map(|n| format!("gabion_limit_rule r{n} $arg_k rate=50r/w;"));
    rules.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_stated_memory_follows_the_zones() {
    let memory = |http: &str| {
        let state = Nginx::start("1", &config(&(rules(1) + http))).state();
        ["table_bytes", "total_bytes"].map(|name| state["memory"][name].as_u64().unwrap())
    };
    let small = "gabion_limit_zone zone=z:1m; gabion_limit_zone zone=unused:8m;";
    let unsaved = format!("{small} gabion_state_file off;");
    assert_eq!(memory(&unsaved), [1 << 20; 2]);
    let [_, alone] = memory(small);
    let small = format!("{small} gabion_gossip_bind 127.0.0.1:0;");
    let [table, total] = memory(&small);
    assert!(
        table < alone && alone < total && total < 48 << 20,
        "{total}"
    );
    assert!(memory(&small.replace("z:1m", "z:16m"))[1] > total + (30 << 20));
    assert!(memory(&(small + "gabion_storage_max_cells 1m;"))[1] > total + (30 << 20));
}

#[test]
fn idle_rules_leave_the_zone_to_a_busy_one() {
    let [alone, crowded] = [1, 1_001].map(|count| {
        let nginx = Nginx::start(
            "1",
            &config(&(rules(count) + "gabion_limit_zone zone=z:4m;")),
        );
        nginx.state()["zones"][0]["rules"][0]["capacity"]
            .as_u64()
            .unwrap()
    });
    assert!(
        alone > 40_000 && crowded * 10 >= alone * 8,
        "{crowded} of {alone}"
    );
}

#[test]
fn the_last_of_a_thousand_zones_is_replicated() {
    let zones = (0..1_000).rev().map(|n| {
        format!(
            "gabion_limit_zone zone=z{n}:64k; gabion_limit_rule r{n} $arg_k rate=50r/w zone=z{n};"
        )
    });
    let zones = zones.collect::<Vec<_>>().join("\n");
    let a = udp_port();
    let b = udp_port();
    let [one, two] = [(a, b), (b, a)].map(|(own, peer)| {
        let gossip = format!("gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{peer};");
        Nginx::start("1", &config(&(gossip + &zones)))
    });
    assert_eq!(one.statuses("/?k=x", 30), [200; 30]);
    two.wait_for_remaining("/?k=x", 20);
    wait_for("the peer in the status", || {
        one.state()["gossip"]["peers"][0]["up"] == true
    });
}

#[test]
fn fifty_thousand_rules_keep_their_counts_when_one_is_added() {
    let of = |count| config(&(rules(count) + "gabion_limit_zone zone=z:32m;"));
    let nginx = Nginx::start("1", &of(50_000));
    assert_eq!(nginx.get("/?k=x").number("X-RateLimit-Remaining"), 49);
    nginx.reload(&of(50_001));
    assert_eq!(nginx.get("/?k=x").number("X-RateLimit-Remaining"), 48);
}

#[test]
fn a_zone_too_small_for_its_rules_is_refused() {
    let (loaded, printed) = check(&config(&(rules(1_000) + "gabion_limit_zone zone=z:64k;")));
    assert!(
        !loaded && printed.contains("too few for 1000 rules"),
        "{printed}"
    );
}

#[test]
fn a_small_first_zone_hides_no_peer_and_no_bound() {
    let peers = (0..60).map(|_| format!("gabion_peers 127.0.0.1:{};", udp_port()));
    let http = format!(
        "gabion_limit_zone zone=first:64k; gabion_limit_zone zone=z:4m; {} {}
         gabion_limit_rule one $arg_k rate=1r/w; gabion_gossip_bind 127.0.0.1:0;",
        rules(600).replace(';', " zone=z;"),
        String::from_iter(peers)
    );
    let nginx = Nginx::start("1", &config(&http));
    wait_for("every peer, and a limit of each in every bound", || {
        let state = nginx.state();
        let mut rules = state["zones"][1]["rules"].as_array().unwrap().iter();
        state["gossip"]["peers"].as_array().map(Vec::len) == Some(60)
            && rules
                .all(|rule| rule["over_admission"]["unreachable_hits"].as_u64() >= Some(60 * 50))
    });
}

#[test]
fn a_reload_that_loses_counts_is_an_error() {
    let of = |zone: &str| config(&(rules(1) + "gabion_limit_zone zone=" + zone));
    let nginx = Nginx::start("1", &of("z:1m;"));
    let mut connection = Connection::open(nginx.port).unwrap();
    for n in 0..2_000 {
        connection.get(&format!("/?k={n}")).unwrap();
    }
    drop(connection);
    nginx.reload(&of("z:2m;"));
    assert_eq!(nginx.errors(), "");
    nginx.reload(&of("z:64k;"));
    assert!(nginx.errors().contains("the reload lost the counts of"));
    // A reload would refuse to start a quota again under another secret.
    let short = |zone| of(zone).replace("r/w", "r/m");
    let nginx = Nginx::start("1", &short("z:64k;"));
    nginx.reload(&short("z:64k; gabion_gossip_bind 127.0.0.1:0;"));
    assert!(nginx.errors().contains("the counter secret has changed"));
}

/// Some kernels for Arm have such pages.
#[test]
fn the_smallest_zones_work_with_pages_of_16_and_64_kib() {
    let http = "gabion_limit_zone zone=z:64k; gabion_limit_rule r0 $arg_k rate=2r/w;
        gabion_limit_conn_zone $arg_k zone=c:32k; gabion_limit_conn c 9;
        gabion_limit_req_zone $arg_k zone=q:32k rate=1r/m;
        gabion_limit_req zone=q burst=9 nodelay;";
    for bytes in [16 << 10, 64 << 10] {
        let folder = Folder::new();
        let source = format!("int getpagesize(void) {{ return {bytes}; }}");
        let environment = Environment {
            more: "",
            env: &[("LD_PRELOAD", library(&folder, "pages", &source))],
        };
        let nginx = Nginx::start_with(folder, "1", &environment, &config(http));
        assert_eq!(nginx.get("/?k=a").status, 200);
        nginx.reload(&config(http));
        assert_eq!(nginx.statuses("/?k=a", 2), [200, 429], "{bytes}");
    }
}
