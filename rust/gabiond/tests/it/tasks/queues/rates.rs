//! Queues on rates, through each port. Quota takes minutes to accrue, so the tests refund it.

use gabion_testkit::raw::Connection;
use tokio::task::JoinHandle;

use crate::adapter::protocol::metadata;
use crate::common::*;

const MINUTE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Port {
    Grpc,
    Json,
    ForwardAuth,
}

pub(super) const PORTS: [Port; 3] = [Port::Grpc, Port::Json, Port::ForwardAuth];

/// A hit accrues every 15 minutes, so two fit into the timeout.
fn config(options: &str) -> String {
    format!(
        "exact_timeout_min: 2m
json_bind: 127.0.0.1:0
forward_auth_bind: 127.0.0.1:0
forward_auth: {{trusted_proxies: [127.0.0.1], headers: {{api: x-api, tenant: x-tenant}}}}
limits:
- {{name: vendor, domain: d, match: request, descriptors: [{{key: api}}], rate: 4r/h, {options},
   queue: {{size: 9, timeout: 40m, fair_by: tenant}}}}"
    )
}

/// A call that has been sent.
pub(super) enum Sent {
    Grpc(JoinHandle<RateLimitResponse>),
    Http(Connection),
}

impl Port {
    /// Forward auth has no costs, and ignores `hits`.
    pub(super) async fn send(self, member: &Member, tenant: &str, hits: u64) -> Sent {
        let (port, request) = match self {
            Port::Grpc => {
                let mut client = member.client().await;
                let call = call(&format!("d api=v,tenant={tenant}*{hits}"));
                let answer = async move { client.should_rate_limit(call).await.unwrap() };
                return Sent::Grpc(tokio::spawn(async { answer.await.into_inner() }));
            }
            Port::Json => ("json", json_request(tenant, hits)),
            Port::ForwardAuth => ("forward_auth", forward_auth_request(tenant)),
        };
        let mut connection = Connection::to(member.ports.get(port).unwrap()).unwrap();
        connection.send_raw(&request).unwrap();
        Sent::Http(connection)
    }

    /// Sends a call that becomes the member's waiter with this number.
    async fn waiter(self, member: &Member, tenant: &str, hits: u64, number: u64) -> Sent {
        member.wait_state("/rules/0/queue/waiting", number - 1);
        let sent = self.send(member, tenant, hits).await;
        member.wait_state("/rules/0/queue/waiting", number);
        sent
    }
}

fn json_request(tenant: &str, hits: u64) -> String {
    let entries = json!([{"key": "api", "value": "v"}, {"key": "tenant", "value": tenant}]);
    let descriptors = json!([{"entries": entries, "hitsAddend": hits}]);
    let body = json!({"domain": "d", "descriptors": descriptors}).to_string();
    let length = body.len();
    format!("POST /json HTTP/1.1\r\nhost: g\r\ncontent-length: {length}\r\n\r\n{body}")
}

fn forward_auth_request(tenant: &str) -> String {
    format!(
        "GET / HTTP/1.1\r\nhost: g\r\nx-forwarded-for: 192.0.2.1\r\nx-forwarded-method: GET\r\n\
         x-forwarded-uri: /\r\nx-api: v\r\nx-tenant: {tenant}\r\n\r\n"
    )
}

impl Sent {
    /// The wait that a denial names; `None` if the call was admitted.
    async fn denied_for_ms(self) -> Option<u64> {
        let mut connection = match self {
            Sent::Grpc(task) => {
                let answer = tokio::time::timeout(PATIENCE, task).await.unwrap().unwrap();
                if answer.overall_code() == OK {
                    return None;
                }
                return Some(metadata(&answer)["retry_after_ms"].parse().unwrap());
            }
            Sent::Http(connection) => connection,
        };
        let response = connection.receive().unwrap();
        if response.status == 200 {
            return None;
        }
        let Ok(body) = serde_json::from_str::<Value>(&response.body) else {
            return Some(response.number("retry-after-ms"));
        };
        let wait_ms = body["dynamicMetadata"]["retry_after_ms"].as_f64().unwrap();
        Some(wait_ms.to_string().parse().unwrap())
    }

    pub(super) async fn assert_admitted(self) {
        assert_eq!(self.denied_for_ms().await, None);
    }

