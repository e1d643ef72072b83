//! `POST /check`.

use super::*;

const USER: &str = "- {name: user, by: user, rate: 10r/h}\n";

#[test]
fn a_verdict_has_the_tightest_rule_its_figures_and_the_denial() {
    let member = with_limits(
        "- {name: tokens, by: user, rate: 30G/mo}
- {name: tight, by: org, rate: 1r/h, raw_body: '{}', raw_body_type: application/json,
   raw_headers: {x-by: tight}}
- {name: plain, by: ip, rate: 1r/h}",
    );
    let reply = member.ok(
        "/check",
        &json!({"attributes": ann(), "cost": 5_000_000_000_u64}),
    );
    assert_eq!(reply["limit"], 30_000_000_000_u64);
    assert_eq!(reply["remaining"], 25_000_000_000_u64);
    assert_eq!(reply["headers"]["x-ratelimit-remaining"], "25000000000");
    for field in [
        "denial",
        "retry_after_ms",
        "slot",
        "awaits_status",
        "unmatched",
    ] {
        assert_eq!(reply.get(field), None, "{reply}");
    }

    let both = json!({"attributes": {"user": "ann", "org": 7}});
    assert_eq!(member.verdict(&both), "tight 0");
    let (status, reply) = member.ask("/check", &both);
    let denial = json!({"status": 429, "content_type": "application/json", "body": "{}"});
    assert_eq!((status, &reply["denial"]), (429, &denial));
    assert_eq!(reply["headers"]["x-by"], "tight");
    assert_eq!(reply["headers"].get("content-type"), None);
    let wait_s = reply["retry_after_ms"].as_u64().unwrap().div_ceil(1_000);
    assert_eq!(reply["headers"]["retry-after"], wait_s.to_string());
    assert_eq!(reply["reset"], wait_s);

    let (_, reply) = member.ask("/check", &json!({"attributes": {"ip": "a"}, "cost": 2}));
    assert_eq!(reply["denial"], json!({"status": 429}));
    assert_eq!(reply.get("retry_after_ms"), None, "it can never fit");
}

#[test]
fn an_admission_has_headers_unless_the_setting_says_when() {
    for (setting, admitted, denied) in [
        ("ietf", true, true),
        ("denied", false, true),
        ("off", false, false),
    ] {
        let member = with_limits(&format!("{USER}response_headers: {setting}"));
        let has_headers = [(); 2].map(|()| {
            let (_, reply) = member.ask("/check", &json!({"attributes": ann(), "cost": 6}));
            assert_eq!(reply["remaining"], 4);
            reply["headers"] != json!({})
        });
        assert_eq!(has_headers, [admitted, denied], "{setting}");
    }
}

#[test]
fn only_the_named_rules_count_and_another_can_still_replace_them() {
    let member = with_limits(&format!(
        "{USER}- {{name: ip, by: ip, rate: 5r/h}}
- {{name: staff, by: user, only_if: [{{user: root}}], mode: unlimited, replaces: [ip]}}"
    ));
    let check = |user| json!({"attributes": {"user": user, "ip": "a"}, "rules": ["ip"]});
    assert_eq!(member.verdict(&check("ann")), "ip 4");
    assert_eq!(member.used("user", &ann()), 0);
    let exempt = member.ok("/check", &check("root"));
    assert_eq!(exempt.get("unmatched"), None, "{exempt}");
    assert_eq!(member.used("ip", &json!({"ip": "a"})), 1);

    let (status, reply) = member.ask("/check", &json!({"attributes": ann(), "rules": ["usr"]}));
    assert_eq!((status, &reply["code"]), (404, &json!("unknown_rule")));
    reply.to_string().assert_contains("did you mean user?");
}

