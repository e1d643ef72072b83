//! The recipe in `examples/token-budget`, through real Envoy.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use gabion_envoy_e2e::doors::{until, wire};
use gabion_envoy_e2e::start_alone;
use gabion_testkit::cluster::Launcher;
use gabion_testkit::member::Member;
use gabion_testkit::raw::Connection;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::{block_on, wait_for};
use gabion_testkit::{RunDir, envoy, source_root};

pub(crate) fn recipe(file: &str) -> String {
    std::fs::read_to_string(source_root().join("examples/token-budget").join(file)).unwrap()
}

/// How many rate-limit calls gabiond has answered, according to Envoy.
fn answered_calls(admin: SocketAddr) -> u64 {
    let line = "GET /stats?filter=cluster.gabion.upstream_rq_200";
    let stats = wire::ask(admin, line, &[]).unwrap().body;
    // Envoy creates the counter on the first answer.
    stats
        .split_once(": ")
        .map_or(0, |(_, count)| count.trim().parse().unwrap())
}

/// Sends a request that costs `tokens` and returns its status once the cost is charged, which
/// happens after the client has its response.
pub(crate) fn spend(listener: SocketAddr, admin: SocketAddr, user: &str, tokens: u64) -> u16 {
    let before = answered_calls(admin);
    let headers = [("x-user", user), ("x-answer-tokens", &tokens.to_string())];
    let status = wire::ask(listener, "GET /chat", &headers).unwrap().status;
    if status == 200 {
        let charged = || Ok((answered_calls(admin) >= before + 2).then_some(()));
        until("the charge at the end of the stream", charged).unwrap();
    }
    status
}

