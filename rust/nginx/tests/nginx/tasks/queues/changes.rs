//! Waiters follow reloads and lists. spec: que-8

use super::*;

#[test]
fn waiters_go_at_once_when_their_limit_is_no_longer_enforced() {
    let changes = [
        ("native", "gabion_limit native;", ""),
        (
            "native",
            "queue=2 queue_timeout=1h;\n        gabion_limit_rule dry",
            "dry_run;\n gabion_limit_rule dry",
        ),
        (
            "zone",
            "gabion_limit_conn zone 1 queue=2 queue_timeout=1h;",
            "",
        ),
        (
            "zone",
            "location /zone {",
            "location /zone { gabion_limit_conn_dry_run on;",
        ),
    ];
    for (rule, before, after) in changes {
        let backend = Backend::new();
        let http = config(&backend, "");
        assert!(http.contains(before), "{before}");
        let nginx = Nginx::start("2", &http);
        let _running = backend.open(nginx.port, &format!("/{rule}?k=a")).unwrap();
        let waiting = waiter(&nginx, rule, "waiting", 1);
        nginx.reload_while_busy(&http.replace(before, after));
        assert_eq!(backend.serve(waiting).finish("", "").status, 200);
    }
}

#[test]
fn a_waiter_is_rejected_when_its_limit_loses_its_queue() {
    let backend = Backend::new();
    let http = config(&backend, "");
    let nginx = Nginx::start("2", &http);
    let _running = backend.open(nginx.port, "/zone?k=a").unwrap();
    let waiting = waiter(&nginx, "zone", "waiting", 1);
    nginx.reload_while_busy(&http.replace("zone 1 queue=2 queue_timeout=1h", "zone 1"));
    assert!(crate::common::backend::drain(&waiting).starts_with(b"HTTP/1.1 503"));
}

