//! Limit overrides, response headers, dynamic metadata and refunds.

use std::collections::BTreeMap;

use crate::common::*;
use prost_types::value::Kind;

const RULES: &str = "
limits:
- {name: ip, domain: edge, rate: 3r/d, descriptors: [{key: ip}]}
- {name: path, domain: edge, rate: 100r/d, descriptors: [{key: path}]}
- {name: watched, domain: dry, rate: 1r/d, mode: dry_run, descriptors: [{key: k}]}
- {name: tokens, domain: tokens, rate: 2000r/h, burst: 5000, descriptors: [{key: k}]}
- {name: odd, domain: odd, rate: 10r/s, window: 90s, descriptors: [{key: k}]}
";

/// The metadata of an answer, as text.
pub(crate) fn metadata(answer: &RateLimitResponse) -> BTreeMap<String, String> {
    let fields = answer.dynamic_metadata.iter().flat_map(|s| &s.fields);
    fields
        .map(|(name, value)| {
            let value = match value.kind.as_ref().unwrap() {
                Kind::StringValue(text) => text.clone(),
                Kind::NumberValue(number) => number.to_string(),
                other => panic!("{name}: {other:?}"),
            };
            (name.clone(), value)
        })
        .collect()
}

#[test]
fn an_override_replaces_the_rule_and_has_its_own_counter() {
    let member = Member::start(RULES);
    for left in (0..5).rev() {
        member.expect("edge ip=a@5/DAY", &format!("override:day {left}"));
    }
    member.expect("edge ip=a@5/DAY", "override:day 0 OVER");
    // Its usage is kept when its limit changes.
    member.expect("edge ip=a@6/DAY", "override:day 0");
    member.expect("edge ip=a@10/DAY*11", "override:day 4 OVER");
    // The rule's counter is untouched so far, and a denial spares it.
    member.expect("edge user=a@1/DAY ip=a", "override:day 0, ip 2");
    member.expect("edge user=a@1/DAY ip=a", "override:day 0 OVER, ip 2");
    member.expect("edge user=alice@0/HOUR", "override:hour 0 OVER");
    member.log_line("override:hour").assert_contains("alice");
    // An override without a unit is ignored.
    member.expect("edge ip=a@1/UNKNOWN", "ip 1");
    assert_eq!(member.snapshot()["fail_open"]["override_ignored"], 1);
}

#[test]
fn overrides_are_listed_kept_across_a_reload_and_reset_one_by_one() {
    let member = Member::start(&format!("{RULES}observe: {{sample: 1}}\n"));
    let ann = "edge user=ann,route=r@3/DAY";
    assert_eq!([member.left(ann), member.left(ann)], [2, 1]);
    let day = || member.json("GET /keys?rule=override:day", 200)["rules"][0].clone();
    assert_eq!(day()["domain"], "(overrides)");
    day()["keys"][0].assert_fields("key=user=ann,route=r used=2 limit=3");

    let more = "limits:\n- {name: more, domain: x, rate: 5r/h, descriptors: [{key: k}]}\n";
    member.reload(&member.config().replacen("limits:\n", more, 1)); // a new table
    assert_eq!(day()["keys"][0]["used"], 2, "carried");
    member.expect(ann, "override:day 0");

    let one = "/reset?limiter=override:day&requests=3&domain=edge&entry=route=r&entry=user=";
    let reset = |user| member.post(&format!("{one}{user}"));
    reset("bob").assert_contains("nothing was counted here");
    reset("ann").assert_contains("forgotten");
    member.expect(ann, "override:day 2");
    member.json("POST /reset?limiter=ip&requests=3", 400);
    let (status, body) = member.get("/rules?rule=override:day");
    assert!(status == 404 && body.contains("/snapshot"), "{body}");
}

#[test]
fn an_override_applies_without_a_rule_and_reports_its_unit() {
    let member = Member::start("limits: []\n");
    for (name, hours) in [("hour", 1), ("day", 24), ("month", 720), ("year", 8_760)] {
        let unit = name.to_uppercase();
        let denied = format!("override:{name} 0 OVER");
        assert_eq!(member.code(&format!("any a=x,b=y@1/{unit}")), OK);
        let answer = member.expect(&format!("any b=y,a=x@1/{unit}"), &denied);
        assert_eq!(limit(&answer), (1, Unit::from_str_name(&unit).unwrap()));
        assert!((1..=hours * 3_600).contains(&reset(&answer)), "{unit}");
    }
}

