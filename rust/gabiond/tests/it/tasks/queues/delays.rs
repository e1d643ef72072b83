//! The rule option `delay`, through each port.

use std::time::{Duration, Instant};

use super::rates::{PORTS, Port};
use crate::adapter::protocol::metadata;
use crate::common::*;

/// A configuration whose rule `paced` has these options, and delays all but the first request.
fn config(options: &str, more_rules: &str) -> String {
    format!(
        "exact_timeout_min: 2m
drain_timeout: 2s
response_headers: always
json_bind: 127.0.0.1:0
forward_auth_bind: 127.0.0.1:0
forward_auth: {{trusted_proxies: [127.0.0.1], headers: {{api: x-api, tenant: x-tenant}}}}
limits:
- {{name: paced, domain: d, match: request, descriptors: [{{key: api}}], delay: 0, {options}}}
{more_rules}"
    )
}

/// The second request is delayed for an hour.
const HOURLY: &str = "rate: 1r/h, burst: 3";

/// Sends a call with a deadline of one second.
async fn hurried(member: &Member, text: &str) -> RateLimitResponse {
    let mut request = tonic::Request::new(call(text));
    // The header alone, because with `set_timeout` a stalled machine would fail the client.
    let timeout = "1S".parse().unwrap();
    request.metadata_mut().insert("grpc-timeout", timeout);
    let answer = member.client().await.should_rate_limit(request).await;
    answer.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_port_slows_a_burst_to_the_rate() {
    for port in PORTS {
        let member = Member::start(&config("rate: 5r/s, burst: 100", ""));
        let start = Instant::now();
        for _ in 0..4 {
            port.send(&member, "a", 1).await.assert_admitted().await;
        }
        let elapsed = start.elapsed();
        assert!(
            elapsed >= Duration::from_millis(590),
            "{port:?}: {elapsed:?}"
        );
    }
}

// spec: exa-17
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_delay_ends_before_the_deadline_and_a_denial_is_not_delayed() {
    let member = Member::start(&config(HOURLY, ""));
    assert_eq!(member.code("d api=v"), OK);
    for remaining in [1, 0] {
        let start = Instant::now();
        let answer = hurried(&member, "d api=v").await;
        assert!(start.elapsed() >= Duration::from_millis(900));
        assert_eq!(answer.overall_code(), OK);
        assert_eq!(answer.statuses[0].limit_remaining, remaining);
    }
    member.log_line("delay_cut_short").assert_contains("paced");
    assert_eq!(member.code("d api=v"), OVER);
    member.counts("paced").assert_fields("allowed=3 denied=1");
    let history = member.json("GET /history?key=v", 200).to_string();
    history.assert_contains("\"delayed\"");
}

#[test]
fn a_refund_and_a_dry_run_are_not_delayed() {
    let member = Member::start(&config(HOURLY, ""));
    member.hit("d api=v");
    let mut refund = call("d api=v*0");
    refund.descriptors[0].is_negative_hits = true;
    let answer = block_on(async { tokio::time::timeout(PATIENCE, member.evaluate(refund)).await });
    assert_eq!(answer.unwrap().overall_code(), OK);

    let member = Member::start(&config(&format!("{HOURLY}, mode: dry_run"), ""));
    assert_eq!([(); 3].map(|()| member.code("d api=v")), [OK; 3]);
}

// spec: que-14
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_delayed_call_holds_no_slot_and_its_response_describes_both_rules() {
    let slots = "- {name: few, domain: d, concurrency: 5, descriptors: [{key: k}]}";
    let member = Member::start(&config(HOURLY, slots));
    assert_eq!(member.code("d api=v"), OK);
    let mut client = member.client().await;
    let delayed = tokio::spawn(async move { client.should_rate_limit(call("d api=v k=a")).await });
    member.wait_state("/rules/0/counts/allowed", 2);
    assert_eq!(member.counts("few")["allowed"], 0);
    delayed.abort();

    let answer = hurried(&member, "d api=v k=a").await;
    let remaining = Vec::from_iter(answer.statuses.iter().map(|status| status.limit_remaining));
    assert_eq!((answer.overall_code(), remaining), (OK, vec![0, 4]));
    assert_eq!(headers(&answer)["x-ratelimit-remaining"], "0");
    assert!(metadata(&answer).contains_key("slot"));
    let admitted = member.metric("gabion_requests_total decision=allowed");
    assert_eq!(admitted, 2.0, "the call that was decided twice counts once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_caller_that_leaves_during_its_delay_gives_its_reservation_back() {
    let tokens = "- {name: tokens, domain: d, rate: 1r/d, burst: 9, reserve: true, expiry: 1h,
   descriptors: [{key: k}]}";
    let member = Member::start(&config(HOURLY, tokens));
    assert_eq!(member.code("d api=v"), OK);
    let mut client = member.client().await;
    let delayed = tokio::spawn(async move { client.should_rate_limit(call("d api=v k=a")).await });
    wait_for("the reservation", || member.left("d k=a*0") == 8);
    delayed.abort();
    wait_for("its return", || member.left("d k=a*0") == 9);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_that_stops_admits_its_delayed_calls() {
    let mut member = Member::start(&config(HOURLY, ""));
    member.log_line("make sure that the proxy's timeout is above the longest delay");
    assert_eq!(member.code("d api=v"), OK);
    let grpc = Port::Grpc.send(&member, "a", 1).await;
    let json = Port::Json.send(&member, "a", 1).await;
    member.wait_state("/rules/0/counts/allowed", 3);
    member.shut_down();
    grpc.assert_admitted().await;
    json.assert_admitted().await;
}
