//! Queues in running members: releases at other members, deadlines, hang-ups and stops.

mod delays;
mod rates;

use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::adapter::protocol::metadata;
use crate::common::*;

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

// spec: que-5
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_waiter_s_slots_on_one_key_must_fit_together_beside_a_peer_s() {
    let wide = "- {name: wide, domain: d, concurrency: 2, descriptors: [{key: w}]}";
    let [one, other] = &cluster(&format!("{RULES}{wide}"));
    for member in [one, other] {
        wait_for("the owners", || member.metric("gabion_exact_owners") == 2.0);
    }
    let running = one.hit("d k=a");
    let mut client = one.client().await;
    let waiter = tokio::spawn(async move { client.should_rate_limit(call("d k=a w=a w=a")).await });
    one.wait_state("/rules/0/queue/waiting", 1);
    assert_eq!(other.code("d w=a"), OK);
    wait_for("the peer's slot", || {
        one.json("GET /usage?rule=wide&entry=w=a", 200)["usage"][0]["used"] == 1
    });
    release(one, &running);
    assert_eq!(
        waiter.await.unwrap().unwrap().get_ref().overall_code(),
        OVER
    );
}

// spec: exa-17
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_call_is_denied_just_before_its_deadline_and_a_cancelled_one_leaves_the_queue() {
    let member = Member::start(RULES);
    let running = member.hit("d k=a");
    let cancelled = waiter(&member, 1).await;
    let mut hurried = tonic::Request::new(call("d k=a"));
    hurried.set_timeout(Duration::from_secs(6));
    let start = Instant::now();
    let answer = member.client().await.should_rate_limit(hurried).await;
    assert!(start.elapsed() > Duration::from_millis(5_500));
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

/// `change` must give three waiters a slot or more. With only one, they must keep their order.
async fn assert_waiters_follow(config: &str, change: impl FnOnce(&Member)) {
    let member = Member::start(config);
    assert_eq!(member.code("d k=a"), OK);
    let mut waiters = Vec::new();
    for number in 1..=3 {
        waiters.push(waiter(&member, number).await);
    }
    change(&member);
    for next in waiters {
        let answer = tokio::time::timeout(PATIENCE, next).await.unwrap().unwrap();
        assert_eq!(answer.overall_code(), OK);
        if metadata(&answer).contains_key("slot") {
            release(&member, &answer);
        }
    }
}

const QUEUED: &str = "domain: d, match: request, descriptors: [{key: k}], concurrency: 1, \
                      queue: {size: 9, timeout: 1h}";

// spec: que-8, ban-17
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_follow_the_ban_and_the_exemption_of_their_network() {
    for (route, code) in [("ban", OVER), ("exempt", OK)] {
        let member = Member::start(&format!("limits:\n- {{name: few, {QUEUED}}}"));
        assert_eq!(member.code("d k=a,remote_address=198.51.100.1"), OK);
        let mut client = member.client().await;
        let request = call("d k=a,remote_address=192.0.2.1");
        let waiting = tokio::spawn(async move { client.should_rate_limit(request).await });
        member.wait_state("/rules/0/queue/waiting", 1);
        member.post(&format!("/{route}?client=192.0.2.0/24&for=1h"));
        let answer = waiting.await.unwrap().unwrap().into_inner();
        assert_eq!(answer.overall_code(), code);
    }
}

// spec: que-8
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_follow_a_flag_and_an_exemption() {
    let config = format!(
        "flags: {{busy: {{default: on}}}}\nlimits:\n- {{name: few, {QUEUED}, if_flag: busy}}"
    );
    for command in [
        "/flags/busy?value=off",
        "/exempt?limiter=few&entry=k=a&for=1h",
    ] {
        assert_waiters_follow(&config, |member| _ = member.post(command)).await;
    }
}

// spec: que-8
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_follow_a_lookup_in_their_order() {
    let dir = Scratch::new();
    let list = dir.file("plans.txt", "a 1\n");
    let config = format!(
        "attributes: {{plan: {{lookup: {{from: k, file: {}}}}}}}
limits:\n- {{name: few, {QUEUED}, limit_from: plan}}",
        list.display()
    );
    let raise = |_: &Member| std::fs::rename(dir.file("next.txt", "a 2\n"), &list).unwrap();
    assert_waiters_follow(&config, raise).await;
}

#[test]
fn a_fair_by_that_cannot_work_is_refused_with_its_file_line_and_key() {
    let rule = "limits:\n- name: few\n  domain: d\n  descriptors: [{key: k}]\n  rate: 1r/s\n";
    for (queue, key) in [
        ("queue: {size: 5, fair_by: k}", "limits[0].queue"),
        ("queue: {size: 5, fair_by: ''}", "limits[0].queue.fair_by"),
        ("queue_fair_by: t\n  queue: 5", "limits[0].queue_fair_by"),
    ] {
        let error = check(&format!("{rule}  {queue}")).unwrap_err();
        error.assert_contains_all(&["g.yaml:6:", key]);
    }
}

// spec: que-15
#[test]
fn a_fair_by_that_no_waiter_has_is_reported_until_one_does() {
    let member = Member::start(
        "limits:
- {name: few, domain: d, match: request, descriptors: [{key: k}], concurrency: 1,
   queue: {size: 5, timeout: 20ms, fair_by: tenant}}",
    );
    assert_eq!(member.code("d k=a"), OK);
    for _ in 0..10 {
        member.wait_state("/rules/0/queue/fair/active", true);
        assert_eq!(member.code("d k=a,tennant=x"), OVER);
    }
    let warning = "rule few is not fair, because its waiters have no value for fair_by";
    member.log_line("queue_not_fair").assert_contains(warning);
    member.wait_state("/rules/0/queue/fair/reason", "no_values");
    let console = member.json("GET /ui/state", 200).to_string();
    console.assert_contains(warning);
    assert_eq!(member.code("d k=a,tenant=x"), OVER);
    member.wait_state("/rules/0/queue/fair/active", true);
    for _ in 0..100 {
        assert_eq!(member.code("d k=a"), OVER);
    }
    member.wait_state("/rules/0/queue/fair/reason", "no_values");
}
