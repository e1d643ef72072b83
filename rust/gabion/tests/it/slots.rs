//! `concurrency`, `reserve` and large budgets through the public API. No window ends during a test.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{Request, Response};
use gabion::{Families, Guard, Limiter, RateLimitLayer, ResponseBody};
use gabion_testkit::AssertText as _;
use gabion_testkit::wait::{PATIENCE, avoid_midnight, wait_for};
use http_body_util::{BodyExt as _, Empty, Full};
use tokio::task::JoinSet;
use tower_layer::Layer as _;
use tower_service::Service;

const POLICY: &str = "limits:
- {name: one, domain: d, descriptors: [{key: one}], concurrency: 1}
- {name: ten, domain: d, descriptors: [{key: ten}], concurrency: 10, pace: exact}
- {name: rate, domain: d, descriptors: [{key: rate}], rate: 1r/d, burst: 3}
- {name: trial, domain: d, descriptors: [{key: trial}], concurrency: 1, mode: dry_run}
- {name: tiered, domain: d, match: request, descriptors: [{key: user}], concurrency: 1,
   tiers: {by: plan, rates: {gold: 3}}, except_if: [{plan: staff}]}
- {name: tokens, domain: d, descriptors: [{key: tokens}], rate: 10000r/d, reserve: true,
   pace: exact}
- {name: bytes, domain: d, descriptors: [{key: bytes}], rate: 5TB/d, overdraft: false}";

fn alone() -> Limiter {
    avoid_midnight(120);
    Limiter::builder(POLICY).build().unwrap()
}

/// A denial takes `least`, and nothing is decided for want of an answer.
fn cluster(members: usize, least: Duration) -> Vec<Limiter> {
    avoid_midnight(120);
    let all = crate::common::start_members(POLICY, members, least);
    let is_exact = |member: &Limiter| {
        let metrics = member.metrics();
        metrics.contains(&format!("gabion_exact_owners {members}\n"))
            && metrics.contains("gabion_rule_exact{domain=\"d\",rule=\"ten\"} 1\n")
    };
    wait_for("exact rules", || all.iter().all(is_exact));
    all
}

/// The guards of the requests that are admitted, of some that are sent to all members at once.
async fn burst(all: &[Limiter], requests: usize, key: &'static str, estimate: u64) -> Vec<Guard> {
    let mut checks = JoinSet::new();
    for member in all.iter().cycle().take(requests) {
        let member = member.clone();
        checks.spawn(async move {
            let admission = member.reserve(&[(key, "k")], estimate).await;
            admission.is_allowed().then(|| admission.into_guard())
        });
    }
    checks.join_all().await.into_iter().flatten().collect()
}

fn header(decision: &gabion::Decision<'_>, wanted: &str) -> String {
    let mut found = String::new();
    decision.headers(Families::ALL, |name, value| {
        found.extend((name == wanted).then(|| String::from_utf8_lossy(value)));
    });
    found
}

// spec: slt-3
#[tokio::test]
async fn slots_and_rates_are_taken_together_or_not_at_all() {
    let limiter = alone();
    let both: &[&[(&str, &str)]] = &[&[("one", "k")], &[("rate", "k")]];
    for left in (0..3).rev() {
        let first = limiter.check_descriptors_async(both, 1).await;
        assert_eq!(
            header(&first, "RateLimit-Policy").contains("concurrent-requests"),
            first.rule() == Some("one")
        );
        assert!(first.is_allowed() && !limiter.check_descriptors_async(both, 1).await.is_allowed());
        assert_eq!(limiter.check_n(both[1], 0).remaining(), Some(left));
        limiter
            .metrics()
            .assert_contains("gabion_rule_in_flight{domain=\"d\",rule=\"one\"} 1\n");
    }
    let denied = limiter.check_descriptors_async(both, 1).await;
    assert_eq!((denied.is_allowed(), denied.rule()), (false, Some("rate")));
    assert!(limiter.check_async(both[0]).await.is_allowed());
}

#[tokio::test]
async fn dry_runs_tiers_and_conditions_apply_to_slots() {
    let limiter = alone();
    let first = limiter.check_async(&[("trial", "k")]).await;
    let second = limiter.check_async(&[("trial", "k")]).await;
    assert_eq!(
        (first.would_deny(), second.would_deny(), second.is_allowed()),
        (None, Some("trial"), true)
    );
    for (plan, admitted) in [("free", 1), ("gold", 3), ("staff", 6)] {
        let mut held = Vec::new();
        for _ in 0..6 {
            held.push(limiter.check_async(&[("user", plan), ("plan", plan)]).await);
        }
        assert_eq!(
            held.iter().filter(|each| each.is_allowed()).count(),
            admitted,
            "{plan}"
        );
    }
}

#[tokio::test]
async fn a_reload_keeps_slots_and_settles_reservations_under_the_moved_rule() {
    let limiter = alone();
    let slot = limiter.check_async(&[("one", "k")]).await;
    let call = limiter.reserve(&[("tokens", "k")], 9_000).await;
    let first = "limits:\n- {name: new, domain: d, descriptors: [{key: new}], rate: 1r/s}";
    let raised = POLICY.replace("concurrency: 1}", "concurrency: 2}");
    limiter.reload(raised.replace("limits:", first)).unwrap();
    assert_eq!(
        burst(std::slice::from_ref(&limiter), 3, "one", 0)
            .await
            .len(),
        1
    );
    drop(slot);
    assert_eq!(
        burst(std::slice::from_ref(&limiter), 3, "one", 0)
            .await
            .len(),
        2
    );
    call.settle(70);
    assert_eq!(
        limiter.check_n(&[("tokens", "k")], 0).remaining(),
        Some(9_930)
    );
}