// spec: rule-30
#[test]
fn an_override_counts_and_reports_a_period_of_several_units() {
    let member = Member::start(&format!("{RULES}response_headers: [always, all]\n"));
    member.expect("edge ip=a@2/12xHOUR", "override:day 1");
    // The same period in other units has the same counter, and other periods have their own.
    member.expect("edge ip=a@2/720xMINUTE", "override:day 0");
    member.expect("edge ip=a@2/8xHOUR", "override:day 1");
    member.expect("edge ip=a@2/DAY", "override:day 1");
    member.expect("edge ip=a@2/1xDAY", "override:day 0");
    let answer = member.expect("edge ip=a@2/12xHOUR", "override:day 0 OVER");
    assert_eq!(limit(&answer), (2, Unit::Hour));
    let reported = answer.statuses[0].current_limit.as_ref().unwrap();
    assert_eq!(reported.unit_multiplier, Some(12));
    headers(&answer)["ratelimit-policy"].assert_contains("w=43200");

    // No unit has windows of these lengths, so the rule applies.
    member.expect("edge ip=a@1/0xMINUTE", "ip 2");
    member.expect("edge ip=a@1/2xYEAR", "ip 1");
    assert_eq!(member.snapshot()["fail_open"]["override_ignored"], 2);
}

#[test]
fn an_override_of_several_units_admits_again_when_its_window_ends() {
    let member = Member::start(RULES);
    let call = "edge ip=a@1/2xSECOND";
    let denial = until("a denial", || {
        Some(member.hit(call)).filter(|answer| answer.overall_code() == OVER)
    });
    let wait = reset(&denial);
    assert!((1..=2).contains(&wait), "{wait}");
    assert_eq!(headers(&denial)["retry-after"], wait.to_string());
    std::thread::sleep(std::time::Duration::from_secs(wait.unsigned_abs()));
    assert_eq!(member.code(call), OK);
}

#[test]
fn overrides_can_be_switched_off() {
    let member = Member::start(&format!("{RULES}storage: {{override_cardinality: 0}}\n"));
    member.expect("edge ip=a@1/DAY", "ip 2");
    member.expect("edge ip=a@1/DAY", "ip 1");
    assert_eq!(member.snapshot()["fail_open"]["override_ignored"], 2);
}

/// 100,000 distinct overrides stay within `override_cardinality`, and an exhausted one stays denied
/// throughout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_different_limits_stay_in_their_bounds() {
    let member = Member::start(&format!("{RULES}storage: {{override_cardinality: 1000}}\n"));
    let before = member.snapshot();
    member.expect("edge held=x@1/DAY", "override:day 0");
    let mut client = member.client().await;
    for round in 0..2_000u32 {
        let limits = (2..52).map(|n| round * 50 + n);
        let many = String::from_iter(limits.map(|n| format!(" user=u{n}@{n}/DAY")));
        let answer = client.should_rate_limit(call(&format!("edge{many}"))).await;
        assert_eq!(answer.unwrap().into_inner().overall_code(), OK);
        if round % 100 == 0 {
            member.expect("edge held=x@1/DAY", "override:day 0 OVER");
        }
    }
    let (status, page) = member.get("/metrics");
    assert_eq!(status, 200);
    let ours: Vec<&str> = page.lines().filter(|l| l.contains("(overrides)")).collect();
    let denied = "gabion_rule_denied_total{domain=\"(overrides)\",rule=\"override:day\"} 20";
    assert!(ours.contains(&denied), "{ours:#?}");
    assert!(ours.len() < 100, "{} series", ours.len());
    let after = member.snapshot();
    let series = |snapshot: &serde_json::Value| {
        let parts = ["rules", "fail_open", "table"];
        parts.map(|part| match &snapshot[part] {
            serde_json::Value::Array(items) => items.len(),
            serde_json::Value::Object(items) => items.len(),
            _ => panic!("no {part}"),
        })
    };
    assert_eq!(series(&before), series(&after), "no series was added");
    after["overrides"][3].assert_fields("name=override:day counts/denied=20");
    let live = after["table"]["live"].as_u64().unwrap();
    assert!((500..=1_300).contains(&live), "{live} rows of 1,000 keys");
}

#[test]
fn every_family_of_headers_describes_the_denying_rule_and_admitted_answers_too() {
    let member = Member::start(&format!("{RULES}response_headers: [always, all]\n"));
    let answer = member.hit("edge ip=a");
    let mut sent = headers(&answer);
    let reset: u64 = sent.remove("x-ratelimit-reset").unwrap().parse().unwrap();
    assert!((1..=86_400).contains(&reset));
    let policy = sent.remove("ratelimit").unwrap();
    assert!(policy.starts_with("\"ip\";r=2;t="), "{policy}");
    let expected = [
        ("ratelimit-name", "ip"),
        ("ratelimit-policy", "\"ip\";q=3;w=86400"),
        ("x-ratelimit-limit", "3"),
        ("x-ratelimit-remaining", "2"),
    ];
    let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(sent, BTreeMap::from(expected));
    // Of two descriptors, the headers describe the one that denies.
    member.hit("edge*2 ip=a");
    let denied = headers(&member.hit("edge path=/ ip=a"));
    assert_eq!(denied["ratelimit-name"], "ip");
    assert_eq!(denied["x-ratelimit-remaining"], "0");
    let after: u64 = denied["retry-after"].parse().unwrap();
    assert!((1..=86_400).contains(&after));
}