    fn hang_up(self) {
        if let Sent::Grpc(task) = self {
            task.abort();
        }
    }
}

fn refund(member: &Member, hits: u64) {
    assert_eq!(member.code(&format!("d -api=v*{hits}")), OK);
}

// spec: que-10, que-11, que-12
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_port_queues_tenants_in_turn_and_refuses_what_would_time_out() {
    for port in PORTS {
        println!("{port:?}");
        let member = Member::start(&config("burst: 1"));
        port.send(&member, "noisy", 1).await.assert_admitted().await;
        let first = port.waiter(&member, "noisy", 1, 1).await;
        let third = port.waiter(&member, "noisy", 1, 2).await;
        let refused = port.send(&member, "noisy", 1).await;
        let wait_ms = refused.denied_for_ms().await.unwrap();
        assert!((40 * MINUTE_MS..=45 * MINUTE_MS).contains(&wait_ms));
        let second = port.waiter(&member, "quiet", 1, 3).await;
        for next in [first, second, third] {
            refund(&member, 1);
            next.assert_admitted().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_caller_that_hangs_up_frees_its_place_and_pays_nothing() {
    for port in PORTS {
        println!("{port:?}");
        let overdraft = "
- {name: spent, domain: d, match: request, descriptors: [{key: api}], rate: 9r/h, overdraft: true}";
        let member = Member::start(&(config("burst: 1") + overdraft));
        assert_eq!(member.code("d api=v"), OK);
        port.waiter(&member, "a", 1, 1).await.hang_up();
        let next = port.waiter(&member, "a", 1, 1).await;
        refund(&member, 1);
        next.assert_admitted().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_idle_timeout_closes_no_connection_whose_call_waits() {
    let server = "server: {keepalive_interval: off, idle_timeout: 1s, handshake_timeout: 1s}";
    let member = Member::start(&format!("{server}\n{}", config("burst: 1")));
    Port::Json
        .send(&member, "a", 1)
        .await
        .assert_admitted()
        .await;
    let first = Port::Json.waiter(&member, "a", 1, 1).await;
    let second = Port::ForwardAuth.waiter(&member, "a", 1, 2).await;
    // Together these last longer than a silent connection may.
    for _ in 0..3 {
        let mut idle = Connection::to(member.ports.get("json").unwrap()).unwrap();
        assert!(idle.receive().is_err());
    }
    for next in [first, second] {
        refund(&member, 1);
        next.assert_admitted().await;
    }
}

// spec: que-10, que-12
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_call_waits_for_its_whole_cost_and_one_above_the_limit_does_not_wait() {
    for port in [Port::Grpc, Port::Json] {
        println!("{port:?}");
        let member = Member::start(&config("burst: 2").replace("40m", "1h"));
        port.send(&member, "a", 2).await.assert_admitted().await;
        let large = port.waiter(&member, "a", 2, 1).await;
        let small = port.waiter(&member, "a", 1, 2).await;
        for call in ["d api=v*3", "d api=v*2 api=v"] {
            let denial = metadata(&member.hit(call));
            let is_final = !denial.contains_key("queue") && !denial.contains_key("retry_after_ms");
            assert!(denial["verdict"] == "denied" && is_final, "{denial:?}");
        }
        refund(&member, 1);
        refund(&member, 1);
        large.assert_admitted().await;
        member.wait_state("/rules/0/queue/waiting", 1);
        refund(&member, 1);
        small.assert_admitted().await;
    }
}

// spec: que-10
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_waiter_gets_what_a_reservation_did_not_use() {
    for port in PORTS {
        println!("{port:?}");
        let member = Member::start(&config("burst: 3, reserve: true"));
        let running = member.hit("d api=v*3");
        let waiter = port.waiter(&member, "a", 2, 1).await;
        member.hit(&format!("d gabion_slot={}*1", metadata(&running)["slot"]));
        waiter.assert_admitted().await;
    }
}

// spec: que-11
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_are_denied_as_soon_as_a_reservation_has_spent_their_quota() {
    for port in PORTS {
        println!("{port:?}");
        let member = Member::start(&config("burst: 3, reserve: true"));
        let running = member.hit("d api=v*3");
        let first = port.waiter(&member, "a", 1, 1).await;
        let second = port.waiter(&member, "b", 1, 2).await;
        member.hit(&format!("d gabion_slot={}*10", metadata(&running)["slot"]));
        // The bucket owes 7 hits beyond its burst, so the next fits in 8 times 15 minutes.
        for waiter in [first, second] {
            let wait_ms = waiter.denied_for_ms().await.unwrap();
            assert!((115 * MINUTE_MS..=120 * MINUTE_MS).contains(&wait_ms));
        }
    }
}

// spec: que-11
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_waiter_stays_if_its_quota_is_later_but_still_in_time() {
    let member = Member::start(&config("burst: 3, reserve: true"));
    let running = member.hit("d api=v*3");
    let small = Port::Json.waiter(&member, "a", 1, 1).await;
    let large = Port::Json.waiter(&member, "a", 3, 2).await;
    member.hit(&format!("d gabion_slot={}*4", metadata(&running)["slot"]));
    let wait_ms = large.denied_for_ms().await.unwrap();
    assert!((55 * MINUTE_MS..=60 * MINUTE_MS).contains(&wait_ms));
    refund(&member, 2);
    small.assert_admitted().await;
}

// spec: prc-1
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_call_whose_estimate_is_0_waits_for_its_turn() {
    let member = Member::start(&config("burst: 3, estimate: tenant"));
    let running = member.hit("d api=v,tenant=3");
    let waiter = Port::Json.waiter(&member, "0", 1, 1).await;
    member.hit(&format!("d gabion_slot={}*1", metadata(&running)["slot"]));
    waiter.assert_admitted().await;
}

// spec: que-12
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tenants_take_turns_across_members() {
    let [one, other] = &cluster(&config("burst: 1").replace("40m", "55m"));
    for member in [one, other] {
        member.wait_state("/rules/0/exact/active", true);
        member.wait_state("/rules/0/exact/owners", 2);
        member.wait_state("/rules/0/queue/fair/active", true);
    }
    assert_eq!(one.code("d api=v"), OK);
    let mut noisy = Vec::new();
    for (member, number) in [(one, 1), (other, 1), (one, 2)] {
        noisy.push(Port::Json.waiter(member, "noisy", 1, number).await);
    }
    let quiet = Port::Json.waiter(other, "quiet", 1, 2).await;
    let served = || {
        let counts = [one, other].map(|member| member.snapshot()["rules"][0]["queue"].clone());
        let counts = counts.iter().map(|queue| queue["served"].as_u64().unwrap());
        counts.sum::<u64>()
    };
    for count in 1..=2 {
        all_see([one, other], "d api=v", 0);
        refund(one, 1);
        wait_for("the next turn", || served() == count);
    }
    quiet.assert_admitted().await;
}

#[test]
fn replay_says_that_nothing_waits() {
    let line = "192.0.2.1 - - [01/Jan/2026:00:00:00 +0000] \"GET / HTTP/1.1\" 200 1\n";
    let policy = config("burst: 1").replace("key: api", "key: method");
    let dir = directory(&[("g.yaml", &policy), ("log", &line.repeat(3))]);
    let [policy, log] = ["g.yaml", "log"].map(|name| dir.0.join(name));
    let report = stdout(&["replay", "--config", text(&policy), text(&log)]);
    report.assert_contains_all(&["Denied 2 of 3", "nothing waits"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_http_caller_that_gives_up_is_reported() {
    for port in [Port::Json, Port::ForwardAuth] {
        let member = Member::start(&config("burst: 1"));
        member.log_line("make sure that the proxy's timeout is above the queue's");
        port.send(&member, "a", 1).await.assert_admitted().await;
        let waiting = port.waiter(&member, "a", 1, 1).await;
        let uptime_ms = || member.snapshot()["uptime_ms"].as_u64().unwrap();
        let since_ms = uptime_ms();
        wait_for("a wait worth reporting", || uptime_ms() > since_ms + 200);
        waiting.hang_up();
        member.log_line("queue_abandoned");
    }
}

#[test]
fn an_http_caller_that_states_its_timeout_is_denied_within_it() {
    let slots =
        "- {name: slots, domain: d, by: tenant, concurrency: 1, queue: {size: 9, timeout: 1h}}";
    let member = Member::start(&format!("{}\n{slots}", config("burst: 1")));
    assert_eq!(member.code("d api=v,tenant=a"), OK);
    let for_rate = [
        ("json", json_request("b", 1)),
        ("forward_auth", forward_auth_request("b")),
    ];
    let for_slot = ("json", json_request("a", 1).replace("api", "app"));
    for (port, request) in for_rate.into_iter().chain([for_slot]) {
        let request = request.replacen("\r\n", "\r\nGabion-Timeout-Ms: 300\r\n", 1);
        let mut connection = Connection::to(member.ports.get(port).unwrap()).unwrap();
        connection.send_raw(&request).unwrap();
        assert_eq!(connection.receive().unwrap().status, 429, "{request}");
    }
    member.log_line("queue_cut_short");
}

// spec: que-5
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_tenant_that_waits_for_its_own_limit_holds_up_no_other() {
    let queue = "queue: {size: 9, timeout: 1h}";
    for (shared, own) in [
        ("rate: 10r/s, burst: 1", "rate: 2r/h, burst: 2"),
        (
            "rate: 10r/s, burst: 1",
            "rate: 2r/h, burst: 2, queue_fair_by: user",
        ),
        (
            "concurrency: 3",
            "concurrency: 8, tiers: {by: tenant, rates: {hog: 2}}",
        ),
    ] {
        let member = Member::start(&format!(
            "exact_timeout_min: 2m
limits:
- {{name: own, domain: d, match: request, descriptors: [{{key: tenant}}], {own}, {queue}}}
- {{name: shared, domain: d, match: request, descriptors: [{{key: api}}], {shared}, {queue}}}"
        ));
        for _ in 0..2 {
            Port::Grpc
                .send(&member, "hog", 1)
                .await
                .assert_admitted()
                .await;
        }
        let waiting = Port::Grpc.waiter(&member, "hog", 1, 1).await;
        Port::Grpc
            .send(&member, "ann", 1)
            .await
            .assert_admitted()
            .await;
        waiting.hang_up();
    }
}

// spec: que-7
#[test]
fn the_dry_run_of_a_bucket_counts_what_its_queue_would_deny() {
    let config =
        config("burst: 1, mode: dry_run").replace("size: 9, timeout: 40m", "size: 2, timeout: 1h");
    let member = Member::start(&format!("dynamic_metadata: always\n{config}"));
    let verdicts = [(); 6].map(|()| metadata(&member.hit("d api=v"))["verdict"].clone());
    assert_eq!(verdicts[..3], ["allowed"; 3]);
    assert_eq!(verdicts[3..], ["would_deny"; 3]);
    refund(&member, 1);
    assert_eq!(metadata(&member.hit("d api=v"))["verdict"], "allowed");
}

// spec: que-10
#[test]
fn a_cost_above_the_burst_is_told_no_wait() {
    let member = Member::start(&config("burst: 4"));
    let denial = metadata(&member.hit("d api=v*5"));
    assert_eq!([&denial["verdict"], &denial["remaining"]], ["denied", "4"]);
    assert!(!denial.contains_key("retry_after_ms") && !denial.contains_key("on_share"));
}

// spec: que-5
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn of_two_shared_rates_the_larger_one_gives_the_turns() {
    let calls = "
- {name: calls, domain: d, match: request, descriptors: [{key: api}], rate: 3r/h, burst: 2,
   queue: {size: 9, timeout: 1h, fair_by: tenant}}";
    let member = Member::start(&(config("burst: 3") + calls));
    assert_eq!(member.code("d api=v*2"), OK);
    let _waiting = Port::Grpc.waiter(&member, "a", 2, 1).await;
    member.wait_state("/rules/1/queue/waiting", 0);
}

// spec: que-10
#[test]
fn the_descriptors_of_a_call_count_by_their_sum_in_a_queue_and_in_its_dry_run() {
    let member = Member::start(&config("burst: 4, reserve: true"));
    assert_eq!(member.code("d api=v*4 api=v*0"), OK);
    let member = Member::start(&config("burst: 4, mode: dry_run"));
    let answer = metadata(&member.hit("d api=v*3 api=v*3"));
    assert_eq!(answer["verdict"], "would_deny");
}
