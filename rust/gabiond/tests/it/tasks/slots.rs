//! Slots and reservations in running members: ids, releases, expiry and cancelled calls.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::adapter::protocol::metadata;
use crate::common::*;

const RULES: &str = "json_bind: 127.0.0.1:0
exact_timeout_max: 2m
limits:
- {name: one, domain: d, concurrency: 1, pace: fast, descriptors: [{key: one}]}
- {name: two, domain: d, concurrency: 2, pace: exact, descriptors: [{key: two}]}
- {name: few, domain: d, concurrency: 1, pace: fast, descriptors: [{key: both}]}
- {name: late, domain: d, rate: 100r/mo, reserve: true, pace: fast, descriptors: [{key: both}]}
- {name: brief, domain: d, concurrency: 1, expiry: 200ms, pace: fast, descriptors: [{key: brief}]}
- {name: guess, domain: d, rate: 100r/mo, reserve: true, expiry: 200ms, pace: fast,
   descriptors: [{key: guess}]}
- {name: tokens, domain: d, rate: 10000r/mo, reserve: true, pace: exact,
   descriptors: [{key: tokens}]}
";

fn slot(answer: &RateLimitResponse) -> Option<String> {
    let slot = metadata(answer).remove("slot");
    assert_eq!(slot.is_some(), answer.overall_code() == OK, "{answer:?}");
    slot
}

/// Whether the slot was open. `cost` is empty, or `*HITS`.
fn release(member: &Member, id: &str, cost: &str) -> bool {
    let answer = member.hit(&format!("d gabion_slot={id}{cost}"));
    assert_eq!(answer.overall_code(), OK);
    !metadata(&answer).contains_key("slots_unknown")
}

fn connected<const N: usize>(more: &str) -> [Member; N] {
    let members = cluster(&format!("{more}{RULES}"));
    for member in &members {
        wait_for("exact rules", || {
            let exact = member.snapshot()["rules"][1]["exact"].take();
            exact["active"] == true && exact["owners"] == N
        });
    }
    members
}

// spec: slt-13
#[test]
fn an_estimate_of_0_that_skips_a_concurrency_rule_is_logged_but_a_read_is_not() {
    let member = Member::start(RULES);
    member.hit("d one=a*0");
    member.hit("d both=a*0");
    member.log_line("slot_not_taken").assert_contains("few");
}

// spec: slt-9
#[test]
fn a_release_that_is_unknown_or_repeated_frees_nothing() {
    let member = Member::start(RULES);
    let first = slot(&member.hit("d one=a")).unwrap();
    assert!(release(&member, &first, ""));
    let second = slot(&member.hit("d one=a")).unwrap();
    for id in [&*first, "", "nonsense", &"0".repeat(32), &"é".repeat(16)] {
        assert!(!release(&member, id, ""), "{id}");
        let denial = member.expect("d one=a", "one 0 OVER");
        assert_eq!((slot(&denial), limit(&denial)), (None, (1, Unit::Unknown)));
    }
    member.log_line("a release changed nothing");
    let state = member.snapshot();
    assert_eq!(
        state["slots"]["leases"],
        json!({"released": 1, "expired": 0, "unknown": 5})
    );
    assert_eq!(
        (&state["rules"][0]["kind"], &state["rules"][0]["in_flight"]),
        (&json!("concurrency"), &json!(1))
    );
    assert_eq!(state["decisions"]["unmatched_descriptors"], 0);
    stdout(&[
        "explain",
        "--member",
        &member.admin.to_string(),
        "d",
        "one=a",
    ])
    .assert_contains("every slot is in use");
    assert!(release(&member, &second.to_uppercase(), ""));
    assert_eq!(
        member.metric("gabion_rule_in_flight domain=d,rule=one"),
        0.0
    );
}