#[test]
fn families_are_chosen_and_off_sends_none() {
    let member = Member::start(&format!("{RULES}response_headers: [ietf]\n"));
    for n in 0..4 {
        let sent = headers(&member.hit("edge ip=a"));
        let names: Vec<&str> = sent.keys().map(String::as_str).collect();
        let expected: &[&str] = match n {
            3 => &["ratelimit", "ratelimit-policy"],
            _ => &[],
        };
        assert_eq!(names, expected, "only on denials, request {n}");
    }
    let off = Member::start(&format!("{RULES}response_headers: off\n"));
    for _ in 0..4 {
        assert!(headers(&off.hit("edge ip=a")).is_empty());
    }
}

#[test]
fn a_drained_bucket_reports_its_refill_time() {
    let member = Member::start(&format!("{RULES}response_headers: [all]\n"));
    assert_eq!(member.code("tokens*5000 k=a"), OK);
    let answer = member.hit("tokens*5000 k=a");
    assert_eq!(answer.overall_code(), OVER);
    let sent = headers(&answer);
    let after: u64 = sent["retry-after"].parse().unwrap();
    assert!((8_000..=9_000).contains(&after), "{after}");
    assert_eq!(sent["ratelimit-policy"], "\"tokens\";q=5000;w=9000");
    assert_eq!(limit(&answer), (5_000, Unit::Unknown));
}

#[test]
fn a_window_that_is_not_a_unit_reports_its_whole_limit() {
    let member = Member::start(RULES);
    let answer = member.expect("odd k=a", "odd 899");
    assert_eq!(limit(&answer), (900, Unit::Unknown));
    assert!((1..=90).contains(&reset(&answer)));
}

#[test]
fn metadata_names_who_denied_and_who_would_have() {
    let member = Member::start(RULES);
    for n in 0..4 {
        let answer = member.hit("edge ip=a");
        let mut output = metadata(&answer);
        if n < 3 {
            assert!(answer.dynamic_metadata.is_none(), "{output:?}");
            continue;
        }
        let wait_ms: u64 = output.remove("retry_after_ms").unwrap().parse().unwrap();
        assert_eq!(wait_ms.div_ceil(1_000).to_string(), output["retry_after"]);
        for name in ["reset", "retry_after"] {
            let seconds: u64 = output.remove(name).unwrap().parse().unwrap();
            assert!((1..=86_400).contains(&seconds), "{name}");
        }
        json!(output).assert_fields(r#"domain=edge limit="3" limiter=ip remaining="0" rule=ip"#);
        assert_eq!(output["verdict"], "denied");
        assert_eq!(output.len(), 6);
    }
    assert!(metadata(&member.hit("dry k=a")).is_empty());
    let watched = member.hit("dry k=a");
    assert_eq!(watched.overall_code(), OK, "a dry run admits");
    assert_eq!(watched.statuses[0].current_limit, None);
    json!(metadata(&watched)).assert_fields("verdict=would_deny would_deny=watched rule=watched");
    let denied = member.hit("some x=y@0/MINUTE");
    json!(metadata(&denied)).assert_fields("rule=override:minute domain=some");
}

#[test]
fn metadata_comes_always_or_never_as_it_is_set() {
    let always = Member::start(&format!("{RULES}dynamic_metadata: always\n"));
    let output = metadata(&always.hit("edge ip=a"));
    assert_eq!(
        (&*output["verdict"], &*output["remaining"]),
        ("allowed", "2")
    );
    let off = Member::start(&format!("{RULES}dynamic_metadata: off\n"));
    for _ in 0..4 {
        let answer = off.hit("edge ip=a");
        assert!(answer.dynamic_metadata.is_none());
    }
    let bounds = "storage: {max_descriptor_bytes: 1k}\n";
    let small = Member::start(&format!("{RULES}{bounds}"));
    let answer = small.hit(&format!("edge ip={}", "a".repeat(2_000)));
    assert_eq!(answer.overall_code(), OVER);
    assert_eq!(metadata(&answer)["cause"], "too_large");
}

#[test]
fn a_rule_can_set_the_body_of_its_denials() {
    let rules = r#"
limits:
- name: json
  domain: edge
  rate: 1r/d
  descriptors: [{key: json}]
  raw_body: '{"error": "slow down"}'
  raw_body_type: application/json
- {name: text, domain: edge, mode: deny, raw_body: No., descriptors: [{key: text}]}
- {name: bare, domain: edge, mode: deny, descriptors: [{key: bare}]}
response_headers: off
"#;
    let member = Member::start(rules);
    let first = member.hit("edge json=a");
    assert_eq!((first.overall_code(), first.raw_body.len()), (OK, 0));
    assert!(headers(&first).is_empty());
    let second = member.hit("edge json=a");
    assert_eq!(&*second.raw_body, br#"{"error": "slow down"}"#);
    let types = headers(&second);
    assert_eq!(types.len(), 1, "{types:?}");
    assert_eq!(types["content-type"], "application/json");
    let text = member.hit("edge text=a");
    assert_eq!((&*text.raw_body, headers(&text).len()), (&b"No."[..], 0));
    let bare = member.hit("edge bare=a");
    assert_eq!((bare.overall_code(), bare.raw_body.len()), (OVER, 0));
}
