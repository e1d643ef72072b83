//! What the requests of old workers hold and owe, across reloads that change the rules.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use gabion_testkit::wait::{poll, until};

use crate::common::backend::{Backend, Running, connect, drain};
use crate::common::server::*;

const TOKEN: &str = "0123456789abcdef";
/// A rule whose presence gives the zone new memory.
const OTHER: &str = "gabion_limit_rule other $remote_addr rate=1r/s;";
const PLANS: &str = "rate: 1000r/w, burst: 1000, limit_from: arg_own,
    tiers: {by: arg_plan, rates: {pro: 10000r/w}}";
const COSTS: &str = "gabion_limit_rule tokens reserve=100 cost=$upstream_http_x_used;";

fn write_policy(folder: &Folder, options: &str) {
    let policy = format!(
        "limits: [{{name: tokens, domain: d, match: request, descriptors: [{{key: arg_k}}],
            {options}}}]"
    );
    folder.write("policy.yaml", &policy);
}

fn budget(backend: &Backend, more: &str) -> String {
    let locations = format!(
        "location /admin/ {{ gabion_admin token_file=token; }}
        location / {{ gabion_domain d; proxy_pass http://{}; }}",
        backend.address()
    );
    let http = format!("lingering_close off; gabion_rules_file policy.yaml; {more}");
    site(&http, &locations)
}

fn start_budget(backend: &Backend, options: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    write_policy(&folder, &format!("{options}, reserve: true"));
    Nginx::start_in(folder, "1", &budget(backend, COSTS))
}

/// Waits for a charge of 500, of which a bucket refills less than 10 in five minutes.
#[track_caller]
fn assert_charged(nginx: &Nginx, query: &str, case: &str) {
    let entries = query.replace('=', "%3D").replace('&', "&entry=arg_");
    let path = format!("/admin/usage?rule=tokens&entry=arg_{entries}");
    let authorization = format!("Authorization: Bearer {TOKEN}\r\n");
    let used = until(case, || {
        let page: serde_json::Value =
            serde_json::from_str(&nginx.get_with(&path, &authorization).body).unwrap();
        let used = page["usage"][0]["used"].as_u64().unwrap();
        (used > 0).then_some(used)
    });
    assert!((490..=505).contains(&used), "{used} for {query}: {case}");
}

// spec: slt-8, slt-14
#[test]
fn a_late_cost_is_charged_at_the_present_rate_of_its_plan() {
    let window = PLANS.replace("burst: 1000,", "");
    for (before, after) in [
        (PLANS, PLANS.to_owned()),
        (PLANS, PLANS.replace("burst: 1000", "burst: 4000")),
        (PLANS, PLANS.replace("rate: 1000r/w", "rate: 2000r/w")),
        (
            PLANS,
            PLANS.replace("pro: 10000", "big: 5000r/w, pro: 20000"),
        ),
        (&window, window.replace("pro: 10000", "pro: 20000")),
    ] {
        let backend = Backend::new();
        let nginx = start_budget(&backend, before);
        let queries = ["k=a", "k=b&plan=pro", "k=c&own=7000r/w"];
        let running = queries.map(|query| backend.open(nginx.port, &format!("/?{query}")).unwrap());
        write_policy(&nginx.folder, &format!("{after}, reserve: true"));
        nginx.reload_while_busy(&budget(&backend, &format!("{COSTS} {OTHER}")));
        for request in running {
            request.finish("X-Used: 500\r\n", "");
        }
        for query in queries {
            assert_charged(&nginx, query, &after);
        }
    }
}

// spec: slt-14
#[test]
fn a_late_cost_is_charged_at_the_new_rate_if_only_its_tier_has_changed() {
    let backend = Backend::new();
    let nginx = start_budget(&backend, PLANS);
    let running = backend.open(nginx.port, "/?k=b&plan=pro").unwrap();
    let raised = PLANS.replace("pro: 10000", "pro: 20000");
    write_policy(&nginx.folder, &format!("{raised}, reserve: true"));
    nginx.reload_while_busy(&budget(&backend, COSTS));
    running.finish("X-Used: 500\r\n", "");
    assert_charged(&nginx, "k=b&plan=pro", "a raised tier");
}

// spec: slt-14
#[test]
fn open_slots_count_when_their_rule_is_removed_and_restored() {
    let backend = Backend::new();
    let config = |http: &str, limit: &str| {
        let location = format!(
            "location / {{ {limit} proxy_pass http://{}; }}",
            backend.address()
        );
        site(&format!("lingering_close off; {http}"), &location)
    };
    for (http, limit) in [
        (
            "gabion_limit_conn_zone $arg_k zone=open:1m;",
            "gabion_limit_conn open 1;",
        ),
        (
            "gabion_limit_rule open $arg_k concurrency=1;",
            "gabion_limit open;",
        ),
    ] {
        let nginx = Nginx::start("1", &config(http, limit));
        let running = backend.open(nginx.port, "/?k=a").unwrap();
        nginx.reload_while_busy(&config("", ""));
        nginx.reload_while_busy(&config(http, limit));
        assert!(backend.open(nginx.port, "/?k=a").is_none(), "{limit}");
        running.finish("", "");
        until(limit, || backend.open(nginx.port, "/?k=a"));
    }
}

// spec: slt-14
#[test]
fn a_late_cost_is_charged_although_the_rule_no_longer_reserves() {
    let backend = Backend::new();
    let nginx = start_budget(&backend, PLANS);
    let running = backend.open(nginx.port, "/?k=a").unwrap();
    write_policy(&nginx.folder, PLANS);
    nginx.reload_while_busy(&budget(&backend, OTHER));
    running.finish("X-Used: 500\r\n", "");
    assert_charged(&nginx, "k=a", "without reserve");
}

/// nginx binds its ports after the zones have been copied, and tries for 2.5 s.
// spec: slt-14
#[test]
fn a_cost_that_arrives_during_a_reload_is_charged_whether_or_not_that_succeeds() {
    for succeeds in [true, false] {
        let backend = Backend::new();
        let nginx = start_budget(&backend, PLANS);
        let running = backend.open(nginx.port, "/?k=a").unwrap();
        let port = tcp_port();
        let obstacle = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let more = format!("{COSTS} {OTHER} server {{ listen 127.0.0.1:{port}; }}");
        nginx.change(&budget(&backend, &more));
        nginx.signal(nginx.master_pid(), "HUP");
        nginx.log_line("Address already in use");
        running.finish("X-Used: 500\r\n", "");
        if succeeds {
            drop(obstacle);
            nginx.reload(&budget(&backend, &more));
        } else {
            nginx.log_line("still could not bind()");
        }
        assert_charged(&nginx, "k=a", &format!("succeeds: {succeeds}"));
    }
}

// spec: slt-14
#[test]
fn open_connections_count_when_reloads_enlarge_the_memory_for_slots() {
    let backend = Backend::new();
    let config = |size: &str| {
        let http = format!("lingering_close off; gabion_limit_conn_zone $arg_k zone=open:{size};");
        let pass = format!("proxy_pass http://{};", backend.address());
        site(
            &http,
            &format!("location / {{ gabion_limit_conn open 2; {pass} }}"),
        )
    };
    let nginx = Nginx::start("1", &config("1m"));
    let mut running = Vec::new();
    for size in ["8m", "32m"] {
        running.push(backend.open(nginx.port, "/?k=a").unwrap());
        nginx.reload_while_busy(&config(size));
    }
    assert!(backend.open(nginx.port, "/?k=a").is_none());
    let metrics = nginx.get("/metrics").body;
    let mut lines = metrics.lines();
    let capacity = lines.find_map(|line| line.strip_prefix("gabion_slots_capacity_keys "));
    assert!(capacity.unwrap().parse::<u64>().unwrap() > 32 * 21_000);
    for request in running {
        request.finish("", "");
    }
    let _both = [(); 2].map(|()| backend.open(nginx.port, "/?k=a").unwrap());
    assert!(backend.open(nginx.port, "/?k=a").is_none());
}

const KEYS: usize = 8;

/// Two instances that share one exact slot for each key.
struct Pair {
    backend: Backend,
    members: [Nginx; 2],
    configs: [String; 2],
}

impl Pair {
    fn start() -> Pair {
        let backend = Backend::new();
        let peers = [(); 2].map(|()| format!("127.0.0.1:{}", udp_port()));
        let configs = peers.each_ref().map(|own| {
            let http = format!(
                "lingering_close off; gabion_gossip_bind {own}; gabion_peers {};
                gabion_exact_timeout max=60s;
                gabion_limit_rule one $arg_k concurrency=1 pace=exact queue=9 queue_timeout=1h;",
                peers.join(" ")
            );
            let pass = format!("proxy_pass http://{};", backend.address());
            site(&http, &format!("location / {{ gabion_limit one; {pass} }}"))
        });
        let members = configs.each_ref().map(|config| Nginx::start("2", config));
        for member in &members {
            wait_for("both owners", || {
                let metrics = member.get("/metrics").body;
                metrics.contains("gabion_exact_owners 2\n")
            });
        }
        Pair {
            backend,
            members,
            configs,
        }
    }

    fn send(&self, member: usize, key: usize) -> TcpStream {
        let request = format!("GET /{member}/{key}/?k={key} HTTP/1.0\r\n\r\n");
        connect(self.members[member].port, &request)
    }

    /// Keeps one request for each key at each instance while `load` lasts. The backend answers
    /// only the oldest, and only when no other has arrived, so that most keys are in use.
    fn serve(&self, load: &Load) {
        let mut clients =
            [0, 1].map(|at| Vec::from_iter((0..KEYS).map(|k| Some(self.send(at, k)))));
        let mut running: VecDeque<(usize, usize, Running)> = VecDeque::new();
        while load.is_running() {
            let arrived = poll(Duration::from_millis(2), || self.backend.accept());
            if let Some((upstream, line)) = arrived {
                let [member, key]: [usize; 2] =
                    [1, 2].map(|at| line.split('/').nth(at).unwrap().parse().unwrap());
                assert!(
                    running.iter().all(|other| other.1 != key),
                    "two of key {key}"
                );
                let client = clients[member][key].take().unwrap();
                running.push_back((
                    member,
                    key,
                    Running {
                        client,
                        upstream,
                        line,
                    },
                ));
            } else if let Some((member, key, request)) = running.pop_front() {
                drop(request.upstream);
                drain(&request.client);
                clients[member][key] = Some(self.send(member, key));
            }
        }
    }
}

// spec: slt-7, slt-14
#[test]
fn an_exact_slot_has_one_holder_through_reloads_that_move_the_lease() {
    crate::common::stalls::retry(
        Pair::start,
        |pair| &pair.members,
        |pair| {
            let load = Load::default();
            std::thread::scope(|scope| {
                let _running = load.until_dropped();
                let server = scope.spawn(|| pair.serve(&load));
                let nginx = &pair.members[0];
                for round in 0..12 {
                    let other = OTHER.replace("other", &format!("other{round}"));
                    nginx.reload(&format!("{} {other}", pair.configs[0]));
                    wait_for("requests under the new rules", || {
                        nginx.count("one", "passed") > 2 * KEYS as u64 || server.is_finished()
                    });
                    assert!(!server.is_finished(), "round {round}");
                }
            });
        },
    );
}

// spec: slt-14
#[test]
fn a_fast_stop_charges_the_requests_that_it_cuts_off() {
    let backend = Backend::new();
    let peers = [(); 2].map(|()| format!("127.0.0.1:{}", udp_port()));
    let config = |own: &str, more: &str| {
        let http = format!(
            "gabion_gossip_bind {own}; gabion_peers {}; {more}
            gabion_limit_rule tokens $arg_k rate=100000r/w reserve=100 cost=$upstream_http_x_used;",
            peers.join(" ")
        );
        let locations = format!(
            "location /admin/ {{ gabion_admin token_file=token; }}
            location / {{ gabion_limit tokens; proxy_pass http://{}; }}",
            backend.address()
        );
        site(&http, &locations)
    };
    let [stopping, peer] = peers.each_ref().map(|own| {
        let folder = Folder::new();
        folder.write("token", TOKEN);
        Nginx::start_in(folder, "2", &config(own, ""))
    });
    let open = || backend.open(stopping.port, "/?k=a").unwrap();
    let authorization = format!("Authorization: Bearer {TOKEN}\r\n");
    let used = || {
        let page = peer.get_with("/admin/usage?rule=tokens&entry=a", &authorization);
        let page: serde_json::Value = serde_json::from_str(&page.body).unwrap();
        page["usage"][0]["used"].as_u64().unwrap()
    };
    // The first two stay with workers whose zone is replaced, and one request ends in time.
    let _before = [open(), open()];
    stopping.reload_while_busy(&config(&peers[0], OTHER));
    let [_first, ending, mut streaming] = [open(), open(), open()];
    ending.finish("X-Used: 7\r\n", "");
    // Its cost is known, and nginx has read that once the client gets a byte.
    let head = b"HTTP/1.0 200 OK\r\nX-Used: 30\r\nX-Accel-Buffering: no\r\n\r\npart";
    streaming.upstream.write_all(head).unwrap();
    streaming.client.read_exact(&mut [0]).unwrap();
    wait_for("the new leader's link", || {
        stopping.state()["gossip"]["peers"][0]["hears_us"] == true && used() == 407
    });
    signal_to(stopping.master_pid(), "TERM");
    wait_for("three estimates and two costs", || {
        used() == 3 * 100 + 7 + 30
    });
}