#[test]
fn the_entries_of_a_release_may_come_in_any_order() {
    let member = Member::start(RULES);
    for entries in ["status=200,gabion_slot=ID", "gabion_slot=ID,status=200"] {
        let id = slot(&member.hit("d one=a")).unwrap();
        member.hit(&format!("d {}", entries.replace("ID", &id)));
        assert_eq!(member.snapshot()["rules"][0]["in_flight"], 0, "{entries}");
    }
}

#[test]
fn a_call_with_0_hits_holds_nothing_and_can_still_report_a_cost() {
    let member = Member::start(&format!("{RULES}observe: {{sample: 1}}\n"));
    let id = slot(&member.hit("d both=a*0")).unwrap();
    assert_eq!(member.snapshot()["rules"][2]["in_flight"], 0);
    assert_eq!([0; 2].map(|_| member.code("d both=a")), [OK, OVER]);
    assert_eq!(
        member.json("GET /keys?rule=few", 200)["rules"][0]["keys"][0]["used"],
        1
    );
    let reset = member.post("/reset?limiter=few&entry=both%3Da").to_string();
    reset.assert_contains("requests in flight keep their slots");
    member.hit(&format!("d*30 gabion_slot={id}"));
    assert_eq!(
        member.json("GET /keys?rule=late", 200)["rules"][0]["keys"][0]["used"],
        30 + 1
    );
}

// spec: slt-9
#[test]
fn a_lease_that_expires_pays_its_estimate_and_a_late_cost_corrects_that_once() {
    let member = Member::start(RULES);
    let requests = ["d brief=a", "d guess=a*60", "d guess=b*60", "d guess=c*60"];
    let [_, ids @ ..] = requests.map(|text| slot(&member.hit(text)).unwrap());
    member.wait_state("/slots/leases/expired", 4);
    member.log_line("a slot was not released before its expiry");
    assert_eq!(member.code("d brief=a"), OK);
    let left = || ["a", "b", "c"].map(|key| member.left(&format!("d guess={key}*0")));
    assert_eq!(left(), [40; 3]);
    for (id, cost) in ids.iter().zip(["*50", "*75", ""]) {
        assert_eq!([0; 2].map(|_| release(&member, id, cost)), [true, false]);
    }
    assert_eq!(left(), [50, 25, 40]);
    member
        .log_line("slot_unknown")
        .assert_contains("total_cost=50");
}

// spec: slt-9, state-11
#[test]
fn an_expired_lease_pays_once_through_a_restart() {
    let disk = Scratch::new();
    let path = disk.0.join("state");
    let config = format!("storage: {{state_file: {path:?}}}\n{RULES}");
    let mut member = Member::start(&config);
    let paid = slot(&member.hit("d guess=a*60")).unwrap();
    member.wait_state("/slots/leases/expired", 1);
    // This lease is saved while it is open, unless the stop is slow, and expires after that.
    slot(&member.hit("d guess=b*30")).unwrap();
    member.shut_down();
    let member = Member::start(&config);
    slot(&member.hit("d brief=a")).unwrap();
    wait_for("a later lease's expiry", || member.code("d brief=a") == OK);
    all_see([&member], "d guess=b", 70);
    assert_eq!(member.left("d guess=a*0"), 40);
    assert!(release(&member, &paid, "*75"));
    assert_eq!(member.left("d guess=a*0"), 25);
}

// spec: slt-9, slt-12
#[test]
fn the_heir_of_an_expired_lease_refunds_what_its_estimate_exceeded() {
    let [mut issuer, heir] = connected("");
    let id = slot(&issuer.hit("d guess=a*60")).unwrap();
    issuer.wait_state("/slots/leases/expired", 1);
    issuer.shut_down();
    all_see([&heir], "d guess=a", 40);
    assert!(release(&heir, &id, "*10"));
    assert_eq!(heir.left("d guess=a*0"), 90);
}

