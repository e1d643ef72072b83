//! The public API, as a service uses it. Rules are token buckets, so no window ends during a test.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::get;
use gabion::{Builder, Cluster, Limiter, RateLimitLayer};
use gabion_admin::instance::Instance as _;
use gabion_testkit::wait::{PATIENCE, until, wait_for};
use tower_service::Service;

fn builder(rules: &[&str]) -> Builder {
    let rules = rules
        .iter()
        .map(|rule| format!("- {{domain: d, rate: 1r/d, {rule}}}\n"));
    Limiter::builder(format!("limits:\n{}", String::from_iter(rules)))
}

#[test]
fn threads_share_one_exact_limit() {
    let limiter = builder(&["name: a, burst: 100, descriptors: [{key: key}]"])
        .build()
        .unwrap();
    let allowed = || {
        (0..100)
            .filter(|_| limiter.check_key("k").is_allowed())
            .count()
    };
    let counts = std::thread::scope(|scope| {
        [(); 4]
            .map(|()| scope.spawn(allowed))
            .map(|thread| thread.join().unwrap())
    });
    assert_eq!(counts.iter().sum::<usize>(), 100);
    assert!(limiter.check_key("k").retry_after() > Some(Duration::from_secs(80_000)));
    assert!(
        limiter
            .metrics()
            .contains("gabion_rule_denied_total{domain=\"d\",rule=\"a\"} 301\n")
    );
}

#[test]
fn a_denied_cost_charges_nothing_and_a_dry_run_is_never_shown() {
    let limiter = builder(&[
        "name: trial, burst: 1, descriptors: [{key: key}], mode: dry_run",
        "name: real, burst: 10, descriptors: [{key: key}]",
    ]);
    let limiter = limiter.build().unwrap();
    for (hits, allowed, left) in [
        (7, true, 3),
        (4, false, 3),
        (u64::MAX, false, 3),
        (3, true, 0),
    ] {
        let decision = limiter.check_n(&[("key", "k")], hits);
        assert_eq!(
            (decision.is_allowed(), decision.remaining()),
            (allowed, Some(left))
        );
        assert_eq!(
            (decision.rule(), decision.would_deny()),
            (Some("real"), Some("trial"))
        );
    }
    let counts = limiter.counts("real").unwrap();
    assert_eq!(
        (
            counts.allowed,
            counts.denied,
            counts.hits,
            counts.near_limit
        ),
        (2, 2, 10, 1)
    );
}

#[test]
fn per_key_has_the_rule_of_its_policy() {
    let rule = "{name: default, domain: app, descriptors: [{key: key}], rate: 10r/5m}";
    let written = Limiter::builder(format!("limits: [{rule}]"));
    let [written, built] = [written, Builder::per_key("10r/5m")].map(|builder| {
        let limiter = builder.build().unwrap();
        let table = limiter.rules();
        (table.rules()[0].identity(), table.digests().to_vec())
    });
    assert_eq!(built, written);
}

