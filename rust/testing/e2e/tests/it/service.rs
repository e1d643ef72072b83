//! Real Envoy, two real members: statuses, headers, hits, and what happens when members fail.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gabion_envoy_e2e::{Edge, PATIENCE, ask, check_config};
use gabion_loader::run::{Live, Plan, run};
use gabion_loader::schedule::Schedule;
use gabion_loader::template::Shape;

/// Daily limits, so that no window ends during a test. `prime` takes two hits of each, leaving 10,
/// 3, 20 and 20.
const LIMITS: &str = "
limits:
  - {name: api, domain: edge, descriptors: [{key: route, value: api}], rate: 12r/d}
  - {name: user, domain: edge, descriptors: [{key: route, value: api}, {key: user}], rate: 5r/d}
  - {name: upload, domain: edge, descriptors: [{key: route, value: upload}], rate: 22r/d,
     overdraft: false}
  - {name: batch, domain: edge, descriptors: [{key: route, value: batch}], rate: 22r/d,
     overdraft: false}
";
const WIDE: &str = "
limits:
  - {name: api, domain: edge, descriptors: [{key: route, value: api}], rate: 1000000r/d}
";
const FAILURES_ALLOWED: &str = "cluster.upstream.ratelimit.failure_mode_allowed";
const CALLS_TIMED_OUT: &str = "cluster.gabion.upstream_rq_timeout";