#[test]
fn only_a_call_to_which_no_rule_applies_is_unmatched() {
    let member = with_limits(&format!(
        "{USER}- {{name: trial, by: org, rate: 1r/h, mode: dry_run}}
- {{name: free, by: ip, mode: unlimited}}"
    ));
    for (check, is_unmatched) in [
        (json!({"attributes": {"org": "a"}}), false),
        (json!({"attributes": {"ip": "a"}}), false),
        (json!({"attributes": {"user": null}}), true),
        (json!({"attributes": ann(), "domain": "other"}), true),
        (json!({"attributes": ann(), "rules": ["trial"]}), true),
    ] {
        let reply = member.ok("/check", &check);
        assert_eq!(reply["unmatched"] == true, is_unmatched, "{check}: {reply}");
    }
}

#[test]
fn a_rule_without_match_applies_under_more_attributes() {
    let member = with_limits(
        "- {name: user, domain: api, descriptors: [{key: user}], rate: 10r/h}
- {name: pair, domain: api, descriptors: [{key: user}, {key: org}], rate: 5r/h}
- {name: whole, domain: api, match: all, descriptors: [{key: org}], rate: 1r/h}",
    );
    let all = json!({"org": "a", "path": "/", "user": "ann"});
    assert_eq!(member.verdict(&json!({"attributes": all})), "pair 4");
    assert_eq!(member.verdict(&json!({"attributes": ann()})), "user 8");
    assert_eq!(
        member.verdict(&json!({"attributes": all, "rules": ["user"]})),
        "user 7"
    );
    assert_eq!(
        ["user", "pair", "whole"].map(|rule| member.used(rule, &all)),
        [3, 1, 0]
    );
    assert_eq!(member.left("api user=ann*0"), 7, "Envoy shares the counter");
}

#[test]
fn a_request_counts_once_on_each_counter_at_its_highest_cost() {
    let member = with_limits(&format!("{USER}- {{name: org, by: org, rate: 50r/h}}"));
    let list = json!([{"user": "ann", "org": "a"}, {"user": "ann"}, {"user": "bob", "org": "a"}]);
    assert_eq!(member.verdict(&json!({"attributes": list})), "user 9");
    assert_eq!(member.used("org", &json!({"org": "a"})), 1);

    let first = json!({"attributes": ann(), "cost": 2});
    assert_eq!(member.verdict(&first), "user 7");
    let later =
        |attributes, cost| json!({"attributes": attributes, "cost": cost, "after": [first]});
    for cost in [1, 2] {
        let reply = member.ok("/check", &later(ann(), cost));
        assert_eq!(reply, json!({"allowed": true, "headers": {}}));
    }
    assert_eq!(member.verdict(&later(ann(), 5)), "user 4");
    assert_eq!(member.verdict(&later(json!({"user": "eve"}), 2)), "user 8");
    assert_eq!(
        member.verdict(&later(json!({"user": "ann", "org": "b"}), 1)),
        "org 49"
    );
    // An earlier check that named other rules, or another domain, has not counted under this rule.
    for (earlier, verdict) in [
        (json!({"attributes": ann(), "rules": ["org"]}), "user 3"),
        (json!({"attributes": ann(), "domain": "other"}), "user 2"),
    ] {
        assert_eq!(
            member.verdict(&json!({"attributes": ann(), "after": [earlier]})),
            verdict
        );
    }
}

#[test]
fn a_request_holds_one_slot_over_all_its_checks() {
    let member = with_slots("- {name: slots, by: user, concurrency: 1}");
    let look = json!({"attributes": ann(), "cost": 0});
    assert_eq!(member.ok("/check", &look).get("slot"), None);
    let reply = member.ok("/check", &json!({"attributes": ann(), "after": [look]}));
    assert!(reply["slot"].is_string(), "{reply}");
    let third = json!({"attributes": ann(), "cost": 3, "after": [look, {"attributes": ann()}]});
    assert_eq!(member.ok("/check", &third).get("slot"), None);
    assert_eq!(
        member.verdict(&json!({"attributes": ann()})),
        "denied slots 0"
    );
}

