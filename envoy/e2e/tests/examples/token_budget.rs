//! The recipe in `examples/token-budget`, through real Envoy.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::{until, wire};
use gabion_envoy_e2e::start_alone;
use gabion_loader::local::upstream::Upstream;
use gabion_loader::local::{envoy, source_root, RunDir};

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
