//! Exactly the limit, however many workers decide and however fast requests come.
//!
//! What wrk sends is not seen one by one, so that windows are told apart by their sum: a window in
//! which a request was denied has admitted its whole limit. When each window of a run has denied
//! one, the sum of all admissions is the limit times the number of windows, and not one more.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::clock::{in_time, Clock, SECOND_NS};
use crate::http::Connection;
use crate::server::Nginx;

fn http(rules: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; {rules} keepalive_requests 100000000; access_log off;
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location = /state {{ gabion off; gabion_status; }}
             location / {{ gabion_limit a; gabion_log_level info; gabion_headers x;
                 try_files /x.txt =404; }} }}"
    )
}

/// What a client saw: how many were admitted, and the buckets that certainly denied one.
#[derive(Default)]
struct Seen {
    admitted: u64,
    asked: u64,
    denying: Vec<u64>,
}

const BATCH: usize = 16;

/// Asks in pipelined batches until told to end.
fn client(nginx: &Nginx, clock: Clock, path: &str, length_ns: u64, end: &AtomicBool) -> Seen {
    let mut connection = Connection::open(nginx.port).expect("nginx listens");
    let mut seen = Seen::default();
    while !end.load(Ordering::Relaxed) {
        let before = clock.bucket(length_ns);
        connection.send(&[path; BATCH], "").expect("sent");
        let mut denied = false;
        for _ in 0..BATCH {
            match connection.receive().expect("an answer").status {
                200 => seen.admitted += 1,
                429 => denied = true,
                other => panic!("{other}"),
            }
        }
        seen.asked += BATCH as u64;
        if denied && clock.bucket(length_ns) == before && seen.denying.last() != Some(&before) {
            seen.denying.push(before);
        }
    }
    seen
}

/// Runs clients over so many windows; `None` when not each of them was exhausted.
fn run(nginx: &Nginx, path: &str, limit: u64, windows: u64, length_ns: u64) -> Option<f64> {
    let clock = Clock::of(nginx);
    let first = clock.bucket(length_ns) + 1;
    clock.wait_until(first * length_ns);
    let end = AtomicBool::new(false);
    let seen: Vec<Seen> = std::thread::scope(|scope| {
        let ask = || client(nginx, clock, path, length_ns, &end);
        let clients: Vec<_> = (0..4).map(|_| scope.spawn(ask)).collect();
        // To the middle of the last window, so that the clients end before it does.
        clock.wait_until((first + windows - 1) * length_ns + length_ns / 2);
        end.store(true, Ordering::Relaxed);
        let ended = clients.into_iter().map(|c| c.join().expect("a client"));
        ended.collect()
    });
    let last = clock.bucket(length_ns);
    let denied_in = |window: u64| seen.iter().any(|s| s.denying.contains(&window));
    let all_exhausted = (first..=last).all(denied_in);
    let touched = last - first + 1;
    let admitted: u64 = seen.iter().map(|s| s.admitted).sum();
    let asked: u64 = seen.iter().map(|s| s.asked).sum();
    // Never more, exhausted or not.
    assert!(
        admitted <= limit * touched,
        "{admitted} in {touched} windows"
    );
    all_exhausted.then(|| {
        assert_eq!(admitted, limit * touched, "in {touched} windows");
        asked as f64 / admitted as f64
    })
}

#[test]
fn every_full_second_admits_exactly_the_limit() {
    for workers in ["1", "2", "4"] {
        let nginx = Nginx::start(workers, &http("gabion_limit_rule a k:$arg_k rate=100r/s;"));
        in_time("100 a second", |attempt| {
            run(&nginx, &format!("/?k={attempt}"), 100, 3, SECOND_NS).map(|_| ())
        });
    }
}

#[test]
#[ignore = "slow: ten seconds of full load"]
fn every_full_second_admits_3000_and_never_3001() {
    for workers in ["2", "4"] {
        let nginx = Nginx::start(workers, &http("gabion_limit_rule a k:$arg_k rate=3000r/s;"));
        in_time("3000 a second", |attempt| {
            let path = format!("/?k={attempt}");
            let times = run(&nginx, &path, 3_000, 5, SECOND_NS)?;
            println!("{workers} workers: offered {times:.1} times the limit");
            // Less than three times was not the load that this test is about.
            (times >= 3.0).then_some(())
        });
    }
}

/// Requests and those of them that were not admitted, as wrk counts them.
fn wrk(nginx: &Nginx, path: &str, seconds: u64) -> (u64, u64) {
    let output = Command::new("wrk")
        .args(["-t2", "-c32", &format!("-d{seconds}s")])
        .arg(format!("http://127.0.0.1:{}{path}", nginx.port))
        .output()
        .expect("wrk runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let before = |mark: &str| {
        let line = said.lines().find(|line| line.contains(mark))?;
        line.split_whitespace().find_map(|word| word.parse().ok())
    };
    let requests = before(" requests in ").unwrap_or_else(|| panic!("wrk said: {said}"));
    assert!(!said.contains("Socket errors"), "{said}");
    (requests, before("Non-2xx").unwrap_or(0))
}

#[test]
#[ignore = "slow: waits for whole minutes"]
fn one_key_at_1000_a_minute_admits_exactly_1000_of_20000() {
    const MINUTE_NS: u64 = 60 * SECOND_NS;
    for workers in ["2", "4"] {
        let nginx = Nginx::start(workers, &http("gabion_limit_rule a k:$arg_k rate=1000r/m;"));
        let clock = Clock::of(&nginx);
        in_time("20,000 requests in a minute", |attempt| {
            let left_ns = MINUTE_NS - clock.now_ns() % MINUTE_NS;
            if left_ns < 25 * SECOND_NS {
                clock.wait_until(clock.now_ns() + left_ns);
            }
            let window = clock.bucket(MINUTE_NS);
            let (mut requests, mut denied) = (0, 0);
            let path = format!("/?k={attempt}");
            while requests < 20_000 && clock.bucket(MINUTE_NS) == window {
                let (more, of_them) = wrk(&nginx, &path, 2);
                (requests, denied) = (requests + more, denied + of_them);
                if denied == 0 {
                    return None; // what wrk broke off may have been admitted
                }
            }
            if clock.bucket(MINUTE_NS) != window || requests < 20_000 {
                return None;
            }
            // Requests that wrk broke off at its end are not in its sums: all of them were denied.
            println!("{workers} workers: {requests} requests, {denied} denied");
            assert_eq!(requests - denied, 1_000);
            assert_eq!(nginx.get(&path).number("X-RateLimit-Remaining"), 0);
            Some(())
        });
    }
}
