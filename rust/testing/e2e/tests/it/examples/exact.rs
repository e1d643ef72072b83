//! `pace: exact` through real Envoy and several gabiond, and with nginx and the library.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Barrier;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;

use gabion::{Cluster, Limiter};
use gabion_envoy_e2e::doors::{Programs, wire};
use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::member::{ClusterSpec, Member, free_udp_ports, start_cluster, start_member};
use gabion_testkit::nginx::{Nginx, NginxSpec};
use gabion_testkit::wait::{PATIENCE, avoid_midnight, block_on, wait_for};
use gabion_testkit::{RunDir, source_root};
use serde_json::Value;

use crate::examples::common::replaced;
use crate::examples::token_budget::recipe;

/// Members wait for owners however busy the machine is.
const PATIENT: &str = "exact_timeout_min: 2m\n";

/// The YAML block of the Envoy reference that contains `part`.
fn from_manual(part: &str) -> String {
    let guide = std::fs::read_to_string(source_root().join("docs/reference/envoy.md")).unwrap();
    let mut blocks = guide.split("```").filter_map(|b| b.strip_prefix("yaml\n"));
    blocks.find(|b| b.contains(part)).unwrap().to_owned()
}

/// Envoy with the manual's route for failed logins, which calls the members in turn.
fn start_envoy(dir: &RunDir, members: &[Member], upstream: SocketAddr) -> Envoy {
    let example = replaced(
        envoy::patient(&recipe("envoy.yaml")),
        &[("prefix: /v1/", "prefix: /")],
    );
    let (head, rest) = example.split_once("typed_per_filter_config:").unwrap();
    let route = from_manual("%RESPONSE_CODE%").replace('\n', &format!("\n{:26}", ""));
    let mut text = format!(
        "{head}{route}\n{}",
        &rest[rest.find("  clusters:").unwrap()..]
    );
    for member in &members[1..] {
        let port = member.envoy.port();
        let address = format!("{{socket_address: {{address: 127.0.0.1, port_value: {port}}}}}");
        text += &format!("{:14}- endpoint: {{address: {address}}}\n", "");
    }
    let prefix = "stat_prefix: edge\n";
    let text = replaced(
        text,
        &[(
            prefix,
            &format!("{prefix}{:16}use_remote_address: true\n", ""),
        )],
    );
    let ports = [
        ("envoy-admin", 0),
        ("envoy", 0),
        ("upstream", upstream.port()),
        ("gabiond", members[0].envoy.port()),
    ];
    block_on(envoy::start_text(
        &envoy::find().unwrap(),
        dir.path(),
        &text,
        &ports,
    ))
    .unwrap()
}

/// Whether a status page has this many owners, and its rule is exact.
fn is_exact(page: &Value, owners: usize) -> bool {
    let exact = &page["rules"][0]["exact"];
    exact["active"] == true && exact["owners"] == owners
}

fn snapshot(member: &Member) -> Value {
    block_on(member.snapshot()).unwrap()
}

/// An upstream that hands each request's connection to the test, which responds when it likes.
fn slow_upstream() -> (SocketAddr, Receiver<TcpStream>) {
    let (listener, (arrived, requests)) = (TcpListener::bind("127.0.0.1:0").unwrap(), channel());
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut head = BufReader::new(&stream).lines().map_while(Result::ok);
            if head.any(|line| line.is_empty()) && arrived.send(stream).is_err() {
                return;
            }
        }
    });
    (address, requests)
}

fn respond(mut stream: TcpStream, status: u16) {
    let head = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
}

fn send(server: SocketAddr, requests: usize) -> Vec<JoinHandle<u16>> {
    let one = move || wire::ask(server, "GET /", &[]).unwrap().status;
    Vec::from_iter((0..requests).map(|_| std::thread::spawn(one)))
}

fn statuses(clients: Vec<JoinHandle<u16>>) -> Vec<u16> {
    let mut all = Vec::from_iter(clients.into_iter().map(|client| client.join().unwrap()));
    all.sort_unstable();
    all
}

