//! The order of a request's limits: refuse, delay, queue, take. spec: que-14

use super::*;

/// Each kind of limit that delays a client's second request for a minute.
const DELAYS: [&str; 3] = [
    "gabion_limit_req zone=own burst=5; gabion_limit SLOTS;",
    "limit_req zone=stock burst=5; gabion_limit SLOTS;",
    "gabion_limit paced SLOTS;",
];

fn limits(backend: &Backend, directives: &str) -> String {
    let http = "lingering_close off; error_log error.log info;
        gabion_limit_req_zone $arg_u zone=own:1m rate=1r/m;
        limit_req_zone $arg_u zone=stock:1m rate=1r/m;
        gabion_limit_conn_zone $arg_k zone=zone:1m;
        gabion_limit_conn_zone $arg_u zone=of_user:1m;
        gabion_limit_rule paced $arg_u rate=1r/m burst=6 delay=0;
        gabion_limit_rule quota $arg_u rate=1r/d burst=1;
        gabion_limit_rule unused $arg_none rate=1r/d;
        gabion_limit_rule plain $arg_k concurrency=1;
        gabion_limit_rule native $arg_k concurrency=1 queue=2 queue_timeout=1h;";
    let location = format!(
        "location / {{ {directives} proxy_pass http://{}; }}",
        backend.address()
    );
    site(http, &location)
}

#[test]
fn a_delayed_request_holds_no_slot() {
    let zone = "unused; gabion_limit_conn zone 1 queue=2";
    for delay in DELAYS {
        for slots in ["plain", "native", zone] {
            let backend = Backend::new();
            let directives = delay.replace("SLOTS", slots);
            let nginx = Nginx::start("1", &limits(&backend, &directives));
            let first = backend.open(nginx.port, "/?k=a&u=crawler").unwrap();
            first.finish("", "");
            let _delayed = connect(nginx.port, "GET /?k=a&u=crawler HTTP/1.0\r\n\r\n");
            nginx.log_line("delaying request");
            let other = backend.open(nginx.port, "/?k=a&u=ann");
            other.expect(&directives).line.assert_contains("u=ann");
        }
    }
}

#[test]
fn a_request_that_any_limit_refuses_takes_no_place() {
    let queues = [
        ("native", "gabion_limit native QUOTA;"),
        (
            "zone",
            "gabion_limit unused QUOTA; gabion_limit_conn zone 1 queue=2 queue_timeout=1h;",
        ),
    ];
    let refusals = [
        ("quota", 429),
        ("; gabion_limit_req zone=own", 503),
        ("; limit_req zone=stock", 503),
        ("; gabion_limit_conn of_user 1", 503),
    ];
    for (rule, queue) in queues {
        for (refusal, status) in refusals {
            let backend = Backend::new();
            let directives = queue.replace("QUOTA", refusal);
            let nginx = Nginx::start("1", &limits(&backend, &directives));
            let running = backend.open(nginx.port, "/?k=a&u=ann").unwrap();
            assert_eq!(nginx.get("/?k=a&u=ann").status, status, "{directives}");
            let waiting = connect(nginx.port, "GET /?k=a&u=bob HTTP/1.0\r\n\r\n");
            wait_until_queued(&nginx, rule, 1);
            running.finish("", "");
            assert_eq!(backend.serve(waiting).finish("", "").status, 200);
        }
    }
}

// spec: que-12
#[test]
fn tenants_take_turns_and_the_longest_lane_makes_room() {
    let backend = Backend::new();
    let pass = format!("proxy_pass http://{};", backend.address());
    let queue = "queue=4 queue_timeout=1h queue_fair_by=$arg_t";
    let http = format!(
        "gabion_limit_conn_zone $arg_k zone=zone:1m;
        gabion_limit_rule native $arg_k concurrency=1 {queue};"
    );
    let locations = format!(
        "location /native {{ gabion_limit native; {pass} }}
        location /zone {{ gabion_limit_conn zone 1 {queue}; {pass} }}"
    );
    let nginx = Nginx::start("2", &site(&http, &locations));
    for rule in ["native", "zone"] {
        let running = backend.open(nginx.port, &format!("/{rule}?k=a")).unwrap();
        let [first, second, third, newest] =
            [1, 2, 3, 4].map(|number| waiter(&nginx, rule, &format!("t=noisy&{number}"), number));
        let quiet = waiter(&nginx, rule, "t=quiet", 4);
        assert!(!crate::common::backend::drain(&newest).starts_with(b"HTTP/1.1 200"));
        running.finish("", "");
        let expected = [
            (first, "noisy&1"),
            (quiet, "quiet"),
            (second, "noisy&2"),
            (third, "noisy&3"),
        ];
        for (client, name) in expected {
            let running = backend.serve(client);
            running.line.assert_contains(name);
            running.finish("", "");
        }
        assert_eq!(nginx.rule(rule)["queue"]["fair"]["active"], true);
    }
}

#[test]
fn a_zone_refuses_before_a_rule_delays_or_charges() {
    let http = "gabion_limit_req_zone $arg_k zone=once:1m rate=1r/m;
        gabion_limit_rule pace $uri rate=1r/h burst=9 delay=0;";
    let location = "location / { gabion_limit pace; gabion_limit_req zone=once; empty_gif; }";
    let nginx = crate::common::clock::Frozen::start("1", &site(http, location)).nginx;
    assert_eq!(nginx.statuses("/?k=a", 3), [200, 503, 503]);
    assert_eq!(nginx.count("pace", "allowed"), 1);
}

#[test]
fn a_waiter_holds_no_slot_of_nginx_s_own_limit_conn() {
    let http = "limit_conn_zone $uri zone=own:1m; limit_req_zone $uri zone=other:1m rate=1r/s;
        gabion_limit_rule api $arg_k rate=2r/h burst=1 queue=9 queue_timeout=1h;";
    let locations = "location /api { limit_conn own 1; gabion_limit api; empty_gif; }
        location /other { limit_req zone=other burst=3; }";
    let nginx = Nginx::start("1", &site(http, locations));
    assert_eq!(nginx.get("/api?k=a").status, 200);
    let _waiting = waiter(&nginx, "api", "waiting", 1);
    assert_eq!(nginx.get("/api?k=b").status, 200);
}

#[test]
fn a_slot_that_is_held_through_a_later_wait_and_a_misspelt_tenant_are_reported() {
    let zones =
        "gabion_limit_conn_zone $uri zone=c:1m; gabion_limit_req_zone $uri zone=q:1m rate=1r/s;";
    let late = "gabion_limit_conn c 2; gabion_limit_req zone=q burst=5; gabion_after_access q";
    let (accepted, printed) = check(&site(zones, &format!("location / {{ {late}; }}")));
    assert!(accepted, "{printed}");
    printed.assert_contains("add c to gabion_after_access");
    let misspelt = "location / { gabion_limit_conn c 2 queue=5 queue_fair_by=$http_x-tenant; }";
    refused(&site(zones, misspelt), "write $http_x_tenant");
    let (_, printed) = check(&site(zones, &format!("location / {{ {late} c; }}")));
    assert!(!printed.contains("holds its slot"), "{printed}");
}
