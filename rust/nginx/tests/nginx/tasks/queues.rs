//! Requests that wait in a queue: across workers, instances and reloads.
#![allow(clippy::unwrap_used)] // a test fails by panicking

mod changes;
mod order;
mod rates;
mod uploads;

use std::net::TcpStream;

use crate::common::backend::{Backend, connect};
use crate::common::server::*;

/// Each location with its rule and the status of its rejections.
const KINDS: [(&str, u16); 4] = [("native", 429), ("zone", 503), ("exact", 503), ("own", 503)];

fn config(backend: &Backend, more: &str) -> String {
    let pass = format!("proxy_pass http://{};", backend.address());
    let http = format!(
        "{more} lingering_close off;
        gabion_limit_conn_zone $arg_k zone=zone:1m;
        gabion_limit_conn_zone $arg_k zone=exact:1m exact;
        gabion_limit_conn_zone $arg_k zone=own:1m local;
        gabion_limit_conn_zone $arg_k zone=brief:1m;
        gabion_limit_conn_zone $arg_k zone=trial:1m;
        gabion_limit_rule native $arg_k concurrency=1 pace=fast queue=2 queue_timeout=1h;
        gabion_limit_rule dry $arg_k concurrency=1 queue=1 mode=dry_run;
        gabion_limit_rule rate $arg_k rate=1r/d burst=2;"
    );
    let locations = format!(
        "add_header X-Queue '$gabion_status $gabion_queue_time' always;
        location /native {{ gabion_limit native; {pass} }}
        location /zone {{ gabion_limit_conn zone 1 queue=2 queue_timeout=1h; {pass} }}
        location /exact {{ gabion_limit_conn exact 1 queue=2 queue_timeout=1h; {pass} }}
        location /own {{ gabion_limit_conn own 1 queue=2 queue_timeout=1h; {pass} }}
        location /brief {{
          gabion_limit rate; gabion_limit_conn brief 1 queue=2 queue_timeout=80ms; {pass} }}
        location /dry {{ gabion_limit dry; {pass} }}
        location /trial {{
          gabion_limit_conn trial 1 queue=1; gabion_limit_conn_dry_run on; {pass} }}"
    );
    site(&http, &locations)
}

fn wait_until_queued(nginx: &Nginx, rule: &str, count: u64) {
    wait_for(&format!("{count} waiters of {rule}"), || {
        nginx.rule(rule)["queue"]["waiting"] == count
    });
}

/// Sends a request that becomes the waiter with this number.
fn waiter(nginx: &Nginx, rule: &str, name: &str, number: u64) -> TcpStream {
    let client = connect(
        nginx.port,
        &format!("GET /{rule}?k=a&{name} HTTP/1.0\r\n\r\n"),
    );
    wait_until_queued(nginx, rule, number);
    client
}

/// Expects this request next, and answers it.
fn serve(backend: &Backend, client: TcpStream, name: &str) {
    serve_all(backend, vec![(name, client)]);
}

/// The same for several requests, in any order.
fn serve_all(backend: &Backend, mut clients: Vec<(&str, TcpStream)>) {
    while !clients.is_empty() {
        let running = backend.serve_any(&mut clients);
        let told = running.finish("", "").header("x-queue").unwrap().to_owned();
        let seconds = told.strip_prefix("DELAYED ").unwrap();
        assert!(seconds.parse::<f64>().unwrap() > 0.0, "{told}");
    }
}

// spec: que-1, que-4
#[test]
fn waiters_of_all_workers_are_served_in_order_and_one_that_leaves_frees_its_place() {
    let backend = Backend::new();
    let nginx = Nginx::start("2", &config(&backend, ""));
    for (rule, rejection) in KINDS {
        let path = format!("/{rule}?k=a");
        let running = backend.open(nginx.port, &path).unwrap();
        let leaver = waiter(&nginx, rule, "leaver", 1);
        let first = waiter(&nginx, rule, "first", 2);
        assert_eq!(nginx.get(&path).status, rejection);
        drop(leaver);
        wait_until_queued(&nginx, rule, 1);
        let second = waiter(&nginx, rule, "second", 2);
        assert_eq!(running.finish("", "").header("x-queue"), Some("PASSED"));
        serve(&backend, first, "first");
        serve(&backend, second, "second");
        let queue = &nginx.rule(rule)["queue"];
        assert_eq!([&queue["served"], &queue["full"]], [2, 1], "{rule}");
    }
}

// spec: que-4, que-5
#[test]
fn a_timeout_is_the_ordinary_rejection_and_costs_no_quota() {
    let backend = Backend::new();
    let nginx = Nginx::start("1", &config(&backend, ""));
    let running = backend.open(nginx.port, "/brief?k=a").unwrap();
    assert_eq!(nginx.statuses("/brief?k=a", 3), [503; 3]);
    nginx.log_line("limiting connections by zone \"brief\"");
    running.finish("", "");
    backend
        .open(nginx.port, "/brief?k=a")
        .unwrap()
        .finish("", "");
    assert_eq!(nginx.get("/brief?k=a").status, 429);
}