#[test]
fn no_attribute_turns_a_check_into_a_report_or_a_release() {
    let member = with_slots("- {name: slots, by: user, concurrency: 1}");
    let reply = member.ok("/check", &json!({"attributes": ann()}));
    for attributes in [
        json!({"user": "ann", "status": 200}),
        json!({"user": "ann", "gabion_slot": reply["slot"]}),
        json!({"user": "ann", "org": null}),
    ] {
        assert_eq!(
            member.verdict(&json!({"attributes": attributes})),
            "denied slots 0"
        );
    }
}

#[test]
fn a_check_that_does_not_count_still_has_its_verdict() {
    let member = with_limits(
        "- {name: user, by: user, rate: 1r/h, ban: 1h}
- {name: slots, by: org, concurrency: 1, queue: {size: 1, timeout: 1h}}
- {name: login, by: account, rate: 1r/h, charge: {after: response}}",
    );
    for attributes in [ann(), json!({"org": "a"})] {
        let look = json!({"attributes": attributes, "counts": false});
        for _ in 0..2 {
            assert_eq!(member.ok("/check", &look).get("slot"), None);
        }
        member.ok("/check", &json!({"attributes": attributes}));
        assert_eq!(member.ask("/check", &look).0, 429, "{look}");
    }
    let look = json!({"attributes": {"account": "a"}, "counts": false, "will_report": true});
    for _ in 0..2 {
        assert_eq!(member.ok("/check", &look).get("awaits_status"), None);
    }
}

#[test]
fn a_malformed_call_is_explained_and_logged_without_its_values() {
    const SECRET: &str = "4111111111111111";
    let member = with_limits(USER);
    let bodies = [
        "user=@",
        r#"{"attributes": "@"}"#,
        r#"{"attributes": {"user": ["@"]}}"#,
        r#"{"attributes": [], "domain": "@"}"#,
        r#"{"attributes": {"user": "@"}, "domain": ""}"#,
        r#"{"attributes": {}, "cost": -@}"#,
        r#"{"attributes": {}, "@": 1}"#,
    ];
    for body in bodies {
        let request = request_text("/check", "", &body.replace('@', SECRET));
        let (status, reply) = member.exchange(&request);
        assert_eq!(
            (status, &reply["code"]),
            (400, &json!("invalid_request")),
            "{body}"
        );
    }
    let refused = member.metric("gabion_fail_open_total cause=no_descriptors");
    assert_eq!(refused, bodies.len() as f64);
    member.log_line("is not JSON");
    assert!(!member.log().contains(SECRET), "{}", member.log());
}

#[test]
fn a_delayed_call_reports_all_its_rules() {
    let member = with_limits(
        "- {name: smooth, by: user, rate: 1r/h, burst: 3, delay: 0}
- {name: slots, by: user, concurrency: 5}
- {name: login, by: user, rate: 9r/h, charge: {after: response}}",
    );
    let check = json!({"attributes": ann(), "timeout_ms": 200});
    for remaining in [2, 1, 0] {
        let reply = member.ok("/check", &check);
        assert_eq!(
            (&reply["rule"], &reply["remaining"]),
            (&json!("smooth"), &json!(remaining))
        );
        assert_eq!(
            reply["headers"]["x-ratelimit-remaining"],
            remaining.to_string()
        );
        assert!(
            reply["slot"].is_string() && reply["awaits_status"] == true,
            "{reply}"
        );
    }
    assert_eq!(member.verdict(&check), "denied smooth 0");
    member.log_line("delay_cut_short");
}

#[test]
fn a_queued_call_is_denied_within_its_timeout() {
    let member =
        with_limits("- {name: slots, by: user, concurrency: 1, queue: {size: 9, timeout: 1h}}");
    let check = json!({"attributes": ann()});
    member.ok("/check", &check);
    let (status, reply) = member.ask("/check", &json!({"attributes": ann(), "timeout_ms": 200}));
    assert!(status == 429 && reply["retry_after_ms"].is_u64(), "{reply}");
    let request = request_text("/check", "Gabion-Timeout-Ms: 200\r\n", &check.to_string());
    assert_eq!(member.exchange(&request).0, 429);
}
