//! Slots across workers and instances: crashes, reloads, stale gauges and `exact`.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use gabion_testkit::wait::until;

use crate::common::backend::{Backend, connect, drain};
use crate::common::server::*;

fn config(backend: &Backend, more: &str) -> String {
    let pass = format!("proxy_pass http://{}/$pid;", backend.address());
    let http = format!(
        "{more} gabion_limit_conn_zone $arg_k zone=fast:1m; lingering_close off;
        gabion_limit_conn_zone $arg_k zone=exact:1m exact;
        gabion_limit_conn_zone $arg_k zone=own:1m local;
        gabion_limit_rule two $arg_k concurrency=2 except_if=$arg_staff;
        gabion_limit_rule rate $arg_k rate=1r/d burst=3;"
    );
    let locations = format!(
        "location /admin/ {{ gabion_admin; }}
        location /fast {{ gabion_limit_conn fast 1; {pass} }}
        location /exact {{ gabion_limit_conn exact 5; {pass} }}
        location /own {{ gabion_limit_conn own 1; {pass} }}
        location /native {{ gabion_limit two rate; {pass} }}
        location /redirect {{ gabion_limit two; try_files /none /native?$args; }}"
    );
    site(&http, &locations)
}

/// Connected instances, with their configurations.
fn cluster<const N: usize>(backend: &Backend, least: &str) -> ([Nginx; N], [String; N]) {
    let peers = [(); N].map(|()| format!("127.0.0.1:{}", udp_port()));
    let configs = peers.each_ref().map(|own| {
        let gossip = format!(
            "gabion_gossip_bind {own}; gabion_peers {};",
            peers.join(" ")
        );
        config(
            backend,
            &format!("{gossip} gabion_exact_timeout min={least} max=60s;"),
        )
    });
    let members = configs.each_ref().map(|config| Nginx::start("2", config));
    for member in &members {
        let series = format!("gabion_exact_owners {N}\n");
        wait_for("exact rules", || {
            let metrics = member.get("/metrics").body;
            metrics.contains(&series)
                && metrics.contains("rule=\"exact\"} 1\n# HELP gabion_exact_decisions")
        });
    }
    (members, configs)
}

/// The slots of the key `a` in the zone `fast`, as an instance sees them.
fn seen(member: &Nginx) -> u64 {
    let page = member
        .get("/admin/explain?domain=limit_conn&descriptor=key%3Da")
        .body;
    let page: serde_json::Value = serde_json::from_str(&page).unwrap();
    let rules = page["descriptors"][0]["rules"].as_array().unwrap();
    rules.iter().find(|rule| rule["rule"] == "fast").unwrap()["used"]
        .as_u64()
        .unwrap()
}

#[test]
fn a_native_rule_takes_its_slot_once_and_only_with_the_other_rules() {
    let backend = Backend::new();
    let nginx = Nginx::start("2", &config(&backend, ""));
    let running =
        ["/redirect?k=a", "/native?k=a"].map(|path| backend.open(nginx.port, path).unwrap());
    let policy = "RateLimit-Policy: \"two\";q=2;qu=\"concurrent-requests\"";
    nginx.expect(
        "/native?k=a",
        "",
        &format!("429 | Retry-After: 1 | {policy}"),
    );
    nginx
        .get("/metrics")
        .body
        .assert_contains("gabion_rule_in_flight{domain=\"nginx\",rule=\"two\"} 2\n");
    let staff = backend.open(nginx.port, "/native?k=a&staff=1").unwrap();
    running
        .into_iter()
        .chain([staff])
        .for_each(|each| drop(each.finish("", "")));
    nginx.expect("/native?k=a", "", "429 | X-RateLimit-Limit: 3");
    nginx
        .get("/metrics")
        .body
        .assert_contains("gabion_rule_in_flight{domain=\"nginx\",rule=\"two\"} 0\n");
}

// spec: slt-10
#[test]
fn the_slots_of_a_worker_that_crashes_come_back_and_no_others() {
    let backend = Backend::new();
    let http = config(&backend, "");
    let nginx = Nginx::start("1", &http);
    let old =
        Vec::from_iter((0..70).map(|k| backend.open(nginx.port, &format!("/fast?k={k}")).unwrap()));
    nginx.reload_while_busy(&http.replace("zone=fast:1m", "zone=fast:2m"));
    let new = backend.open(nginx.port, "/fast?k=new").unwrap();
    assert!(
        backend.open(nginx.port, "/fast?k=69").is_none(),
        "an old worker keeps its slots"
    );
    nginx.signal(
        old[0]
            .line
            .split(['/', ' '])
            .nth(2)
            .unwrap()
            .parse()
            .unwrap(),
        "KILL",
    );
    nginx.log_line("released 70 slots of a worker that has crashed");
    assert!(backend.open(nginx.port, "/fast?k=69").is_some());
    assert!(backend.open(nginx.port, "/fast?k=new").is_none());
    new.finish("", "");
}

// spec: slt-6
#[test]
fn a_client_that_hops_between_instances_is_never_denied() {
    let backend = Backend::new();
    let (members, _) = cluster::<3>(&backend, "60s");
    for (n, member) in members.iter().cycle().take(60).enumerate() {
        let running = backend.open(member.port, "/fast?k=a").unwrap();
        wait_for("the gauge", || {
            n % 2 == 0 || seen(&members[(n + 1) % 3]) == 1
        });
        running.finish("", "");
    }
}

// spec: slt-5
#[test]
fn a_slot_counts_at_peers_through_reloads_until_its_instance_dies() {
    let backend = Backend::new();
    let ([holder, other], configs) = cluster::<2>(&backend, "50ms");
    let _running = ["/fast?k=a", "/own?k=a"].map(|path| backend.open(holder.port, path).unwrap());
    assert!(backend.open(other.port, "/own?k=a").is_some());
    for (member, config) in [&holder, &other].into_iter().zip(&configs) {
        member.reload_while_busy(config);
        until("a denial", || {
            backend
                .open(other.port, "/fast?k=a")
                .map_or(Some(()), |admitted| (admitted.finish("", ""), None).1)
        });
    }
    other.log_line("limiting connections by zone \"fast\"");
    let workers = holder.workers();
    [holder.master_pid()]
        .iter()
        .chain(&workers)
        .for_each(|pid| holder.signal(*pid, "KILL"));
    wait_for("the slot", || seen(&other) == 0);
    assert!(backend.open(other.port, "/fast?k=a").is_some());
}

// spec: slt-7
#[test]
fn a_parallel_burst_gets_exactly_the_slots_of_an_exact_zone() {
    let start = || {
        let backend = Backend::new();
        (cluster::<3>(&backend, "50ms").0, backend)
    };
    crate::common::stalls::retry(start, |(members, _)| members, five_of_a_burst_get_slots);
}

fn five_of_a_burst_get_slots((members, backend): &([Nginx; 3], Backend)) {
    let ports = members.iter().cycle().take(45).map(|member| member.port);
    let clients =
        Vec::from_iter(ports.map(|port| connect(port, "GET /exact?k=a HTTP/1.0\r\n\r\n")));
    let upstreams = [(); 5].map(|()| until("a request", || backend.accept()));
    let denied = || {
        members
            .iter()
            .map(|member| member.count("exact", "denied"))
            .sum::<u64>()
    };
    wait_for("the denials", || denied() == 40);
    drop(upstreams);
    let is_denied = |client: &&_| drain(client).starts_with(b"HTTP/1.1 503");
    assert_eq!(clients.iter().filter(is_denied).count(), 40);
}