#[test]
fn waiters_keep_a_limit_that_is_renamed_and_follow_one_that_denies() {
    let backend = Backend::new();
    let http = |name: &str, option: &str| {
        site(
            &format!("gabion_limit_rule {name} $arg_k {option};"),
            &format!(
                "add_header X-Queue '$gabion_status $gabion_queue_time' always;
                location /slots {{ gabion_limit {name}; proxy_pass http://{}; }}",
                backend.address()
            ),
        )
    };
    let queued = "concurrency=1 queue=5 queue_timeout=1h";
    let nginx = Nginx::start("2", &http("slots", queued));
    let running = backend.open(nginx.port, "/slots?k=a").unwrap();
    let [first, second] = [1, 2].map(|number| waiter(&nginx, "slots", "waiting", number));
    nginx.reload_while_busy(&http("renamed", queued));
    wait_for("the new leader", || nginx.rule("renamed").is_object());
    running.finish("", "");
    let running = backend.serve(first);
    assert!(backend.accept().is_none());
    running.finish("", "");
    assert_eq!(backend.serve(second).finish("", "").status, 200);

    let nginx = Nginx::start("2", &http("slots", queued));
    let _running = backend.open(nginx.port, "/slots?k=a").unwrap();
    let waiting = waiter(&nginx, "slots", "waiting", 1);
    nginx.reload_while_busy(&http("slots", "mode=deny"));
    assert!(crate::common::backend::drain(&waiting).starts_with(b"HTTP/1.1 429"));
}

#[test]
fn the_waiters_of_a_tier_follow_its_new_limit() {
    let backend = Backend::new();
    let folder = Folder::new();
    let policy = |slots: u32| {
        format!(
            "limits:
- {{name: tiered, domain: d, match: request, descriptors: [{{key: arg_k}}], concurrency: 5,
   tiers: {{by: arg_plan, rates: {{free: {slots}}}}}, queue: {{size: 5, timeout: 1h}}}}"
        )
    };
    let path = folder.write("policy.yaml", &policy(1));
    let http = site(
        &format!("gabion_rules_file {};", path.display()),
        &format!(
            "location /tiered {{ gabion_domain d; proxy_pass http://{}; }}",
            backend.address()
        ),
    );
    let nginx = Nginx::start_in(folder, "2", &http);
    let _running = backend.open(nginx.port, "/tiered?k=a&plan=free").unwrap();
    let first = waiter(&nginx, "tiered", "plan=free&first", 1);
    let _second = waiter(&nginx, "tiered", "plan=free&second", 2);
    std::fs::write(&path, policy(2)).unwrap();
    nginx.reload_while_busy(&http);
    let served = backend.serve(first);
    served.line.assert_contains("first");
    wait_until_queued(&nginx, "tiered", 1);
}

#[test]
fn waiters_use_the_quota_that_is_left_in_a_zone_that_a_reload_has_replaced() {
    let backend = Backend::new();
    let rules = "gabion_limit_rule slots $arg_k concurrency=1 queue=5 queue_timeout=1h;
        gabion_limit_rule quota $arg_k rate=1r/d burst=4;";
    let locations = format!(
        "add_header X-Queue '$gabion_status $gabion_queue_time' always;
        location /slots {{ gabion_limit slots quota; proxy_pass http://{0}; }}
        location /quota {{ gabion_limit quota; proxy_pass http://{0}; }}",
        backend.address()
    );
    let nginx = Nginx::start("2", &site(rules, &locations));
    let running = backend.open(nginx.port, "/slots?k=a").unwrap();
    let [first, second, third] = [1, 2, 3].map(|number| waiter(&nginx, "slots", "waiting", number));
    let more = format!("{rules} gabion_limit_rule other $arg_k rate=1r/s;");
    nginx.reload_while_busy(&site(&more, &locations));
    wait_for("the new leader", || {
        nginx.rule("other").is_object() && nginx.rule("slots")["queue"]["waiting"] == 3
    });
    backend
        .open(nginx.port, "/quota?k=a")
        .unwrap()
        .finish("", "");
    running.finish("", "");
    serve(&backend, first, "waiting");
    serve(&backend, second, "waiting");
    assert!(crate::common::backend::drain(&third).starts_with(b"HTTP/1.1 429"));
    assert_eq!(nginx.get("/quota?k=a").status, 429);
}

#[test]
fn the_waiters_of_a_cap_follow_their_own_location() {
    let backend = Backend::new();
    let http = |own: u32, other: u32| {
        let rest = format!(
            "queue=5 queue_timeout=1h; proxy_pass http://{};",
            backend.address()
        );
        site(
            "gabion_limit_conn_zone $arg_k zone=zone:1m;",
            &format!(
                "location /other {{ gabion_limit_conn zone {other} {rest} }}
                location /zone {{ gabion_limit_conn zone {own} {rest} }}"
            ),
        )
    };
    let nginx = Nginx::start("2", &http(1, 2));
    let _running = backend.open(nginx.port, "/zone?k=a").unwrap();
    let [first, _second] = [1, 2].map(|number| waiter(&nginx, "zone", "waiting", number));
    nginx.reload_while_busy(&http(2, 9));
    let _served = backend.serve(first);
    wait_until_queued(&nginx, "zone", 1);
    assert!(backend.accept().is_none());
}

#[test]
fn the_waiters_of_a_cap_keep_its_number_if_another_block_takes_its_name() {
    let backend = Backend::new();
    let http = |first: &str| {
        let rest = format!(
            "queue=5 queue_timeout=1h; proxy_pass http://{};",
            backend.address()
        );
        let locations = format!(
            "{} location /zone {{ gabion_limit_conn zone 1 {rest} }}
            location /other {{ gabion_limit_conn zone {} {rest} }}",
            first.replace("REST", &rest),
            1 + usize::from(!first.is_empty()),
        );
        site("gabion_limit_conn_zone $arg_k zone=zone:1m;", &locations)
    };
    let nginx = Nginx::start("1", &http(""));
    let _running = backend.open(nginx.port, "/zone/a?k=a").unwrap();
    let _kept = connect(nginx.port, "GET /zone/a?k=a HTTP/1.0\r\n\r\n");
    wait_until_queued(&nginx, "zone", 1);
    let following = connect(nginx.port, "GET /other?k=a HTTP/1.0\r\n\r\n");
    wait_until_queued(&nginx, "zone", 2);
    nginx.reload_while_busy(&http("location = /zone { gabion_limit_conn zone 8 REST }"));
    let served = backend.serve(following);
    served.line.assert_contains("/other");
    wait_until_queued(&nginx, "zone", 1);
    assert!(backend.accept().is_none());
}

/// Has 12 requests wait in the workers. Each of `sources` is then given to their lookup in turn,
/// with a reload if it differs from the last. Each time the limit, `N` in a source, rises by 3.
fn check_order_under_lookups(workers: &'static str, sources: &[&str]) {
    let backend = Backend::new();
    let files = crate::reference::lookups::files();
    let configure = |source: &str, limit: u32| {
        let mut source = source.replace('N', &limit.to_string());
        if let Some(name) = source.strip_prefix("file: ") {
            files.replace(name, &format!("a {limit}\n"));
            source += ", copy_dir: .";
        }
        let policy = format!(
            "attributes: {{plan: {{lookup: {{from: arg_k, {source}}}}}}}
limits:
- {{name: slots, domain: d, match: request, descriptors: [{{key: arg_k}}], concurrency: 1,
   limit_from: plan, queue: {{size: 20, timeout: 1h}}}}"
        );
        files.replace("policy.yaml", &policy);
        policy
    };
    let mut policy = configure(sources[0], 1);
    let http = site(
        &format!(
            "gabion_rules_file {}; gabion_exact_timeout max=60s; proxy_read_timeout 1h;",
            files.0.join("policy.yaml").display()
        ),
        &format!(
            "location /slots {{ gabion_domain d; proxy_pass http://{}; }}",
            backend.address()
        ),
    )
    .replace("PORT;", "PORT reuseport;");
    let nginx = Nginx::start(workers, &http);
    let mut running = vec![backend.open(nginx.port, "/slots?k=a").unwrap()];
    let names = Vec::from_iter((0..12).map(|at| format!("waiter{at:02}")));
    let mut waiters = Vec::new();
    for (name, number) in names.iter().zip(1..) {
        waiters.push((name.as_str(), waiter(&nginx, "slots", name, number)));
    }
    for (source, limit) in sources[1..].iter().zip((4..).step_by(3)) {
        let before = std::mem::replace(&mut policy, configure(source, limit));
        if before != policy {
            nginx.reload_while_busy(&http);
        }
        let mut first = Vec::from_iter(waiters.drain(..3));
        while !first.is_empty() {
            running.push(backend.serve_any(&mut first));
        }
    }
    wait_until_queued(&nginx, "slots", 3);
}

#[test]
fn the_waiters_of_all_workers_keep_their_order_when_a_list_raises_their_limit() {
    check_order_under_lookups("4", &["file: plans"; 4]);
}

#[test]
fn waiters_follow_a_lookup_that_reloads_edit() {
    let written = "values: {a: 'N'}";
    check_order_under_lookups("2", &[written, written, "file: plans", "file: plans"]);
    check_order_under_lookups("2", &["file: plans", "file: moved", "file: moved", written]);
}

#[test]
fn waiters_follow_a_rule_between_tiers_and_limit_from() {
    let tiers = "tiers: {by: plan, rates: {free: 1, pro: 2}},";
    check_returning_lookup(("1", "limit_from: plan,"), ("pro", tiers));
    check_returning_lookup(("free", tiers), ("2", "limit_from: plan,"));
}

/// One reload removes a lookup, and the next brings it back. Each pair is the waiters' value in it
/// and the rule's option that reads it. `before` gives one slot, and `after` two.
fn check_returning_lookup(before: (&str, &str), after: (&str, &str)) {
    let backend = Backend::new();
    let files = crate::reference::lookups::files();
    let http = |value: Option<&str>, option: &str| {
        let lookup = value.map_or_else(String::new, |value| {
            format!("attributes: {{plan: {{lookup: {{from: arg_k, values: {{a: {value}}}}}}}}}")
        });
        let policy = format!(
            "{lookup}
limits:
- {{name: slots, domain: d, match: request, descriptors: [{{key: arg_k}}], concurrency: 1,
   {option} queue: {{size: 5, timeout: 1h}}}}"
        );
        site(
            &format!(
                "gabion_rules_file {}; proxy_read_timeout 1h;",
                files.file("policy.yaml", &policy).display()
            ),
            &format!(
                "location /slots {{ gabion_domain d; proxy_pass http://{}; }}",
                backend.address()
            ),
        )
    };
    let nginx = Nginx::start("1", &http(Some(before.0), before.1));
    let _running = backend.open(nginx.port, "/slots?k=a").unwrap();
    let first = waiter(&nginx, "slots", "first", 1);
    let _second = waiter(&nginx, "slots", "second", 2);
    nginx.reload_while_busy(&http(None, ""));
    nginx.reload_while_busy(&http(Some(after.0), after.1));
    let served = backend.serve(first);
    served.line.assert_contains("first");
    wait_until_queued(&nginx, "slots", 1);
}