#[test]
fn the_example_configuration_of_a_member_is_accepted_without_a_note() {
    let (accepted, said) = check_config("envoy/gabiond.yaml").unwrap();
    assert!(accepted, "{said}");
    assert!(!said.contains("note:"), "{said}");
    assert!(said.contains("5 rules"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_limit_over_two_members_as_a_client_sees_it() {
    let edge = Edge::start(LIMITS).await.unwrap();
    edge.prime(&[("route", "api")]).await.unwrap();
    edge.agree(&[("route", "api")], 10).await.unwrap();
    for i in 0..10 {
        let reply = edge.get("/api/", &[("x-answer-limit", "7")]).await.unwrap();
        assert_eq!(reply.headers.get_all("x-ratelimit-limit").iter().count(), 1);
        assert_eq!(
            (reply.status, reply.body.as_str()),
            (200, "upstream\n"),
            "request {i}"
        );
        assert!(
            reply
                .header("x-ratelimit-limit")
                .unwrap()
                .starts_with("12, 12;w=86400")
        );
        let left = 9 - i;
        edge.agree(&[("route", "api")], left).await.unwrap();
        assert_eq!(
            reply.header("x-ratelimit-remaining"),
            Some(left.to_string().as_str())
        );
        assert_eq!(reply.header("x-envoy-ratelimited"), None);
    }
    for _ in 0..6 {
        let reply = edge.get("/api/", &[]).await.unwrap();
        assert_eq!(reply.status, 429);
        assert_eq!(reply.header("x-envoy-ratelimited"), Some("true"));
        assert_eq!(reply.header("x-ratelimit-remaining"), Some("0"));
        let reset: u64 = reply.header("x-ratelimit-reset").unwrap().parse().unwrap();
        assert!((1..=86_400).contains(&reset), "reset {reset}");
        let after: u64 = reply.header("retry-after").unwrap().parse().unwrap();
        assert!((1..=86_400).contains(&after), "retry after {after}");
        for name in [
            "x-ratelimit-limit",
            "x-ratelimit-remaining",
            "x-ratelimit-reset",
        ] {
            assert_eq!(reply.headers.get_all(name).iter().count(), 1, "{name}");
        }
    }
    assert_eq!(
        edge.upstream.served(),
        10,
        "what is denied never reaches the upstream"
    );
    // a route without descriptors makes no call and has no limit
    let free = edge.get("/", &[]).await.unwrap();
    assert_eq!((free.status, free.header("x-ratelimit-limit")), (200, None));
}

/// One of two descriptors is over its limit, so the other is not charged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_user_does_not_use_up_the_route() {
    let edge = Edge::start(LIMITS).await.unwrap();
    let alice = [("x-user", "alice")];
    edge.prime(&[("route", "api")]).await.unwrap();
    edge.prime(&[("route", "api"), ("user", "alice")])
        .await
        .unwrap();
    for left in [2, 1, 0] {
        assert_eq!(edge.get("/api/", &alice).await.unwrap().status, 200);
        edge.agree(&[("route", "api"), ("user", "alice")], left)
            .await
            .unwrap();
    }
    for _ in 0..4 {
        assert_eq!(edge.get("/api/", &alice).await.unwrap().status, 429);
    }
    edge.agree(&[("route", "api")], 7).await.unwrap();
    assert_eq!(
        edge.get("/api/", &[("x-user", "bob")])
            .await
            .unwrap()
            .status,
        200
    );
    edge.agree(&[("route", "api")], 6).await.unwrap();
}

/// A request for more than remains is denied and charges nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_hit_fields_set_the_cost() {
    let edge = Edge::start(LIMITS).await.unwrap();
    for (path, header, route) in [
        ("/upload/", "x-cost", "upload"),
        ("/batch/", "x-hits", "batch"),
    ] {
        edge.prime(&[("route", route)]).await.unwrap();
        edge.agree(&[("route", route)], 20).await.unwrap();
        for (hits, status, left) in [
            ("7", 200, 13),
            ("7", 200, 6),
            ("7", 429, 6),
            ("6", 200, 0),
            ("1", 429, 0),
        ] {
            let reply = edge.get(path, &[(header, hits)]).await.unwrap();
            assert_eq!(
                reply.status, status,
                "{route}: {hits} hits, {left} left after"
            );
            edge.agree(&[("route", route)], left).await.unwrap();
        }
    }
}

fn traffic(edge: &Edge, seconds: f64) -> Plan {
    Plan {
        schedule: Schedule::constant(200.0, seconds).unwrap(),
        targets: vec![format!("http://{}", edge.envoy.listener).parse().unwrap()],
        mix: "single".parse().unwrap(),
        seed: 1,
        shape: Shape::http("/api/", &[]).unwrap(),
        concurrency: 64,
        connections: 1,
        timeout: PATIENCE,
    }
}

async fn until_due(live: &Live, n: u64) {
    let give_up = Instant::now() + PATIENCE;
    while live.due.load(Ordering::Relaxed) < n {
        assert!(Instant::now() < give_up, "the traffic does not flow");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_killed_mid_traffic_causes_no_client_errors() {
    let mut edge = Edge::start_as_shipped(WIDE).await.unwrap();
    let live = Arc::new(Live::default());
    let running = tokio::spawn(run(traffic(&edge, 3.0), Arc::clone(&live)));
    until_due(&live, 200).await;
    edge.members[0].process.kill();
    let report = running.await.unwrap().unwrap();
    println!("{}", report.text());
    assert_eq!((report.offered, report.unsent), (600, 0));
    assert_eq!(report.admitted, 600, "errors {:?}", report.errors);
    assert_eq!(edge.upstream.served(), 600);
    // The survivor's headers show that it enforces the limit.
    edge.members.remove(0);
    let give_up = Instant::now() + PATIENCE;
    loop {
        let reply = edge.get("/api/", &[]).await.unwrap();
        assert_eq!(reply.status, 200);
        if reply.header("x-ratelimit-limit").is_some() {
            break;
        }
        assert!(
            Instant::now() < give_up,
            "the surviving member is never asked"
        );
    }
}

/// A stopping member keeps answering until Envoy's health check has taken it out of rotation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_causes_no_client_errors() {
    let mut edge = Edge::start(&format!("drain_timeout: 10m{WIDE}"))
        .await
        .unwrap();
    let mut member = edge.members.remove(0);
    let send = || async {
        for _ in 0..20 {
            let reply = edge.get("/api/", &[]).await.unwrap();
            assert_eq!(reply.status, 200);
            assert!(reply.header("x-ratelimit-limit").is_some(), "not limited");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    send().await;
    let stopping = tokio::spawn(async move { member.process.stop(PATIENCE).await });
    while !stopping.is_finished() {
        tokio::join!(send(), send());
    }
    send().await;
    assert!(stopping.await.unwrap().unwrap().success());
    assert_eq!(edge.envoy_counter(FAILURES_ALLOWED).await.unwrap_or(0), 0);
}

/// Counts survive the loss of the member that counted them, as long as one member is left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_killed_member_counted_still_counts() {
    let mut edge = Edge::start(LIMITS).await.unwrap();
    edge.prime(&[("route", "api")]).await.unwrap();
    for left in (0..10).rev() {
        assert_eq!(edge.get("/api/", &[]).await.unwrap().status, 200);
        edge.agree(&[("route", "api")], left).await.unwrap();
    }
    edge.members[0].process.kill();
    edge.members.remove(0);
    // a request or two may still be sent to the dead member, and pass
    until_denied(&edge).await;
    edge.agree(&[("route", "api")], 0).await.unwrap();
}

/// Sends requests until one is denied; with the shipped timeouts, some may fail open.
async fn until_denied(edge: &Edge) {
    let give_up = Instant::now() + PATIENCE;
    while edge.get("/api/", &[]).await.unwrap().status != 429 {
        assert!(Instant::now() < give_up, "the limit is not there");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_members_hold_a_request_no_longer_than_envoys_timeout() {
    let edge = Edge::start_as_shipped(LIMITS).await.unwrap();
    edge.prime(&[("route", "api")]).await.unwrap();
    edge.agree(&[("route", "api")], 10).await.unwrap();
    ask(&edge.members[0], &[("route", "api")], 10)
        .await
        .unwrap();
    edge.agree(&[("route", "api")], 0).await.unwrap();
    until_denied(&edge).await;
    let allowed = edge.envoy_counter(FAILURES_ALLOWED).await.unwrap_or(0);
    edge.members
        .iter()
        .for_each(|member| member.process.freeze());
    for _ in 0..3 {
        let start = Instant::now();
        let reply = edge.get("/api/", &[]).await.unwrap();
        let took = start.elapsed();
        println!("with all members frozen: {} after {took:?}", reply.status);
        assert_eq!(reply.status, 200, "a hung limiter must not deny");
    }
    // The members are still frozen, so it is the filter's timeout that released the requests.
    assert!(edge.envoy_counter(CALLS_TIMED_OUT).await.unwrap() > 0);
    let now_allowed = edge.envoy_counter(FAILURES_ALLOWED).await.unwrap();
    assert!(now_allowed >= allowed + 3, "{allowed} then {now_allowed}");
    edge.members.iter().for_each(|member| member.process.thaw());
    until_denied(&edge).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_hung_member_causes_no_client_errors() {
    let edge = Edge::start_as_shipped(WIDE).await.unwrap();
    let live = Arc::new(Live::default());
    let running = tokio::spawn(run(traffic(&edge, 3.0), Arc::clone(&live)));
    until_due(&live, 200).await;
    edge.members[1].process.freeze();
    let report = running.await.unwrap().unwrap();
    println!("{}", report.text());
    assert_eq!(report.admitted, 600, "errors {:?}", report.errors);
}

/// Rules for testing a member's own headers, body and metadata. Envoy keeps its `x-ratelimit-*`.
const CUSTOM_RESPONSE: &str = r#"
response_headers: [always, ietf, name]
limits:
  - name: api
    domain: edge
    descriptors: [{key: route, value: api}]
    rate: 2r/d
    raw_body: '{"error": "slow down"}'
    raw_body_type: application/json
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_body_and_metadata_of_a_member_pass_through_envoy() {
    let edge = Edge::start(CUSTOM_RESPONSE).await.unwrap();
    // A hit at each member uses the limit up.
    edge.prime(&[("route", "api")]).await.unwrap();
    edge.agree(&[("route", "api")], 0).await.unwrap();
    for _ in 0..3 {
        let reply = edge.get("/api/x", &[]).await.unwrap();
        assert_eq!(reply.status, 429);
        assert_eq!(reply.body, r#"{"error": "slow down"}"#);
        assert_eq!(reply.header("content-type"), Some("application/json"));
        assert_eq!(
            reply.header("ratelimit-policy"),
            Some("\"api\";q=2;w=86400")
        );
        assert_eq!(reply.header("ratelimit-name"), Some("api"));
        let ratelimit = reply.header("ratelimit").unwrap();
        assert!(ratelimit.starts_with("\"api\";r=0;t="), "{ratelimit}");
        for name in ["content-type", "ratelimit", "x-ratelimit-limit"] {
            let count = reply.headers.get_all(name).iter().count();
            assert_eq!(count, 1, "{name}");
        }
    }
    for line in edge.access_log(3).await.unwrap() {
        assert_eq!(
            (&line["rule"], &line["path"]),
            (&"api".into(), &"/api/x".into())
        );
        assert_eq!((&line["limit"], &line["status"]), (&2.into(), &429.into()));
        let after = line["retry_after"].as_u64().unwrap();
        assert!((1..=86_400).contains(&after), "{line}");
    }
}