#[test]
fn errors_say_what_to_change() {
    let plain = "name: a, descriptors: [{key: k}]";
    for (result, expected) in [
        (builder(&[plain]).state_file(".").build(), "name a file"),
        (
            builder(&[&format!("{plain}, brust: 2")]).build(),
            "policy:2",
        ),
        (builder(&[plain]).domain("e").build(), "one of: d"),
        (builder(&[plain]).memory(8).build(), "too small"),
        (
            builder(&[&format!("{plain}, window: 9d, pace: strict, members: 2")]).build(),
            "ordinal",
        ),
        (Limiter::builder("limits: []").build(), "no rules"),
        (
            Builder::from_file("absent.yaml").and_then(Builder::build),
            "absent.yaml",
        ),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let error = format!("{:?}", Limiter::per_key("fast}, {").unwrap_err());
    assert!(error.starts_with("rate=fast}, {: no period"), "{error}");
}

#[test]
fn a_member_that_joins_gets_the_counts() {
    let member = |peer: Option<std::net::SocketAddr>| {
        let mut cluster = Cluster::new(([127, 0, 0, 1], 0).into());
        cluster.keys = Some(
            gabion_wire::KeyRing::parse(&format!("1:{}", "0123456789abcdef".repeat(4))).unwrap(),
        );
        cluster.peers.listed.extend(peer.map(Into::into));
        builder(&["name: a, burst: 5, descriptors: [{key: key}]"])
            .cluster(cluster)
            .build()
            .unwrap()
    };
    let first = member(None);
    assert!(first.check_n(&[("key", "k")], 5).is_allowed());
    let second = member(Some(until("a socket", || first.gossip_addr())));
    wait_for("the counts", || {
        second.is_ready() && second.check_n(&[("key", "k")], 0).remaining() == Some(0)
    });
    assert!(first.shutdown(PATIENCE) && !first.is_ready());
    assert!(!second.check_key("k").is_allowed());
}

#[tokio::test]
async fn the_layer_limits_by_key_path_and_response() {
    let limiter = builder(&[
        "name: all, burst: 4, descriptors: [{key: user}]",
        "name: login, burst: 1, match: request, descriptors: [{key: user}], \
         only_if: [{path: /login, host: example.com}], charge: {after: response, status: ['401']}, \
         raw_body: locked",
    ]);
    let mut app = Router::new()
        .route("/", get("hello"))
        .route("/{page}", get(StatusCode::UNAUTHORIZED))
        .layer(RateLimitLayer::new(limiter.build().unwrap(), |_| {
            [("user", "ann")]
        }));
    for (path, status, rule, body) in [
        ("/", 200, "all", "hello"),
        ("/login?next=1", 401, "login", ""),
        ("/%6cogin", 429, "login", "locked"),
        ("/100%", 401, "all", ""),
        ("/", 200, "all", "hello"),
        ("/", 429, "all", ""),
    ] {
        let request = Request::get(path).header("host", "Example.com:80");
        let response = app
            .call(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(response.headers()["ratelimit-name"], rule, "{path}");
        assert_eq!(
            response.headers().contains_key("retry-after"),
            status == 429
        );
        assert_eq!(to_bytes(response.into_body(), 99).await.unwrap(), body);
    }
}

#[test]
fn a_state_file_keeps_counts_over_a_shutdown_or_a_drop() {
    for clustered in [false, true] {
        let disk = gabion_testkit::Scratch::new();
        for left in [4, 3, 2] {
            let mut builder = builder(&["name: a, burst: 5, descriptors: [{key: key}]"]);
            if clustered {
                builder = builder.cluster(Cluster::new(([127, 0, 0, 1], 0).into()));
            }
            let limiter = builder.state_file(disk.0.join("state")).build().unwrap();
            let shown = format!("allowed: true, rule: Some(\"a\"), remaining: Some({left}), ..");
            assert!(format!("{:?}", limiter.check_key("k")).contains(&shown));
            let line = format!("gabion_gossip_configured {}", u8::from(clustered));
            assert!(limiter.metrics().contains(&line));
            if left == 4 {
                assert!(limiter.shutdown(PATIENCE));
                std::mem::forget(limiter);
            }
        }
    }
}

#[test]
fn any_number_of_rules_can_replace_others() {
    let rules = (0..70).flat_map(|i| {
        [
            format!("tight{i}, burst: 1"),
            format!("wide{i}, burst: 3, replaces: [tight{i}]"),
        ]
    });
    let rules = rules.map(|rule| format!("name: {rule}, descriptors: [{{key: key}}]"));
    let rules = Vec::from_iter(rules);
    let limiter = builder(&Vec::from_iter(rules.iter().map(String::as_str)))
        .build()
        .unwrap();
    let verdicts = [(); 4].map(|()| limiter.check_key("k").is_allowed());
    assert_eq!(verdicts, [true, true, true, false]);
}

#[test]
fn metric_values_gives_each_value_its_series_without_sampling() {
    let policy = "limits:
- {name: api, domain: app, descriptors: [{key: plan}], rate: 1r/h, burst: 2,
   metric_values: [plan]}";
    let limiter = Limiter::builder(policy).build().unwrap();
    for plan in ["pro", "pro", "pro", "free"] {
        let _ = limiter.check(&[("plan", plan)]);
    }
    limiter.reload(policy.replace("1r/h", "2r/h")).unwrap();
    let metrics = limiter.metrics();
    for (name, plan, count) in [
        ("allowed", "pro", 2),
        ("denied", "pro", 1),
        ("hits", "free", 1),
    ] {
        let labels = format!("domain=\"app\",rule=\"api\",values=\"plan={plan}\"");
        let line = format!("gabion_rule_value_{name}_total{{{labels}}} {count}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
}

#[test]
fn the_rules_that_an_index_passes_over_still_count_as_left_out() {
    let of_path = |n| format!("name: r{n}, burst: 100, by: key, only_if: [{{path: '/r{n}/*'}}]");
    let rules = Vec::from_iter((0..12).map(of_path));
    let rules = Vec::from_iter(rules.iter().map(String::as_str));
    let limiter = builder(&rules).build().unwrap();
    for path in ["/r1/a", "/r1/b", "/R11/c", "/r2/d", "/other"] {
        assert!(limiter.check(&[("key", "k"), ("path", path)]).is_allowed());
    }
    let metrics = limiter.metrics();
    for (rule, count) in [(0, 5), (1, 3), (2, 4), (11, 4)] {
        let line = format!(r#"_left_out_total{{domain="d",rule="r{rule}",why="only_if"}} {count}"#);
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
}