// spec: exa-10
#[test]
fn parallel_guesses_get_exactly_the_limit_and_successes_cost_nothing() {
    avoid_midnight(120);
    let dir = RunDir::new("gabion-logins").unwrap();
    let rule = replaced(from_manual("failed_logins"), &[("r/h", "r/d")]);
    let spec = ClusterSpec {
        program: Programs::find().unwrap().gabiond,
        limits: format!("{PATIENT}{rule}"),
        members: 3,
    };
    let members = block_on(start_cluster(&spec, dir.path())).unwrap();
    let (upstream, requests) = slow_upstream();
    let envoy = start_envoy(&dir, &members, upstream);
    wait_for("owners", || {
        members.iter().all(|m| is_exact(&snapshot(m), 3))
    });
    let calls = |member: &Member| {
        snapshot(member)["decisions"]["descriptors"]
            .as_u64()
            .unwrap()
    };
    let await_descriptors =
        |n: u64| wait_for("calls", || members.iter().map(calls).sum::<u64>() == n);
    let next = || requests.recv_timeout(PATIENCE).unwrap();

    let logins = send(envoy.listener, 12);
    (0..12).for_each(|_| respond(next(), 200));
    assert_eq!(statuses(logins), [200; 12]);
    // The first call of a request has two descriptors, and the second call has one.
    await_descriptors(12 * 3);

    let guesses = send(envoy.listener, 24);
    let held = [(); 5].map(|()| next());
    await_descriptors(12 * 3 + 24 * 2);
    assert!(requests.try_recv().is_err(), "a sixth guess was admitted");
    held.into_iter().for_each(|stream| respond(stream, 401));
    assert_eq!(statuses(guesses), [&[401; 5][..], &[429; 19]].concat());
    assert!(members.iter().all(|member| calls(member) > 0));
}

const SHARED: &str = "limits:
- {name: window, domain: edge, match: request, descriptors: [{key: remote_address}], rate: 7r/d,
   pace: exact}
";

// spec: exa-15
#[test]
fn a_burst_over_nginx_envoy_and_the_library_gets_exactly_the_limit() {
    avoid_midnight(120);
    let (programs, dir) = (
        Programs::find().unwrap(),
        RunDir::new("gabion-exact").unwrap(),
    );
    let gossip = free_udp_ports(3).unwrap();
    let spec = ClusterSpec {
        program: programs.gabiond,
        limits: format!("{PATIENT}{SHARED}"),
        members: 1,
    };
    let gabiond = [block_on(start_member(&spec, dir.path(), 0, &gossip)).unwrap()];
    let (upstream, requests) = slow_upstream();
    std::thread::spawn(move || requests.into_iter().for_each(|stream| respond(stream, 200)));
    let envoy = start_envoy(&dir, &gabiond, upstream);
    let spec = NginxSpec {
        program: programs.nginx,
        module: programs.module,
        limits: SHARED.to_owned(),
        bindings: "gabion_exact_timeout min=2m max=2m; gabion_bind remote_address $remote_addr;"
            .to_owned(),
        locations: "location / { gabion_domain edge; empty_gif; }".to_owned(),
        gossip: gossip[1],
        peers: gossip.clone(),
    };
    let nginx = block_on(Nginx::start(&spec, dir.path())).unwrap();
    let mut cluster = Cluster::new(gossip[2]);
    cluster.peers.listed = gossip.iter().map(|&peer| peer.into()).collect();
    let library = Limiter::builder(SHARED).exact_timeout(PATIENCE, PATIENCE);
    let library = library.cluster(cluster).build().unwrap();
    wait_for("owners", || {
        let metrics = library.metrics();
        is_exact(&snapshot(&gabiond[0]), 3)
            && is_exact(&block_on(nginx.status()).unwrap()["zones"][0], 3)
            && metrics.contains("gabion_exact_owners 3\n")
            && metrics.contains("gabion_rule_exact{domain=\"edge\",rule=\"window\"} 1\n")
    });

    // Each client has another key, and so perhaps another owner.
    for client in (2..10).map(|host| Ipv4Addr::new(127, 0, 0, host)) {
        let start = Barrier::new(24);
        let attempt = |adapter: usize| {
            start.wait();
            let Some(server) = [nginx.listener, envoy.listener].get(adapter).copied() else {
                let attributes = [("remote_address", client.to_string())];
                return block_on(async { library.check_async(&attributes).await.is_allowed() });
            };
            let status = wire::ask_from(client, server, "GET /", &[]).unwrap().status;
            assert!([200, 429].contains(&status), "{status}");
            status == 200
        };
        let admitted = std::thread::scope(|scope| {
            let all = Vec::from_iter((0..24).map(|n| scope.spawn(move || attempt(n % 3))));
            all.into_iter()
                .map(|one| usize::from(one.join().unwrap()))
                .sum::<usize>()
        });
        assert_eq!(admitted, 7, "{client}");
    }
}
