//! Queues, and a cost for each rule, through the public API.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use gabion::{Guard, Limiter, QueueTime, RateLimitLayer};
use gabion_testkit::AssertText as _;
use gabion_testkit::wait::{PATIENCE, avoid_midnight, wait_for};
use tokio::task::{JoinHandle, JoinSet};
use tower_layer::Layer as _;
use tower_service::Service as _;

const ANN: &[(&str, &str)] = &[("user", "ann")];

fn policy(options: &str) -> String {
    format!("limits:\n- {{name: few, domain: d, descriptors: [{{key: user}}], {options}}}\n")
}

fn limiter(options: &str) -> Limiter {
    Limiter::builder(policy(options)).build().unwrap()
}

fn wait_until_queued(limiter: &Limiter, count: usize) {
    let series = format!("gabion_rule_queue_waiting{{domain=\"d\",rule=\"few\"}} {count}\n");
    wait_for(&series, || limiter.metrics().contains(&series));
}

fn assert_counted(limiter: &Limiter, result: &str, count: usize) {
    let labels = format!("domain=\"d\",rule=\"few\",result=\"{result}\"");
    let series = format!("gabion_rule_queue_requests_total{{{labels}}} {count}\n");
    limiter.metrics().assert_contains(&series);
}

/// Starts a request that becomes the waiter with this number. It yields its guard if admitted.
fn waiter(limiter: &Limiter, number: usize) -> JoinHandle<Option<Guard>> {
    let own = limiter.clone();
    let task = tokio::spawn(async move {
        let admission = own.check_async(ANN).await;
        admission.is_allowed().then(|| admission.into_guard())
    });
    wait_until_queued(limiter, number);
    task
}

// spec: que-1, que-4
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_are_served_in_order_and_one_that_is_dropped_frees_its_place() {
    let limiter = limiter("concurrency: 1, queue: {size: 3, timeout: 1h}");
    let running = limiter.check_async(ANN).await;
    assert_eq!(running.queue_time(), None);
    let [first, leaver, second] = [1, 2, 3].map(|number| waiter(&limiter, number));
    let refused = limiter.check_async(ANN).await;
    assert_eq!(refused.retry_after(), Some(Duration::from_secs(1)));
    assert!(limiter.check_async(&[("user", "bob")]).await.is_allowed());
    leaver.abort();
    wait_until_queued(&limiter, 2);
    let third = waiter(&limiter, 3);
    let mut guard = running.into_guard();
    for (next, left) in [(first, 2), (second, 1), (third, 0)] {
        drop(guard);
        guard = next.await.unwrap().unwrap();
        wait_until_queued(&limiter, left);
    }
    assert_counted(&limiter, "served", 3);
    assert_counted(&limiter, "full", 1);
}

// spec: que-4, que-5
#[tokio::test]
async fn a_waiter_that_times_out_is_denied_and_has_used_no_quota() {
    let rate = "- {name: rate, domain: d, descriptors: [{key: user}], rate: 1r/d, burst: 2}";
    let text = policy("concurrency: 1, queue: {size: 3, timeout: 80ms}") + rate;
    let limiter = Limiter::builder(text).build().unwrap();
    let running = limiter.check_async(ANN).await;
    for _ in 0..3 {
        let late = limiter.check_async(ANN).await;
        assert_eq!((late.is_allowed(), late.rule()), (false, Some("few")));
        assert!(late.queue_time().is_none_or(|time| time.as_millis() >= 79));
    }
    drop(running);
    let last = limiter.check_async(ANN).await;
    assert!(last.is_allowed());
    let over_rate = limiter.check_async(ANN).await;
    assert_eq!(
        (over_rate.rule(), over_rate.queue_time()),
        (Some("rate"), None)
    );
}

// spec: que-8
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reload_applies_to_the_requests_that_wait() {
    let limiter = limiter("concurrency: 1, queue: 5");
    let _running = limiter.check_async(ANN).await;
    let mut waiters = JoinSet::new();
    (1..=3).for_each(|number| _ = waiters.spawn(waiter(&limiter, number)));
    limiter.reload(policy("concurrency: 2, queue: 5")).unwrap();
    let _served = waiters
        .join_next()
        .await
        .unwrap()
        .unwrap()
        .unwrap()
        .unwrap();
    wait_until_queued(&limiter, 2);
    limiter.reload(policy("concurrency: 2")).unwrap();
    let rest = waiters.join_all().await;
    assert!(rest.into_iter().all(|guard| guard.unwrap().is_none()));
}

