//! Real nginx behind a proxy and real Envoy, compared verdict by verdict with an ideal limiter:
//! 200 rules, 10,000 clients, padded requests and a token budget. `IDEAL_SEED` changes the traffic.

mod oracle;
mod workload;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use gabion_envoy_e2e::doors::{Cluster, Doors, Programs, wire};
use gabion_testkit::RunDir;

use crate::examples::common::replaced;
use crate::examples::token_budget::{recipe, spend};
use oracle::IdealLimiter;
use workload::{Random, Request};

/// A proxy, and behind it a server that restores the client's address at location level.
const NGINX_SERVERS: &str = r#"
    gabion_bind remote_address $remote_addr;
    gabion_bind proxy $http_x_proxy;
    gabion_bind agent $http_user_agent;
    gabion_bind token_user $http_x_user;
    gabion_log_level info;
    keepalive_requests 100000;
    upstream app.test { server unix:SOCKET; keepalive 16; }
    server {
        listen 127.0.0.1:8000; # port: nginx
        location / {
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_set_header X-Proxy $remote_addr;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_pass http://app.test;
        }
        location = /gabion { gabion_status; }
    }
    server {
        listen unix:SOCKET;
        gabion_domain edge;
        location / {
            set_real_ip_from unix:;
            set_real_ip_from 127.0.0.1;
            real_ip_header X-Forwarded-For;
            real_ip_recursive on;
            empty_gif;
        }
        location = /chat {
            proxy_pass http://127.0.0.1:8080; # port: upstream
        }
    }
}
"#;

/// A route ahead of the token-budget recipe's, which is left with `/chat`.
const ENVOY_ROUTES: &str = "routes:
                        - {match: {safe_regex: {regex: '/(api|web)/.*'}}, \
    route: {cluster: upstream, timeout: 0s, rate_limits: [{actions: [{remote_address: {}}, \
    {generic_key: {descriptor_key: proxy, descriptor_value: 127.0.0.1}}, \
    {request_headers: {header_name: ':path', descriptor_key: path}}, \
    {request_headers: {header_name: x-forwarded-for, descriptor_key: forwarded}}, \
    {request_headers: {header_name: user-agent, descriptor_key: agent}}, \
    {request_headers: {header_name: x-user, descriptor_key: user}}]}]}}";
const ENVOY_TRUSTED_HOP: &str = "use_remote_address: true
                xff_num_trusted_hops: 1
                skip_xff_append: true
                http_filters:";

fn start(socket: &Path) -> Doors {
    let change = |name: &str, text: String| match name {
        "policy.yaml" => oracle::rules_file(),
        // The size of nginx's zone. An equal share per rule would not hold the clients.
        "gabiond.yaml" => {
            replaced(text, &[("[always, all]", "off")]) + "storage: {table_bytes: 16m}\n"
        }
        "nginx.conf" => {
            let (head, _) = text.split_once("    server {").unwrap();
            head.to_owned() + &NGINX_SERVERS.replace("SOCKET", socket.to_str().unwrap())
        }
        "envoy.yaml" => replaced(
            recipe("envoy.yaml"),
            &[
                ("routes:", ENVOY_ROUTES),
                ("http_filters:", ENVOY_TRUSTED_HOP),
            ],
        ),
        _ => text,
    };
    let programs = Programs::find().unwrap();
    Doors::start(programs, "virtual-registries", Cluster::Apart, &change).unwrap()
}

struct Verdict {
    request: String,
    actual: u16,
    ideal: u16,
}

fn send_lanes(to: SocketAddr, lanes: &[Vec<Request>]) -> Vec<Verdict> {
    let send_lane = |lane: &[Request]| -> Vec<u16> {
        let mut connection = wire::Connection::open(to, Ipv4Addr::LOCALHOST).unwrap();
        let send = |request: &Request| {
            let headers = [
                ("X-Forwarded-For", &*request.forwarded_for),
                ("User-Agent", &request.agent),
                ("X-User", &request.user),
            ];
            let line = format!("GET {}", request.path);
            connection.ask(&line, &headers).unwrap().status
        };
        lane.iter().map(send).collect()
    };
    let statuses: Vec<u16> = std::thread::scope(|scope| {
        let threads: Vec<_> = lanes
            .iter()
            .map(|lane| scope.spawn(|| send_lane(lane)))
            .collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    });
    let mut limiter = IdealLimiter::default();
    let verdict = |(request, actual): (&Request, u16)| Verdict {
        request: format!("{:.24} from {}", request.path, request.client),
        actual,
        ideal: limiter.request(request),
    };
    lanes.iter().flatten().zip(statuses).map(verdict).collect()
}

fn spend_budgets(
    random: &mut Random,
    users: u64,
    max_cost: u64,
    send: impl Fn(&str, u64) -> u16,
) -> Vec<Verdict> {
    let mut limiter = IdealLimiter::default();
    let verdict = |_| {
        let user = format!("user-{}", random.below(users));
        let cost = 1 + random.below(max_cost);
        Verdict {
            request: format!("{cost} tokens for {user}"),
            actual: send(&user, cost),
            ideal: limiter.spend(&user, cost),
        }
    };
    (0..250).map(verdict).collect()
}

/// Prints a summary and the first differences; returns how many verdicts differ.
fn differences(name: &str, verdicts: &[Verdict]) -> usize {
    let admitted = verdicts.iter().filter(|v| v.actual == 200).count();
    let ideal = verdicts.iter().filter(|v| v.ideal == 200).count();
    let wrong: Vec<_> = verdicts.iter().filter(|v| v.actual != v.ideal).collect();
    let (total, differ) = (verdicts.len(), wrong.len());
    println!("{name}: {admitted} of {total} admitted, ideal {ideal}, {differ} verdicts differ");
    for verdict in wrong.iter().take(5) {
        println!(
            "  {}: {}, ideal {}",
            verdict.request, verdict.actual, verdict.ideal
        );
    }
    assert!(
        (1..total).contains(&ideal),
        "the traffic must exercise both verdicts"
    );
    differ
}

#[test]
fn nginx_and_envoy_admit_what_an_ideal_limiter_admits() {
    let seed = std::env::var("IDEAL_SEED").map_or(1, |seed| seed.parse().unwrap());
    let random = &mut Random(seed);
    let lanes: Vec<_> = (0..workload::LANES)
        .map(|n| workload::lane(n, random))
        .collect();
    let dir = RunDir::new("gabion-ideal").unwrap();
    let doors = start(&dir.path().join("nginx.sock"));
    let through_envoy = |user: &str, cost| spend(doors.envoy, doors.envoy_admin(), user, cost);
    // The nginx module has no per-request cost, so there every request spends one token.
    let through_nginx = |user: &str, _| {
        wire::ask(doors.nginx, "GET /chat", &[("X-User", user)])
            .unwrap()
            .status
    };
    let wrong = [
        differences("nginx", &send_lanes(doors.nginx, &lanes)),
        differences("nginx, budget", &spend_budgets(random, 2, 1, through_nginx)),
        differences("Envoy", &send_lanes(doors.envoy, &lanes)),
        differences(
            "Envoy, budget",
            &spend_budgets(random, 30, 60, through_envoy),
        ),
    ];
    assert_eq!(wrong, [0; 4], "IDEAL_SEED={seed}");
}
