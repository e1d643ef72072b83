//! Queues in running members: releases at other members, deadlines, hang-ups and stops.

use std::time::Duration;

use tokio::task::JoinHandle;

use crate::common::*;
use crate::protocol::metadata;

const RULES: &str = "exact_timeout_max: 2m
drain_timeout: 2s
limits:
- {name: few, domain: d, concurrency: 1, queue: {size: 2, timeout: 1h}, descriptors: [{key: k}]}
";

/// Starts a call that becomes the member's waiter with this number.
async fn waiter(member: &Member, number: u64) -> JoinHandle<RateLimitResponse> {
    let mut client = member.client().await;
    let task = tokio::spawn(async move {
        let answer = client.should_rate_limit(call("d k=a")).await;
        answer.unwrap().into_inner()
    });
    member.wait_state("/rules/0/queue/waiting", number);
    task
}

fn release(member: &Member, answer: &RateLimitResponse) {
    member.hit(&format!("d gabion_slot={}", metadata(answer)["slot"]));
}

// spec: que-1, que-2
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn members_take_turns_at_a_slot_that_any_of_them_releases() {
    let [one, other] = &cluster(RULES);
    for member in [one, other] {
        wait_for("the owners", || member.metric("gabion_exact_owners") == 2.0);
    }
    let mut answer = one.hit("d k=a");
    let [first, third] = [waiter(one, 1).await, waiter(one, 2).await];
    let second = waiter(other, 1).await;
    let refusal = one.expect("d k=a", "few 0 OVER");
    assert_eq!(metadata(&refusal)["queue"], "full");
    for next in [first, second, third] {
        release(other, &answer);
        answer = next.await.unwrap();
        assert_eq!(metadata(&answer)["queue"], "served");
    }
    let served = "gabion_rule_queue_requests_total domain=d,result=served,rule=few";
    assert_eq!([one, other].map(|member| member.metric(served)), [2.0, 1.0]);
    assert!(one.metric("gabion_rule_queue_wait_seconds_total domain=d,rule=few") > 0.0);
}

// spec: exa-17
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_call_is_denied_before_its_deadline_and_a_cancelled_one_leaves_the_queue() {
    let member = Member::start(RULES);
    let running = member.hit("d k=a");
    let cancelled = waiter(&member, 1).await;
    let mut hurried = tonic::Request::new(call("d k=a"));
    hurried.set_timeout(Duration::from_secs(6));
    let answer = member.client().await.should_rate_limit(hurried).await;
    let answer = answer.unwrap().into_inner();
    assert_eq!(answer.overall_code(), OVER);
    assert_eq!(metadata(&answer)["queue"], "timeout");
    member.log_line("queue_cut_short");
    cancelled.abort();
    member.wait_state("/rules/0/queue/waiting", 0);
    release(&member, &running);
    assert_eq!(member.code("d k=a"), OK);
}

// spec: que-9
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stop_answers_its_waiters() {
    let mut member = Member::start(RULES);
    assert_eq!(member.code("d k=a"), OK);
    let waiting = waiter(&member, 1).await;
    member.shut_down();
    assert_eq!(waiting.await.unwrap().overall_code(), OVER);
}

// spec: que-9
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_that_stops_takes_releases_while_calls_wait() {
    let mut member = Member::start(&RULES.replace("2s", "5m"));
    let running = member.hit("d k=a");
    let waiting = waiter(&member, 1).await;
    member.terminate();
    member.wait_state("/state", "draining");
    release(&member, &running);
    assert_eq!(metadata(&waiting.await.unwrap())["queue"], "served");
    member.kill();
}
