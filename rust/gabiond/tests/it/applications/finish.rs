//! `POST /finish`.

use super::*;

const LOGIN: &str =
    "- {name: login, by: user, rate: 2r/h, charge: {after: response, status: [401]}}\n";

fn attempt() -> Value {
    json!({"attributes": ann(), "will_report": true})
}

/// Starts an attempt that has to wait for the statuses of those before it.
fn waiting_attempt(member: &Member) -> Connection {
    member.wait_state("/rules/0/queue/waiting", 0);
    let connection = begin(member, &request_text("/check", "", &attempt().to_string()));
    member.wait_state("/rules/0/queue/waiting", 1);
    connection
}

fn report(member: &Member, check: &Value, status: u16) {
    assert_eq!(
        member.ok("/finish", &json!({"check": check, "status": status})),
        json!({})
    );
}

#[test]
fn parallel_attempts_wait_for_the_statuses_and_only_failures_count() {
    let member = with_limits(&format!("{LOGIN}- {{name: all, by: user, rate: 500r/h}}"));
    for _ in 0..2 {
        assert_eq!(member.ok("/check", &attempt())["awaits_status"], true);
    }
    // A handler's own 429 ends its attempt like any other status.
    for status in [200, 429] {
        let mut next = waiting_attempt(&member);
        report(&member, &attempt(), status);
        assert_eq!(reply_on(&mut next).0, 200);
    }
    let mut last = waiting_attempt(&member);
    for _ in 0..2 {
        report(&member, &attempt(), 401);
    }
    let (status, reply) = reply_on(&mut last);
    assert_eq!((status, reply.get("awaits_status")), (429, None));
    assert_eq!(
        ["login", "all"].map(|rule| member.used(rule, &ann())),
        [2, 4]
    );
}

#[test]
fn a_request_with_two_checks_is_one_attempt() {
    let other = "- {name: other, by: org, rate: 9r/h, charge: {after: response}}";
    let member = with_limits(&format!("{LOGIN}{other}"));
    let both = json!({"user": "ann", "org": "a"});
    let second = json!({"attributes": both, "will_report": true, "after": [attempt()]});
    for check in [attempt(), second.clone(), attempt()] {
        assert_eq!(member.ok("/check", &check)["awaits_status"], true);
    }
    let mut next = waiting_attempt(&member);
    report(&member, &second, 401);
    assert_eq!(
        ["login", "other"].map(|rule| member.used(rule, &both)),
        [2, 1],
        "two attempts are open"
    );
    member.wait_state("/rules/0/queue/waiting", 1);
    report(&member, &attempt(), 401);
    report(&member, &attempt(), 200);
    assert_eq!(reply_on(&mut next).0, 200);
    report(&member, &attempt(), 200);
    wait_for("one failure", || member.used("login", &ann()) == 1);
}

#[test]
fn a_status_is_charged_with_the_highest_cost_or_the_price() {
    let member = with_limits(
        "- {name: calls, by: user, rate: 900r/h, charge: {after: response}}
- {name: rows, by: org, rate: 900r/h, cost: rows, charge: {after: response}}",
    );
    let second = json!({"attributes": ann(), "cost": 5, "after": [attempt()]});
    for check in [attempt(), second] {
        assert_eq!(member.ok("/check", &check)["awaits_status"], true);
        report(&member, &check, 200);
    }
    assert_eq!(member.used("calls", &ann()), 5);
    member.ok(
        "/finish",
        &json!({"check": attempt(), "status": 200, "cost": 20}),
    );
    assert_eq!(member.used("calls", &ann()), 25);

    let org = json!({"org": "a"});
    let priced = json!({"check": {"attributes": org}, "status": 200, "attributes": {"rows": 250}});
    member.ok("/finish", &priced);
    assert_eq!(member.used("rows", &org), 250);
}

#[test]
fn a_slot_is_released_with_its_cost_or_its_price() {
    let member = with_slots(
        "- {name: slots, by: user, concurrency: 1}
- {name: stated, by: user, rate: 9000r/h, reserve: true}
- {name: priced, by: user, rate: 9000r/h, estimate: 400, cost: {tokens: 2}}",
    );
    let check = json!({"attributes": ann(), "cost": 100});
    for (mut finish, used) in [
        (json!({"cost": 7, "attributes": {"tokens": 30}}), [0, 7, 60]),
        (json!({"status": 200}), [0, 107, 460]),
        (json!({"served": false, "check": check}), [0, 107, 460]),
    ] {
        finish["slot"] = member.ok("/check", &check)["slot"].take();
        assert_eq!(member.verdict(&check), "denied slots 0");
        member.ok("/finish", &finish);
        let found = ["slots", "stated", "priced"].map(|rule| member.used(rule, &ann()));
        assert_eq!(found, used, "{finish}");
    }
}

const UNSERVED: &str = "limits:
- {name: attempts, by: user, rate: 1r/h, charge: {after: response}}
- {name: slots, by: user, concurrency: 1}
- {name: exact, by: user, rate: 9r/h}
- {name: fast, by: user, rate: 900r/d, pace: fast}
- {name: bucket, by: user, rate: 9r/d, burst: 9}
- {name: priced, by: user, rate: 900r/d, cost: 30}
- {name: fixed, by: user, rate: 900r/d, estimate: 40, cost: 10}
- {name: flood, by: user, rate: 90r/30m}";

/// Withdraws a request twice. The second is admitted only if the first has freed what it held.
fn withdraw_twice(member: &Member, user: &str) {
    let check = json!({"attributes": {"user": user}, "will_report": true});
    for _ in 0..2 {
        let reply = member.ok("/check", &check);
        member.ok(
            "/finish",
            &json!({"check": check, "slot": reply["slot"], "served": false}),
        );
    }
}

fn is_left_with_only_the_flood(member: &Member, user: &str) -> bool {
    let rules = [
        "attempts", "slots", "exact", "fast", "bucket", "priced", "fixed", "flood",
    ];
    let used = rules.map(|rule| member.used(rule, &json!({"user": user})));
    println!("{user}: {used:?}");
    used == [0, 0, 0, 0, 0, 0, 0, 2]
}

#[test]
fn a_request_that_was_not_served_counts_only_under_short_rules() {
    let member = Member::start(&format!("{JSON}{UNSERVED}"));
    withdraw_twice(&member, "ann");
    wait_for("the refunds", || {
        is_left_with_only_the_flood(&member, "ann")
    });
}

#[test]
fn a_request_that_was_not_served_is_refunded_whichever_member_owns_its_key() {
    let members = cluster::<2>(&format!("{JSON}{UNSERVED}"));
    for member in &members {
        member.wait_state("/rules/0/exact/owners", 2);
    }
    let users = ["a", "b", "c", "d", "e", "f"];
    for user in users {
        withdraw_twice(&members[0], user);
    }
    for member in &members {
        for user in users {
            wait_for("the refunds", || is_left_with_only_the_flood(member, user));
        }
    }
}