// spec: slt-12, state-11
#[test]
fn a_lone_member_keeps_its_leases_over_a_restart() {
    let disk = Scratch::new();
    let config = format!(
        "storage: {{state_file: {:?}}}\n{RULES}",
        disk.0.join("state")
    );
    let mut member = Member::start(&config);
    let id = slot(&member.hit("d both=a*60")).unwrap();
    member.shut_down();
    let member = Member::start(&config);
    assert_eq!(member.code("d both=a"), OVER);
    assert_eq!([0; 2].map(|_| release(&member, &id, "*70")), [true, false]);
    assert_eq!(
        [31, 30].map(|hits| member.code(&format!("d both=a*{hits}"))),
        [OVER, OK]
    );
}

// spec: slt-12
#[test]
fn a_lease_is_charged_its_cost_by_a_member_whose_rule_no_longer_reserves() {
    let disk = Scratch::new();
    let path = disk.0.join("state");
    let config = format!("storage: {{state_file: {path:?}}}\n{RULES}");
    let mut member = Member::start(&config);
    let id = slot(&member.hit("d both=a*60")).unwrap();
    member.shut_down();
    let member = Member::start(&config.replace("100r/mo, reserve: true, d", "100r/mo, d"));
    assert!(release(&member, &id, "*70"));
    assert_eq!(member.code("d both=a*31"), OVER);
    assert_eq!(member.code("d both=a*30"), OK);
}

// spec: slt-8
#[test]
fn a_saved_lease_is_charged_at_the_rate_that_its_tier_has_after_the_restart() {
    let disk = Scratch::new();
    let path = disk.0.join("state");
    let config = |rate: &str| {
        format!(
            "storage: {{state_file: {path:?}}}
limits:
- {{name: tokens, domain: d, match: request, rate: 10r/y, burst: 10, reserve: true,
   descriptors: [{{key: user}}], tiers: {{by: plan, rates: {{pro: {rate}}}}}}}
"
        )
    };
    for (rate, burst) in [("800r/y", 800), ("100r/y", 100)] {
        let request = |hits: u64| format!("d user={burst},plan=pro*{hits}");
        let mut member = Member::start(&config("200r/y"));
        let id = slot(&member.hit(&request(10))).unwrap();
        member.shut_down();
        let mut member = Member::start(&config(rate));
        assert!(release(&member, &id, "*70"));
        assert_eq!(member.left(&request(0)), burst - 70, "{rate}");
        member.shut_down();
    }
}

// spec: slt-12, state-11
#[test]
fn a_release_finds_its_lease_after_all_members_have_stopped() {
    let disk = Scratch::new();
    let start = |name: &str| {
        let path = disk.0.join(name);
        Member::start_gossiping(&format!("storage: {{state_file: {path:?}}}\n{RULES}"))
    };
    let [mut issuer, mut other] = ["issuer", "other"].map(start);
    let id = slot(&issuer.hit("d both=a*60")).unwrap();
    issuer.shut_down();
    assert!(!release(&other, &id, "*70"));
    other.shut_down();
    let [issuer, other] = ["issuer", "other"].map(start);
    introduce(&[&issuer, &other]);
    issuer.wait_state("/slots/leases/released", 1);
    assert_eq!(
        [31, 30].map(|hits| issuer.code(&format!("d both=a*{hits}"))),
        [OVER, OK]
    );
}

// spec: slt-12
#[test]
fn a_lease_that_nobody_can_take_over_is_charged_its_estimate() {
    let mut holder = Member::start_gossiping(&format!("storage: {{state_file: off}}\n{RULES}"));
    let peer = Member::start_gossiping(
        "limits: [{name: late, domain: d, rate: 100r/mo, pace: fast, descriptors: [{key: both}]}]",
    );
    introduce(&[&holder, &peer]);
    slot(&holder.hit("d both=a*60")).unwrap();
    holder.shut_down();
    holder
        .log_line("slots_abandoned")
        .assert_contains("requests=1");
    all_see([&peer], "d both=a", 40);
}

