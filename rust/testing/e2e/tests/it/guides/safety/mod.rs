//! Starts every configuration of the manual and the examples, as a reader who copies it would.
//!
//! Each must listen only where it says, and keep a client's API key out of its log and out of what
//! it serves without a token. Addresses move to loopback, and peers and list servers are removed.

mod alerts;
mod nginx;
mod sockets;
mod sources;
mod yaml;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::wait::wait_for;

const CREDENTIAL: &str = "example_live_9f8e7d6c5b4a39281706f5e4d3c2b1a0";
/// The part that must not appear. A mask may keep either end of the key.
const SECRET: &str = "5b4a39281706";
/// Enough to exceed most limits.
const REQUESTS: usize = 110;
const THREADS: usize = 4;

const ADMIN_PAGES: [&str; 11] = [
    "keys",
    "keys?scope=member",
    "denied",
    "bans",
    "exemptions",
    "rules",
    "snapshot",
    "metrics",
    "usage?lookup=plan",
    "ui/state",
    "ui/traffic",
];

/// Checks each configuration, and returns how many of them denied the credential.
fn check_each<C: Sync>(all: &[(String, C)], check: impl Fn(&C) -> bool + Sync) -> usize {
    let next = AtomicUsize::new(0);
    let denials = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some((name, config)) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                    // A panic's message names its thread.
                    let thread = std::thread::Builder::new().name(name.clone());
                    match thread.spawn_scoped(scope, || check(config)).unwrap().join() {
                        Ok(true) => _ = denials.fetch_add(1, Ordering::Relaxed),
                        Ok(false) => {}
                        Err(_) => failed.lock().unwrap().push(name),
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(
        failed.is_empty(),
        "these failed, as shown above: {failed:?}"
    );
    let denials = denials.into_inner();
    println!("{denials} of {} configurations denied the key", all.len());
    denials
}

/// Sends the credential in the query and in each of `headers`. Returns whether it was denied.
fn send_credential(proxy: SocketAddr, headers: &BTreeSet<String>) -> bool {
    let line = format!("GET /?api_key={CREDENTIAL}");
    let headers = Vec::from_iter(headers.iter().map(|name| (name.as_str(), CREDENTIAL)));
    (0..REQUESTS).any(|_| {
        let answer = wire::ask(proxy, &line, &headers).unwrap();
        assert_hidden("the response", &format!("{answer:?}"));
        answer.status == 429
    })
}

#[track_caller]
fn assert_hidden(place: &str, text: &str) {
    assert!(!text.contains(SECRET), "{place} shows the key:\n{text}");
}

/// Reads the admin API below `path` without a token, once it lists the denial if there was one.
fn assert_admin_hides(admin: SocketAddr, path: &str, was_denied: bool) {
    let get = |page: &str| wire::ask(admin, &format!("GET {path}/{page}"), &[]).unwrap();
    assert_eq!(get("rules").status, 200);
    if was_denied {
        wait_for("the denied key", || get("denied").body.contains("\"key\""));
    }
    for page in ADMIN_PAGES {
        assert_hidden(page, &get(page).body);
    }
}

/// Waits until the process and its children listen at all of `named`, and finds nothing else.
#[track_caller]
fn assert_listens_only_at(pid: u32, named: &[SocketAddr]) {
    let named = BTreeSet::from_iter(named.iter().map(SocketAddr::to_string));
    wait_for("its listeners", || {
        sockets::listeners(pid).is_superset(&named)
    });
    assert_eq!(sockets::listeners(pid), named);
}