/// Checks how many of 30 requests each cost admits, with a fresh user per cost.
async fn assert_admits(config: &str, cases: &[(u64, usize)]) {
    gabion_testkit::wait::avoid_midnight(180);
    let dir = RunDir::new("gabion-token-budget").unwrap();
    let _gabiond = start_alone(dir.path(), config).await.unwrap();
    let bound = std::fs::read_to_string(dir.path().join("ports.json")).unwrap();
    let bound: serde_json::Value = serde_json::from_str(&bound).unwrap();
    let gabiond: SocketAddr = bound["envoy"].as_str().unwrap().parse().unwrap();
    let upstream = Upstream::start().await.unwrap();
    let ports = [
        ("envoy-admin", 0),
        ("envoy", 0),
        ("upstream", upstream.address().port()),
        ("gabiond", gabiond.port()),
    ];
    let (program, text) = (
        envoy::find().unwrap(),
        envoy::patient(&recipe("envoy.yaml")),
    );
    let envoy = envoy::start_text(&program, dir.path(), &text, &ports)
        .await
        .unwrap();
    for &(cost, admitted) in cases {
        let user = format!("user-{cost}");
        let statuses = [(); 30].map(|()| spend(envoy.listener, envoy.admin, &user, cost));
        let expected = std::array::from_fn(|n| if n < admitted { 200 } else { 429 });
        assert_eq!(statuses, expected, "{cost} tokens per request");
        let denial = wire::ask(envoy.listener, "GET /chat", &[("x-user", &user)]).unwrap();
        assert_eq!(denial.header("x-should-retry"), Some("false"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_native_budget_of_1000_admits_4_of_30_requests_that_cost_300() {
    let config = envoy::render(&recipe("gabiond.yaml"), &[("gabiond", 0), ("admin", 0)]).unwrap();
    assert_admits(&config, &[(300, 4), (250, 4), (5_000, 1)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reference_budget_of_1000_admits_4_of_30_requests_that_cost_300() {
    let directory = source_root().join("examples/token-budget/reference");
    let config = format!(
        "envoy_bind: 127.0.0.1:0\nadmin_bind: off\nreference: {{directory: '{}'}}\n",
        directory.display()
    );
    // The reference service denies only above the limit, so a budget spent exactly admits one more.
    assert_admits(&config, &[(300, 4), (250, 5), (5_000, 1)]).await;
}

/// Sends a request for `/v1/`, and returns the connection without reading from it.
fn begin(listener: SocketAddr, user: &str) -> TcpStream {
    let mut client = TcpStream::connect(listener).unwrap();
    write!(
        client,
        "GET /v1/chat HTTP/1.1\r\nHost: x\r\nx-user: {user}\r\n\r\n"
    )
    .unwrap();
    client
}

fn status(client: TcpStream) -> u16 {
    Connection::over_tcp(client)
        .unwrap()
        .receive()
        .unwrap()
        .status
}

/// Envoy with the recipe, which spreads its calls over two members.
async fn start_pair<'d>(dir: &'d RunDir, upstream: &TcpListener) -> (Launcher<'d>, envoy::Envoy) {
    let config = recipe("gabiond.yaml");
    let limits = &config[config.find("limits:").unwrap()..];
    let limits = format!("exact_timeout_min: 1s\nexact_timeout_max: 60s\n{limits}");
    let mut cluster = Launcher::new(dir.path(), 2).await.unwrap();
    cluster
        .gabiond_pair(&gabion_envoy_e2e::gabiond().unwrap(), &limits)
        .await
        .unwrap();
    let [first, second] = [0, 1].map(|at| cluster.members[at].envoy.port());
    let address = format!("{{socket_address: {{address: 127.0.0.1, port_value: {second}}}}}");
    let text = envoy::patient(&recipe("envoy.yaml"));
    let text = format!("{text}\n{:14}- endpoint: {{address: {address}}}", "");
    let ports = [
        ("envoy-admin", 0),
        ("envoy", 0),
        ("upstream", upstream.local_addr().unwrap().port()),
        ("gabiond", first),
    ];
    let envoy = envoy::start_text(&envoy::find().unwrap(), dir.path(), &text, &ports).await;
    (cluster, envoy.unwrap())
}

/// How each member would decide ann's next request.
fn verdicts(members: &[Member]) -> impl Iterator<Item = String> + '_ {
    let line = "GET /explain?domain=edge&descriptor=user%3Dann&hits=300";
    members
        .iter()
        .map(|member| wire::ask(member.admin, line, &[]).unwrap().body)
}

fn answer((client, mut upstream): (TcpStream, TcpStream), cost: &str) {
    let mut request = [0; 4096];
    let length = upstream.read(&mut request).unwrap();
    let request = String::from_utf8_lossy(&request[..length]);
    // An answer may take nine minutes, rather than Envoy's default of 15 seconds.
    let timeout = "x-envoy-expected-rq-timeout-ms: 540000";
    assert!(request.contains(timeout), "{request}");
    let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0";
    write!(upstream, "{head}\r\n{cost}\r\n").unwrap();
    assert_eq!(status(client), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn slots_and_reservations_end_with_their_streams_at_any_member() {
    gabion_testkit::wait::avoid_midnight(120);
    let (dir, upstream) = (
        RunDir::new("gabion-slots").unwrap(),
        TcpListener::bind("127.0.0.1:0").unwrap(),
    );
    let (cluster, envoy) = start_pair(&dir, &upstream).await;
    let members = &cluster.members;
    let total = |pointer: &str| -> u64 {
        let own = |member: &Member| {
            block_on(member.snapshot())
                .unwrap()
                .pointer(pointer)?
                .as_u64()
        };
        members.iter().map(|member| own(member).unwrap()).sum()
    };
    let run = |user: &str| {
        upstream.set_nonblocking(true).unwrap();
        let client = begin(envoy.listener, user);
        (
            client,
            gabion_testkit::wait::until("the request", || upstream.accept().ok()).0,
        )
    };

    let (first, second) = (run("ann"), run("ann"));
    wait_for("the gauges", || {
        verdicts(members).all(|text| text.contains("every slot is in use"))
    });
    for _ in 0..3 {
        let denial = wire::ask(envoy.listener, "GET /v1/chat", &[("x-user", "ann")]).unwrap();
        assert_eq!(denial.status, 429, "a denial releases nothing");
        assert_eq!(denial.header("x-should-retry"), None, "a slot is soon free");
    }
    answer(first, "x-tokens-used: 20\r\n");
    drop(second.0); // a client that leaves is charged the estimate
    (0..30).for_each(|n| answer(run(&format!("guest-{n}")), "x-tokens-used: 10\r\n"));
    // Envoy releases a slot after the client has its response, and the peer hears of it later.
    wait_for("a free slot", || {
        verdicts(members).all(|text| text.contains("holds a slot") && !text.contains("denies"))
    });
    answer(run("ann"), "x-tokens-used: many\r\n");
    wait_for("the releases", || total("/slots/leases/released") == 33);
    assert_eq!(total("/rules/1/counts/hits"), 20 + 300 + 30 * 10 + 300);
    assert_eq!(
        (total("/rules/0/in_flight"), total("/slots/leases/unknown")),
        (0, 0)
    );

    // Clients that leave at once make Envoy cancel calls that may have been answered.
    (0..200).for_each(|n| {
        drop((
            begin(envoy.listener, &format!("user-{n}")),
            std::thread::sleep(Duration::from_micros(n * 10)),
        ))
    });
    wait_for("the slots of clients that left", || {
        total("/rules/0/in_flight") == 0
    });
}