// spec: que-7
#[test]
fn a_dry_run_only_reports() {
    let backend = Backend::new();
    let nginx = Nginx::start("1", &config(&backend, ""));
    for rule in ["dry", "trial"] {
        let running = [(); 3].map(|()| backend.open(nginx.port, &format!("/{rule}?k=a")).unwrap());
        let told = running.map(|own| own.finish("", "").header("x-queue").unwrap().to_owned());
        assert_eq!(
            told,
            ["PASSED", "DELAYED_DRY_RUN 0.000", "REJECTED_DRY_RUN"]
        );
        let state = nginx.rule(rule);
        assert_eq!([&state["queue"]["would_wait"], &state["in_flight"]], [1, 0]);
    }
}

// spec: que-8
#[test]
fn waiters_keep_their_order_through_a_reload_and_a_graceful_stop() {
    let backend = Backend::new();
    let http = config(&backend, "");
    let nginx = Nginx::start("2", &http);
    let running = backend.open(nginx.port, "/native?k=a").unwrap();
    let first = waiter(&nginx, "native", "first", 1);
    nginx.reload_while_busy(&http);
    wait_for("a new leader", || {
        nginx.log().matches("event=caught_up").count() == 2
    });
    wait_until_queued(&nginx, "native", 1);
    let second = waiter(&nginx, "native", "second", 2);
    nginx.signal(nginx.master_pid(), "QUIT");
    running.finish("", "");
    serve(&backend, first, "first");
    serve(&backend, second, "second");
}

// spec: que-8
#[test]
fn the_waiters_of_old_workers_get_the_slots_that_a_reload_adds() {
    let backend = Backend::new();
    let http = config(&backend, "");
    let raised = (http.replace("concurrency=1 queue=2", "concurrency=2 queue=2"))
        .replace("zone 1 queue", "zone 2 queue");
    for rule in ["native", "zone"] {
        let nginx = Nginx::start("2", &http);
        let _running = backend.open(nginx.port, &format!("/{rule}?k=a")).unwrap();
        let waiting = waiter(&nginx, rule, "waiting", 1);
        nginx.reload_while_busy(&raised);
        let served = backend.serve(waiting);
        wait_until_queued(&nginx, rule, 0);
        let late = waiter(&nginx, rule, "late", 1);
        assert_eq!(served.finish("", "").status, 200, "{rule}");
        serve(&backend, late, "late");
    }
}

#[test]
fn an_exact_rule_beside_a_queue_has_an_owner_without_gossip() {
    let rules = "gabion_exact_timeout max=60s;
        gabion_limit_rule slots $arg_k concurrency=1 queue=2;
        gabion_limit_rule quota $arg_k rate=1r/d burst=2 pace=exact;";
    let nginx = Nginx::start("1", &limited(rules, "slots quota"));
    wait_for("the owner", || {
        nginx.rule("quota")["exact"]["active"] == true
    });
    assert_eq!(nginx.statuses("/?k=a", 3), [200, 200, 429]);
    assert!(!nginx.log().contains("exact_lapsed"), "{}", nginx.log());
}

// spec: que-2
#[test]
fn instances_take_turns() {
    let backend = Backend::new();
    let peers = [(); 2].map(|()| format!("127.0.0.1:{}", udp_port()));
    let [one, other] = &peers.each_ref().map(|own| {
        let gossip = format!(
            "gabion_gossip_bind {own}; gabion_peers {}; gabion_exact_timeout max=60s;",
            peers.join(" ")
        );
        // On a slow machine a second worker could take over gossip, which starts the turns anew.
        Nginx::start("1", &config(&backend, &gossip))
    });
    for nginx in [one, other] {
        let has_owners = || {
            nginx
                .get("/metrics")
                .body
                .contains("gabion_exact_owners 2\n")
        };
        wait_for("the owners", has_owners);
    }
    for rule in ["native", "exact"] {
        let running = backend.open(one.port, &format!("/{rule}?k=a")).unwrap();
        let first = waiter(one, rule, "first", 1);
        let third = waiter(one, rule, "third", 2);
        let second = waiter(other, rule, "second", 1);
        running.finish("", "");
        // The instance whose ask has reached the owner first begins, and no status shows which.
        serve_all(&backend, vec![("first", first), ("second", second)]);
        serve(&backend, third, "third");
    }
    let _running = backend.open(one.port, "/own?k=a").unwrap();
    let waiting = waiter(one, "own", "waiting", 1);
    backend.open(other.port, "/own?k=a").unwrap().finish("", "");
    wait_until_queued(one, "own", 1);
    waiting.shutdown(std::net::Shutdown::Write).unwrap();
    wait_until_queued(one, "own", 0);
    one.log_line("client prematurely closed connection");
}