// spec: slt-8
#[tokio::test]
async fn a_reservation_is_charged_its_cost_or_else_its_estimate() {
    let limiter = alone();
    let key = [("tokens", "k")];
    drop(limiter.reserve(&key, 1_000).await);
    assert_eq!(limiter.check_n(&key, 500).remaining(), Some(8_500));
    assert!(limiter.reserve(&key, 10_001).await.never_fits());
    limiter.reserve(&key, 8_501).await.settle(1);
    limiter.reserve(&key, 8_500).await.settle(20_000);
    assert!(!limiter.reserve(&key, 0).await.is_allowed());
    assert_eq!(limiter.counts("tokens").unwrap().hits, 21_500);
}

#[tokio::test]
async fn a_request_that_is_running_at_a_shutdown_pays_its_estimate_once() {
    avoid_midnight(120);
    let disk = gabion_testkit::Scratch::new();
    let start = || {
        let builder = Limiter::builder(POLICY).state_file(disk.0.join("state"));
        builder.build().unwrap()
    };
    let key = [("tokens", "k")];
    let limiter = start();
    let running = limiter.reserve(&key, 1_000).await;
    for _ in 0..20 {
        limiter.reserve(&key, 100).await.settle(1);
    }
    assert!(limiter.shutdown(PATIENCE));
    running.settle(5_000);
    assert_eq!(limiter.counts("tokens").unwrap().hits, 1_020);
    assert_eq!(start().check_n(&key, 1).remaining(), Some(8_979));
}

// spec: slt-7, slt-8
#[tokio::test]
async fn a_cluster_grants_exactly_the_slots_and_reservations_that_fit() {
    let all = cluster(4, Duration::from_secs(2));
    assert_eq!(burst(&all, 100, "ten", 0).await.len(), 10);
    let calls = burst(&all, 200, "tokens", 1_000).await;
    assert_eq!(calls.len(), 10);
    calls
        .into_iter()
        .zip(1..)
        .for_each(|(call, n)| call.settle(n * 10));
    let has_all =
        |member: &Limiter| member.check_n(&[("tokens", "k")], 0).remaining() == Some(9_450);
    wait_for("the settled costs", || all.iter().all(has_all));
    assert_eq!(burst(&all, 20, "tokens", 1_050).await.len(), 9);
}

// spec: slt-6
#[tokio::test]
async fn a_client_that_hops_between_members_is_never_denied() {
    let all = cluster(3, PATIENCE);
    for (n, member) in all.iter().cycle().take(90).enumerate() {
        let admission = member.check_async(&[("one", "k")]).await;
        assert!(admission.is_allowed(), "request {n}");
        let next = &all[(n + 1) % 3];
        let is_known = || next.check_n(&[("one", "k")], 0).remaining() == Some(0);
        wait_for("the gauge", || n % 2 == 0 || is_known());
    }
}

// spec: bud-1, bud-2
#[test]
fn a_budget_beyond_32_bits_is_exact_to_the_hit() {
    let limiter = alone();
    let key = [("bytes", "k")];
    let mut left = 5_000_000_000_000u64;
    let mut state = 1u64;
    while left > 0 {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let hits = (state >> 24 >> (state >> 58)).min(left + 1).min(left * 2) % (left + 2);
        let decision = limiter.check_n(&key, hits);
        assert_eq!(decision.is_allowed(), hits <= left, "{hits} of {left}");
        if decision.is_allowed() {
            left -= hits;
            assert_eq!(header(&decision, "X-RateLimit-Remaining"), left.to_string());
        }
        assert_eq!(header(&decision, "X-RateLimit-Limit"), "5000000000000");
        assert_eq!(decision.limit(), Some(u32::MAX));
    }
    assert!(!limiter.check(&key).is_allowed());
}

/// Responds with what the function makes.
struct Reply<B>(fn() -> B);

impl<B> Service<Request<()>> for Reply<B> {
    type Response = Response<B>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<B>, Infallible>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Infallible>> {
        Ok(()).into()
    }

    fn call(&mut self, _: Request<()>) -> Self::Future {
        std::future::ready(Ok(Response::new(self.0())))
    }
}

async fn holds_until_the_body_ends<M: Clone, B>(body: fn() -> B)
where
    B: ResponseBody<M, Output: Send + 'static> + Send + 'static,
{
    let layer = RateLimitLayer::<_, M>::new(alone(), |_| [("one", "k")]);
    let mut service = layer.layer(Reply(body));
    let streaming = service.call(Request::new(())).await.unwrap().into_body();
    assert_eq!(service.call(Request::new(())).await.unwrap().status(), 429);
    drop(streaming);
    drop(service.call(Request::new(()))); // a client that leaves before the response
    assert_eq!(service.call(Request::new(())).await.unwrap().status(), 200);
}

#[tokio::test]
async fn the_layer_holds_a_slot_until_the_body_ends() {
    holds_until_the_body_ends(|| Body::from("text")).await;
    holds_until_the_body_ends(|| Full::<Bytes>::from("text").boxed()).await;
    holds_until_the_body_ends(Empty::<Bytes>::new).await;
    #[cfg(feature = "tonic")]
    holds_until_the_body_ends(|| tonic::body::Body::new(Full::<Bytes>::from("text"))).await;
}