// spec: slt-12
#[test]
fn a_reservation_under_a_rule_that_the_heir_lacks_is_charged_its_estimate() {
    let disk = Scratch::new();
    let common = "limits:
- {name: late, domain: d, rate: 100r/mo, reserve: true, descriptors: [{key: both}]}";
    let canary = format!(
        "storage: {{state_file: {:?}}}\n{common}
- {{name: new, domain: d, rate: 100r/mo, reserve: true, descriptors: [{{key: new}}]}}",
        disk.0.join("state")
    );
    let mut holder = Member::start_gossiping(&canary);
    let heir = Member::start_gossiping(common);
    introduce(&[&holder, &heir]);
    // Once a count has come from the heir, so has its list of rules.
    let counted = slot(&heir.hit("d both=b*1")).unwrap();
    assert!(release(&heir, &counted, "*5"));
    all_see([&holder], "d both=b", 95);
    let id = slot(&holder.hit("d both=a*60 new=a*60")).unwrap();
    holder.shut_down();
    assert!(release(&heir, &id, "*7"));
    all_see([&heir], "d both=a", 93);
    assert_eq!(Member::start_gossiping(&canary).left("d new=a*0"), 40);
}

// spec: slt-12
#[test]
fn a_peer_whose_rule_counts_nothing_refuses_a_lease() {
    for mode in ["disabled", "unlimited"] {
        let disk = Scratch::new();
        let rule = "name: late, domain: d, rate: 100r/mo, descriptors: [{key: k}]";
        let config = format!(
            "storage: {{state_file: {:?}}}\nlimits: [{{{rule}, reserve: true}}]",
            disk.0.join("state")
        );
        let mut holder = Member::start_gossiping(&config);
        let canary = Member::start_gossiping(&format!(
            "limits: [{{{rule}, mode: {mode}}},
             {{name: slots, domain: d, concurrency: 1, descriptors: [{{key: s}}]}}]"
        ));
        introduce(&[&holder, &canary]);
        let id = slot(&holder.hit("d k=a*60")).unwrap();
        holder.shut_down();
        let restarted = Member::start_gossiping(&config);
        assert!(release(&restarted, &id, "*7"), "{mode}");
        assert_eq!(restarted.left("d k=a*0"), 93, "{mode}");
    }
}

// spec: exa-17
#[test]
fn a_call_that_waits_is_decided_before_its_deadline() {
    let member = Member::start(&format!("exact_timeout_min: 2m\n{RULES}"));
    slot(&member.hit("d one=a")).unwrap();
    let answer = block_on(async {
        let channel = tonic::transport::Endpoint::try_from(format!("http://{}", member.envoy));
        let mut request = tonic::Request::new(call("d one=a"));
        request.set_timeout(std::time::Duration::from_secs(8));
        let mut client = client_of(channel.unwrap().connect().await.unwrap());
        client.should_rate_limit(request).await
    });
    assert_eq!(answer.unwrap().into_inner().overall_code(), OVER);
}

// spec: slt-6, slt-9
#[test]
fn a_slot_is_released_at_any_member_even_after_the_next_request_has_come() {
    let members = connected::<3>("exact_timeout_min: 2m\n");
    let mut id = slot(&members[0].hit("d one=a")).unwrap();
    for n in 0..45 {
        let next = &members[n % 3];
        let releaser = &members[n / 3 % 3];
        let release = releaser.evaluate(call(&format!("d gabion_slot={id}")));
        let (answer, released) =
            block_on(async { tokio::join!(next.evaluate(call("d one=a")), release) });
        assert!(released.dynamic_metadata.is_none(), "{released:?}");
        id = slot(&answer).unwrap();
    }
}

// spec: slt-5
#[test]
fn the_slots_of_a_member_that_crashes_come_back() {
    let [mut holder, other] = connected::<2>("");
    for key in ["d one=a", "d two=a", "d two=a"] {
        slot(&holder.hit(key)).unwrap();
    }
    all_see([&other], "d one=a", 0);
    assert_eq!((other.code("d one=a"), other.code("d two=a")), (OVER, OVER));
    holder.kill();
    wait_for("the slots", || {
        other.left("d one=a*0") + other.left("d two=a*0") == 3
    });
    assert_eq!((other.admits("d one=a"), other.admits("d two=a")), (1, 2));
}

