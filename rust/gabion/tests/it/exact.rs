//! `pace: exact` through the public API, on real members. No window ends during a test.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::routing::get;
use gabion::{Limiter, RateLimitLayer};
use gabion_testkit::wait::{PATIENCE, wait_for};
use tokio::task::JoinSet;
use tower_service::Service;

const POLICY: &str = "limits:
- {name: window, domain: d, descriptors: [{key: window}], rate: 5r/d, window: 2d, bucket: 1d,
   pace: exact}
- {name: bucket, domain: d, descriptors: [{key: bucket}], rate: 1r/d, burst: 5, pace: exact}
- {name: login, domain: d, match: request, descriptors: [{key: user}], rate: 1r/d, burst: 5,
   pace: exact, charge: {after: response, status: [401]}}";

/// Members that wait for owners however busy the machine is.
fn cluster(members: usize) -> Vec<Limiter> {
    let all = crate::common::start_members(POLICY, members, PATIENCE);
    await_owners(&all, members);
    all
}

fn await_owners(all: &[Limiter], owners: usize) {
    let is_exact = |member: &Limiter| {
        let metrics = member.metrics();
        metrics.contains(&format!("gabion_exact_owners {owners}\n"))
            && metrics.contains("gabion_rule_exact{domain=\"d\",rule=\"login\"} 1\n")
    };
    wait_for("exact rules", || all.iter().all(is_exact));
}

/// Sends requests to all members at once, and returns how many were allowed.
async fn burst(all: &[Limiter], requests: usize, keys: &[(&'static str, &'static str)]) -> usize {
    let mut checks = JoinSet::new();
    for member in all.iter().cycle().take(requests) {
        let member = member.clone();
        let keys = keys.to_vec();
        checks.spawn(async move {
            let descriptors = Vec::from_iter(keys.iter().map(std::slice::from_ref));
            let checked = member.check_descriptors_async(&descriptors, 1).await;
            usize::from(checked.is_allowed())
        });
    }
    checks.join_all().await.into_iter().sum()
}

fn asked(all: &[Limiter]) -> u64 {
    let pages = String::from_iter(all.iter().map(Limiter::metrics));
    let lines = pages.lines();
    let lines = lines.filter(|line| line.starts_with("gabion_exact_decisions_total{"));
    let count = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    lines.map(count).sum()
}

#[tokio::test]
async fn a_parallel_burst_gets_exactly_the_limit() {
    let all = cluster(4);
    assert_eq!(burst(&all, 64, &[("window", "k")]).await, 10);
    assert_eq!(burst(&all, 64, &[("bucket", "k")]).await, 5);

    let knows = |member: &Limiter| member.check_n(&[("bucket", "k")], 0).remaining() == Some(0);
    wait_for("replication", || all.iter().all(knows));
    let before = asked(&all);
    assert_eq!(burst(&all, 500, &[("bucket", "k")]).await, 0);
    assert_eq!(asked(&all), before, "a flood asks no owner");
}

#[tokio::test]
async fn a_request_that_one_owner_denies_costs_nothing_at_the_other() {
    let all = cluster(3);
    let both = [("window", "k"), ("bucket", "k")];
    assert_eq!(burst(&all, 40, &both).await, 5);
    assert_eq!(burst(&all, 40, &both[..1]).await, 5);
}

#[tokio::test]
async fn logins_in_flight_count_until_their_outcome_is_known() {
    let all = cluster(3);
    let mut running = Vec::new();
    for member in all.iter().cycle().take(5) {
        running.push(member.check_async(&[("user", "ann")]).await);
    }
    assert!(running.iter().all(|attempt| attempt.is_allowed()));
    // The sixth waits, and takes the place of one that succeeds.
    let succeed = async { running.pop().unwrap().finish(200) };
    let (sixth, ()) = tokio::join!(all[0].check_async(&[("user", "ann")]), succeed);
    assert!(sixth.is_allowed());
    running.push(sixth);
    let fail = async { running.drain(..).for_each(|attempt| attempt.finish(401)) };
    let (seventh, ()) = tokio::join!(all[1].check_async(&[("user", "ann")]), fail);
    assert!(seventh.retry_after() > Some(Duration::from_secs(80_000)));
}

#[tokio::test]
async fn the_layer_of_a_lone_limiter_counts_logins_in_flight() {
    let limiter = Limiter::builder(POLICY).exact_timeout(PATIENCE, PATIENCE);
    let limiter = limiter.build().unwrap();
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let (open, gate) = tokio::sync::watch::channel(false);
    let login = move || {
        let started = started.clone();
        let mut gate = gate.clone();
        async move {
            started.send(()).unwrap();
            gate.wait_for(|open| *open).await.unwrap();
            StatusCode::UNAUTHORIZED
        }
    };
    let layer = RateLimitLayer::new(limiter, |_| [("user", "ann")]);
    let mut app = Router::new().route("/", get(login)).layer(layer);
    let mut calls = JoinSet::new();
    for _ in 0..20 {
        calls.spawn(app.call(Request::new(Body::empty())));
    }
    for _ in 0..5 {
        starts.recv().await.unwrap();
    }
    open.send_replace(true);
    let responses = calls.join_all().await.into_iter();
    let denied = responses.filter(|r| r.as_ref().unwrap().status() == 429);
    assert_eq!(denied.count(), 15);
    assert!(starts.try_recv().is_err(), "no denied request was served");
}

#[tokio::test]
async fn keys_stay_exact_when_their_owner_leaves() {
    let mut all = cluster(3);
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    for key in keys {
        assert_eq!(burst(&all, 6, &[("window", key)]).await, 6);
    }
    assert!(all.pop().unwrap().shutdown(PATIENCE));
    for key in keys {
        assert_eq!(burst(&all, 20, &[("window", key)]).await, 4, "{key}");
    }
}

#[tokio::test]
async fn a_member_without_gossip_decides_locally_and_counts_that() {
    let all = cluster(1);
    assert!(all[0].shutdown(PATIENCE));
    assert_eq!(burst(&all, 8, &[("bucket", "k")]).await, 5);
    let metrics = all[0].metrics();
    assert!(metrics.contains("gabion_exact_decisions_total{result=\"no_owner\"} 5\n"));
}

#[tokio::test]
async fn a_lone_limiter_asks_about_a_queue_only_when_its_quota_is_spent() {
    let policy = "limits:
- {name: queued, by: user, rate: 1r/d, burst: 2, queue: {size: 5, timeout: 1h}}
- {name: failures, by: user, rate: 1000r/d, burst: 1000, charge: {after: response, status: [401]}}
- {name: tokens, by: user, rate: 1000r/d, burst: 1000, estimate: 4}";
    let all = [Limiter::builder(policy).build().unwrap()];
    for remaining in [1, 0] {
        let admission = all[0].check_async(&[("user", "ann")]).await;
        assert_eq!(admission.remaining(), Some(remaining));
        admission.finish(401);
    }
    assert_eq!(asked(&all), 0);
    // The queue, which cannot serve it within an hour, is what denies the third request.
    let refused = all[0].check_async(&[("user", "ann")]).await;
    assert_eq!(refused.rule(), Some("queued"));
    assert!(!refused.is_allowed() && refused.queued().is_some());
}