#[test]
fn a_queue_or_an_estimate_that_cannot_work_is_reported() {
    let zone = "gabion_limit_conn_zone $arg_k zone=c:1m;";
    for (text, part) in [
        (
            "gabion_limit_rule a $arg_k rate=1r/s burst=5 delay=1 queue=5;",
            "both make a request wait",
        ),
        (
            "gabion_limit_rule a $arg_k rate=1r/s queue=5 queue_fair_by=$arg_k;",
            "part of the rule's key",
        ),
        (
            "gabion_limit_conn c 1 queue=1 queue_fair_by=user;",
            "write queue_fair_by=$name",
        ),
        ("gabion_limit_conn c 1 queue_fair_by=$arg_t;", "may wait"),
        (
            "gabion_limit_rule a $arg_k concurrency=1 queue_timeout=5s;",
            "may wait",
        ),
        ("gabion_limit_conn c 1 queue=10001;", "up to 10000"),
        (
            "gabion_limit_conn c 1 queue=1 queue_timeout=2h;",
            "1ms to 1h",
        ),
        ("gabion_limit_conn c 1 queue_timeout=2s;", "may wait"),
        ("gabion_limit_conn c 1 queue=1 queue=2;", "queue=N"),
    ] {
        refused(&site(&format!("{zone} {text}"), ""), part);
    }
    let rule = "gabion_limit_rule a $arg_k rate=100r/m reserve=101 cost=$upstream_http_x_cost;";
    let (is_valid, said) = check(&limited(rule, "a"));
    assert!(is_valid, "{said}");
    said.assert_contains("reserve= is 101, but it admits at most 100");
    let rules = format!("{zone} gabion_limit_rule a $arg_k concurrency=1 queue=1;");
    let both = "location /both { gabion_limit a; gabion_limit_conn c 1 queue=1; }";
    let (is_valid, said) = check(&site(&rules, both));
    assert!(is_valid, "{said}");
    said.assert_contains("slot of zone c while it waits in the queue of rule a");
}

// spec: que-5
#[test]
fn a_user_who_waits_for_their_own_tokens_holds_up_no_other() {
    for shared in ["api:\"vendor\"", "api:$host queue_fair_by=$arg_k"] {
        let http = format!(
            "gabion_limit_rule shared {shared} rate=10r/h burst=2 queue=9 queue_timeout=1h;
             gabion_limit_rule own user:$arg_k rate=2000r/h burst=1000 cost=1000
                 queue=9 queue_timeout=1h;"
        );
        let location = "location / { gabion_limit own shared; empty_gif; }";
        let nginx = Nginx::start("1", &site(&http, location));
        assert_eq!(nginx.get("/own?k=a").status, 200);
        let _waiting = waiter(&nginx, "own", "second", 1);
        assert_eq!(nginx.get("/own?k=b").status, 200, "{shared}");
    }
}

// spec: que-8
#[test]
fn the_waiters_of_every_rule_follow_a_reload_however_many_limits_there_are() {
    let backend = Backend::new();
    let files = crate::reference::lookups::files();
    let rule = |name: &str, slots: u32| {
        let tiers = String::from_iter((0..60).map(|tier| format!("t{tier}: {slots}, ")));
        format!(
            "- {{name: {name}, domain: {name}, match: request, descriptors: [{{key: arg_k}}],
   concurrency: 9, tiers: {{by: arg_plan, rates: {{{tiers}}}}}, queue: {{size: 5, timeout: 1h}}}}\n"
        )
    };
    let names = Vec::from_iter((0..50).map(|at| format!("r{at:02}")));
    let write = |slots| {
        let rules = String::from_iter(names.iter().map(|name| rule(name, slots)));
        files.file("policy.yaml", &format!("limits:\n{rules}"))
    };
    let pass = format!("proxy_pass http://{};", backend.address());
    let location = |name| format!("location /{name} {{ gabion_domain {name}; {pass} }}");
    let http = site(
        &format!("gabion_rules_file {};", write(1).display()),
        &String::from_iter(names.iter().map(location)),
    );
    let nginx = Nginx::start("1", &http);
    let _running = backend.open(nginx.port, "/r49?k=a&plan=t59").unwrap();
    let first = waiter(&nginx, "r49", "plan=t59&first", 1);
    let _second = waiter(&nginx, "r49", "plan=t59&second", 2);
    write(2);
    nginx.reload_while_busy(&http);
    let served = backend.serve(first);
    served.line.assert_contains("first");
    wait_until_queued(&nginx, "r49", 1);
    assert!(backend.accept().is_none());
}