// spec: slt-8
#[test]
fn ten_of_200_reservations_fit_and_the_count_ends_at_what_was_settled() {
    let members = connected::<3>("exact_timeout_min: 3s\n");
    let calls = members.iter().cycle().take(200);
    let answers = block_on(join_all(
        calls.map(|member| member.evaluate(call("d tokens=a*1000"))),
    ));
    let ids = Vec::from_iter(answers.iter().filter_map(slot));
    assert_eq!(ids.len(), 10);
    for (id, member) in ids[1..].iter().zip(members.iter().cycle()) {
        // Envoy names the slot with and without its cost.
        assert!(release(member, id, &format!(" gabion_slot={id}*70")));
    }
    assert!(release(&members[0], &ids[0], ""));
    all_see(&members, "d tokens=a", 10_000 - 9 * 70 - 1_000);
}

#[test]
fn an_application_reserves_and_settles_over_http() {
    let member = Member::start(RULES);
    let post = |key: &str, value: &Value, hits: u64| {
        let descriptor = json!({"entries": [{"key": key, "value": value}], "hitsAddend": hits});
        let body = json!({"domain": "d", "descriptors": [descriptor]});
        let (status, text) = http_post(
            member.ports.get("json").unwrap(),
            "/json",
            &body.to_string(),
        );
        (status, serde_json::from_str::<Value>(&text).unwrap())
    };
    let (_, reserved) = post("tokens", &json!("a"), 6_000);
    assert_eq!(post("tokens", &json!("a"), 6_000).0, 429);
    assert_eq!(
        post("gabion_slot", &reserved["dynamicMetadata"]["slot"], 25).0,
        200
    );
    assert_eq!(member.left("d tokens=a*0"), 9_975);
}

/// A client that resets its stream once it has the response, as Envoy does if that comes too late.
#[test]
fn the_slot_of_a_call_that_is_cancelled_after_its_answer_comes_back() {
    use prost::Message as _;
    use std::io::Write as _;

    let member = Member::start(RULES);
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [
            &[
                0,
                0,
                payload.len().try_into().unwrap(),
                kind,
                flags,
                0,
                0,
                0,
                stream,
            ],
            payload,
        ]
        .concat()
    };
    let path = b"/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let head = [&[0x83, 0x86, 4, 60], &path[..]].concat();
    let message = call("d one=a").encode_to_vec();
    let body = [&[0, 0, 0, 0, message.len().try_into().unwrap()], &*message].concat();
    let mut client = std::net::TcpStream::connect(member.envoy).unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    client
        .write_all(
            &[
                preface,
                frame(4, 0, 0, &[]),
                frame(1, 4, 1, &head),
                frame(0, 1, 1, &body),
            ]
            .concat(),
        )
        .unwrap();
    member.wait_state("/rules/0/in_flight", 1);
    client.write_all(&frame(3, 0, 1, &[0, 0, 0, 8])).unwrap();
    member.wait_state("/rules/0/in_flight", 0);
}

// spec: slt-12
#[test]
fn a_lease_too_large_to_move_whole_keeps_its_slot_and_loses_no_cost() {
    let [mut holder, peer] = connected("");
    let keys = String::from_iter((0..30).map(|key| format!(" tokens={key}*50")));
    let id = slot(&holder.hit(&format!("d{keys} one=a"))).unwrap();
    holder.shut_down();
    holder.log_line("held more than 24");
    assert!(release(&peer, &id, "*7"));
    let used = |key| {
        let page = peer.json(&format!("GET /usage?rule=tokens&entry={key}"), 200);
        page["usage"][0]["used"].as_u64().unwrap()
    };
    // The slot has taken one of the 24 places.
    wait_for("every cost", || {
        (0..30).map(used).sum::<u64>() == 23 * 7 + 7 * 50
    });
}
