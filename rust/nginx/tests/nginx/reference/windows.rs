//! Sliding windows and token buckets in real nginx, on a frozen clock.

use crate::common::clock::{Frozen, LOCATIONS};
use crate::http::Connection;

fn start(workers: &'static str, rules: &str, names: &str) -> Frozen {
    let http = format!(
        "gabion_limit_zone zone=z:1m; {rules} keepalive_requests 1000000; access_log off;
         server {{ listen 127.0.0.1:PORT; client_header_timeout 1h; {LOCATIONS}
             location / {{ gabion_limit {names}; error_log DIR/error.log crit; empty_gif; }} }}"
    );
    Frozen::start(workers, &http)
}

/// Sends `batches` pipelined batches of ten requests, and returns how many were admitted.
fn admitted(port: u16, batches: usize) -> usize {
    let mut connection = Connection::open(port).expect("nginx listens");
    let mut statuses = Vec::new();
    for _ in 0..batches {
        connection.send(&["/"; 10], "").expect("sent");
        statuses.extend((0..10).map(|_| connection.receive().expect("a response").status));
    }
    assert!(
        statuses.iter().all(|s| matches!(s, 200 | 429)),
        "{statuses:?}"
    );
    statuses.iter().filter(|status| **status == 200).count()
}

/// Each step is the milliseconds to wait, the requests to send and how many are admitted.
fn follow(options: &str, steps: &[(u64, usize, usize)]) {
    let site = start("2", &format!("gabion_limit_rule r $host {options};"), "r");
    site.next_window(1_000);
    for (step, &(wait_ms, sent, admitted)) in steps.iter().enumerate() {
        site.advance(wait_ms);
        let expected = [vec![200; admitted], vec![429; sent - admitted]].concat();
        assert_eq!(
            site.nginx.statuses("/", sent),
            expected,
            "{options}, step {step}"
        );
    }
}

#[test]
fn a_live_window_expires_one_bucket_at_a_time() {
    let steps = [
        (0, 5, 5),
        (1_000, 5, 3),
        (2_999, 1, 0),
        (1, 6, 5),
        (1_000, 4, 3),
    ];
    follow("rate=2r/s window=4s bucket=1s", &steps);
}

#[test]
fn a_strict_window_counts_its_oldest_bucket_whole_and_a_weighted_one_by_its_share() {
    let rule = |sliding| format!("rate=2r/s window=2s bucket=1s sliding={sliding}");
    follow(&rule("strict"), &[(0, 5, 4), (2_999, 1, 0), (1, 5, 4)]);
    // 0.3 s into the third bucket, the first four hits weigh 2.8, which is rounded down.
    follow(&rule("weighted"), &[(0, 5, 4), (1_999, 1, 0), (301, 5, 2)]);
}

#[test]
fn a_strict_window_never_admits_more_in_any_second() {
    let steps = [
        (99, 4, 3),
        (1_000, 1, 0),
        (1, 4, 3),
        (1_099, 1, 0),
        (1, 4, 3),
    ];
    follow("rate=3r/s window=1s bucket=100ms sliding=strict", &steps);
}

#[test]
fn a_drained_bucket_refills_with_time_up_to_its_depth() {
    follow(
        "rate=30r/m burst=5",
        &[(0, 6, 5), (1_990, 1, 0), (2_010, 3, 2), (50_000, 6, 5)],
    );
}

#[test]
fn two_windows_on_one_key_are_two_counters() {
    let rules =
        "gabion_limit_rule long $host rate=50r/w; gabion_limit_rule short $host rate=40r/d;";
    let nginx = start("2", rules, "long short").nginx;
    assert_eq!(admitted(nginx.port, 5), 40);
    assert_eq!(nginx.get("/").header("RateLimit-Name"), Some("short"));
    assert_eq!(
        ["long", "short"].map(|rule| nginx.count(rule, "passed")),
        [51, 40],
        "the long window has room, since rejections charge nothing"
    );
}

#[test]
fn the_wait_of_a_denied_burst_is_that_of_one_token() {
    let site = start("2", "gabion_limit_rule r $host rate=60r/m burst=50;", "r");
    assert_eq!(admitted(site.nginx.port, 6), 50);
    site.advance(1);
    assert_eq!(site.nginx.get("/").number("Retry-After"), 1);
}

/// Four concurrent clients offer `load` times the limit in each of three windows.
fn admits_exactly(limit: usize, window_ms: u64, load: usize) {
    let rule = format!("gabion_limit_rule r $host rate={limit}r/{window_ms}ms;");
    for workers in ["1", "2", "4"] {
        let site = start(workers, &rule, "r");
        let port = site.nginx.port;
        for _ in 0..3 {
            site.next_window(window_ms);
            // Gossip steers the clock's offset, which could move a window's start back.
            site.advance(window_ms / 2);
            let total: usize = std::thread::scope(|scope| {
                let clients = [(); 4].map(|()| scope.spawn(|| admitted(port, limit * load / 40)));
                clients
                    .map(|client| client.join().expect("a client"))
                    .iter()
                    .sum()
            });
            assert_eq!(total, limit, "{workers} workers");
        }
    }
}

#[test]
fn every_full_second_admits_exactly_the_limit() {
    admits_exactly(100, 1_000, 4);
}

#[test]
#[ignore = "slow: 300,000 requests"]
fn large_limits_are_exact_under_heavy_load() {
    admits_exactly(3_000, 1_000, 4);
    admits_exactly(1_000, 60_000, 20);
}