// spec: que-9
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_shutdown_ends_every_wait() {
    let limiter = limiter("concurrency: 1, queue: {size: 5, timeout: 1h}");
    let _running = limiter.check_async(ANN).await;
    let waiters = [1, 2].map(|number| waiter(&limiter, number));
    limiter.shutdown(PATIENCE);
    for waiter in waiters {
        assert!(waiter.await.unwrap().is_none());
    }
}

// spec: que-7
#[tokio::test]
async fn a_dry_run_tells_those_that_would_wait_from_those_that_would_be_refused() {
    let limiter = limiter("concurrency: 1, queue: 2, mode: dry_run");
    let mut all = Vec::new();
    for _ in 0..4 {
        all.push(limiter.check_async(ANN).await);
    }
    assert!(all.iter().all(|each| each.is_allowed()));
    let reports = all
        .iter()
        .map(|each| (each.queue_time(), each.would_deny()));
    let would_wait = (Some(Duration::ZERO), None);
    let expected = [(None, None), would_wait, would_wait, (None, Some("few"))];
    assert_eq!(Vec::from_iter(reports), expected);
    assert_counted(&limiter, "would_wait", 2);
    drop(all);
    (limiter.metrics()).assert_contains("gabion_rule_in_flight{domain=\"d\",rule=\"few\"} 0\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_crowd_across_members_is_served_whole_and_never_exceeds_an_exact_limit() {
    let text = policy("concurrency: 3, pace: exact, queue: {size: 40, timeout: 1h}");
    let members = crate::common::start_members(&text, 3, Duration::from_millis(50));
    let is_ready = |member: &Limiter| member.metrics().contains("gabion_exact_owners 3\n");
    wait_for("the owners", || members.iter().all(is_ready));
    let running = Arc::new(AtomicUsize::new(0));
    let mut requests = JoinSet::new();
    for member in members.iter().cycle().take(120) {
        let member = member.clone();
        let running = Arc::clone(&running);
        requests.spawn(async move {
            let admission = member.check_async(ANN).await;
            assert!(admission.is_allowed());
            let at_once = running.fetch_add(1, SeqCst) + 1;
            tokio::time::sleep(Duration::from_millis(2)).await;
            running.fetch_sub(1, SeqCst);
            at_once
        });
    }
    assert!(
        requests
            .join_all()
            .await
            .into_iter()
            .all(|count| count <= 3)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn threads_that_race_for_the_last_slot_wait_instead_of_failing() {
    let limiter = limiter("concurrency: 2, queue: {size: 6, timeout: 1h}");
    let mut clients = JoinSet::new();
    for limiter in std::iter::repeat_n(limiter, 8) {
        clients.spawn(async move {
            for _ in 0..100 {
                let admission = limiter.check_async(ANN).await;
                assert!(admission.is_allowed());
                tokio::task::yield_now().await;
            }
        });
    }
    clients.join_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_layer_holds_a_request_back_and_reports_its_wait() {
    let limiter = limiter("concurrency: 1, queue: {size: 1, timeout: 1h}");
    let running = limiter.check_async(ANN).await;
    let layer = RateLimitLayer::new(limiter.clone(), |_| [("user", "ann")]);
    let mut service = layer.layer(axum::routing::get(|| async { "hello" }));
    let response = tokio::spawn(service.call(Request::new(Body::empty())));
    wait_until_queued(&limiter, 1);
    drop(running);
    let response: Result<Response<_>, Infallible> = response.await.unwrap();
    let response = response.unwrap();
    assert_eq!(response.status(), 200);
    assert!(response.extensions().get::<QueueTime>().unwrap().0 > Duration::ZERO);
}

/// One slot for all, and a rule that delays each user's second request by an hour.
fn limiter_with_delay() -> Limiter {
    let text = "limits:
- {name: few, domain: d, match: request, descriptors: [{key: app}], concurrency: 1}
- {name: pace, domain: d, match: request, descriptors: [{key: user}], rate: 1r/h, burst: 2,
   delay: 0}";
    Limiter::builder(text).build().unwrap()
}

async fn assert_ann_is_delayed_without_the_slot(limiter: &Limiter) {
    let is_charged = || limiter.check_n(ANN, 0).remaining() == Some(0);
    wait_for("the delay", is_charged);
    let other = limiter.check_async(&[("app", "a"), ("user", "bob")]).await;
    assert!(other.is_allowed());
}

// spec: que-14
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_delayed_request_holds_no_slot() {
    let limiter = limiter_with_delay();
    let request = [("app", "a"), ("user", "ann")];
    assert!(limiter.check_async(&request).await.is_allowed());
    let own = limiter.clone();
    let delayed = tokio::spawn(async move { own.check_async(&request).await.is_allowed() });
    assert_ann_is_delayed_without_the_slot(&limiter).await;
    assert!(!delayed.is_finished());
}

// spec: que-14
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nor_does_one_in_the_layer() {
    let limiter = limiter_with_delay();
    let layer = RateLimitLayer::new(limiter.clone(), |_| [("app", "a"), ("user", "ann")]);
    let mut service = layer.layer(axum::routing::get(|| async { "hello" }));
    let first: Result<Response<_>, Infallible> = service.call(Request::new(Body::empty())).await;
    assert_eq!(first.unwrap().status(), 200);
    let delayed = tokio::spawn(service.call(Request::new(Body::empty())));
    assert_ann_is_delayed_without_the_slot(&limiter).await;
    assert!(!delayed.is_finished());
}

// spec: que-12
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_layer_serves_tenants_in_turn() {
    let limiter =
        limiter("match: request, concurrency: 1, queue: {size: 9, timeout: 1h, fair_by: team}");
    let running = limiter.check_async(ANN).await;
    let (sender, served) = std::sync::mpsc::channel();
    let mut responses = JoinSet::<Result<Response<_>, Infallible>>::new();
    for (number, team) in (1..).zip(["noisy", "noisy", "noisy", "quiet"]) {
        let layer =
            RateLimitLayer::new(limiter.clone(), move |_| [("user", "ann"), ("team", team)]);
        let sender = sender.clone();
        let handler = move || async move { sender.send(number).unwrap() };
        let mut service = layer.layer(axum::routing::get(handler));
        responses.spawn(service.call(Request::new(Body::empty())));
        wait_until_queued(&limiter, number);
    }
    drop(running);
    while responses.join_next().await.is_some() {}
    assert_eq!(Vec::from_iter(served.try_iter()), [1, 4, 2, 3]);
}

#[test]
fn a_queue_that_cannot_work_is_refused_with_its_line_and_key() {
    for (options, part) in [
        ("rate: 1r/s, burst: 5, delay: 0, queue: 5", "keep one"),
        ("rate: 1r/s, overdraft: true, queue: 5", "cannot wait"),
        (
            "rate: 9r/s, pace: strict, members: 2, queue: 5",
            "remove pace",
        ),
        ("rate: 1r/s, queue: {size: 5, fair_by: ''}", "queue.fair_by"),
        ("rate: 1r/s, queue: {size: 5, fair_by: user}", "rule's key"),
        ("rate: 1r/s, queue: {size: 5, fair_by: x}", "match: request"),
        ("rate: 1r/s, queue: {size: 5, fair_by: $x}", "variables"),
        ("rate: 1r/s, queue_fair_by: x", "may wait"),
        ("concurrency: 1, queue: {timeout: 5s}", "queue.size"),
        ("concurrency: 1, queue: {size: 10001}", "queue.size"),
        (
            "concurrency: 1, queue: {size: 1, timeout: 2h}",
            "queue.timeout",
        ),
        ("concurrency: 1, queue: {size: 1, timout: 2s}", "timeout"),
        ("concurrency: 1, queue: many", "waiting requests"),
        ("concurrency: 1, queue_timeout: 2s", "may wait"),
    ] {
        let error = Limiter::builder(policy(options)).build().unwrap_err();
        error.to_string().assert_contains(part);
        error.to_string().assert_contains(":2:");
    }
}

#[tokio::test]
async fn each_rule_has_its_own_estimate_and_cost_and_a_denial_charges_neither() {
    let text = "limits:
- {name: input, domain: d, descriptors: [{key: user}], rate: 9000r/d, reserve: true}
- {name: output, domain: d, descriptors: [{key: user}], rate: 1000r/d, reserve: true}
- {name: calls, domain: d, descriptors: [{key: user}], rate: 9999r/d}";
    avoid_midnight(120);
    let limiter = Limiter::builder(text).build().unwrap();
    let fits = async |input, output| {
        let estimates = [("input", input), ("output", output)];
        let admission = limiter.reserve_each(ANN, &estimates).await;
        let is_allowed = admission.is_allowed();
        admission.settle(0);
        is_allowed
    };
    let estimates = [("input", 4_000), ("output", 800)];
    let call = limiter.reserve_each(ANN, &estimates).await;
    for _ in 0..3 {
        let denied = limiter.reserve_each(ANN, &estimates).await;
        assert_eq!(
            (denied.is_allowed(), denied.rule()),
            (false, Some("output"))
        );
    }
    call.settle_each(&[("output", 150)]);
    let found = [
        fits(5_000, 850).await,
        fits(5_001, 1).await,
        fits(1, 851).await,
    ];
    assert_eq!(found, [true, false, false]);
}
