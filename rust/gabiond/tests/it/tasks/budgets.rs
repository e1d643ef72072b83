//! Budgets that are checked before a request and charged after its response.

use std::collections::HashMap;

use gabion::runtime::Policy as _;

use crate::common::*;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn native(options: &str) -> String {
    format!("limits:\n- {{name: tokens, domain: d, descriptors: [{{key: a}}], {options}}}\n")
}

/// Serves a reference configuration with these hourly limits on the keys `a` and `b`.
fn reference([a, b]: [u64; 2]) -> gabion_server::member::Member {
    let scratch = Scratch::new();
    let limit =
        |key, n| format!("- {{key: {key}, rate_limit: {{unit: hour, requests_per_unit: {n}}}}}\n");
    scratch.file(
        "d.yaml",
        &format!(
            "domain: d\ndescriptors:\n{}{}",
            limit("a", a),
            limit("b", b)
        ),
    );
    let directory = text(&scratch.0);
    in_process(&format!(
        "storage: {{table_bytes: 1m}}\nreference: {{directory: {directory}}}"
    ))
}

/// How many of 30 requests pass their 0-hit check, when each is then charged `charge`.
fn admitted(member: &impl Calls, call: &str, charge: u64) -> usize {
    let passed = (0..30).filter(|_| member.code(&format!("{call}*0")) == OK);
    let charge = format!("{call}*{charge}");
    passed.inspect(|_| drop(member.hit(&charge))).count()
}

// spec: rule-34
#[test]
fn a_budget_runs_out_under_every_algorithm() {
    for algorithm in [
        "rate: 1000r/d",
        "rate: 1000r/d, bucket: 1h",
        "rate: 1r/h, burst: 1000",
    ] {
        for (hits, expected) in [(300, 4), (250, 4), (5_000, 1), (u64::MAX, 1)] {
            for option in ["", ", overdraft: true"] {
                let options = format!("{algorithm}{option}");
                let member = in_process(&native(&options));
                let found = admitted(&member, "d a=v", hits);
                assert_eq!(found, expected, "{options}: {hits}");
            }
        }
    }
    let dry = in_process(&native("rate: 1000r/d, overdraft: true, mode: dry_run"));
    assert_eq!(admitted(&dry, "d a=v", 300), 30);
}

#[test]
fn a_denied_cost_uses_no_quota_until_the_rule_is_checked_with_0_hits() {
    let member = in_process(&native("rate: 1000r/d"));
    member.expect("d a=v*1001", "tokens 1000 OVER");
    member.expect("d a=v*0", "tokens 1000");
    member.expect("d a=v*1001", "tokens 0 OVER");
}

#[test]
fn a_denied_call_of_1_hit_uses_no_budget() {
    let closed = "- {name: closed, domain: d, descriptors: [{key: b}], rate: 1r/d}\n";
    let member = in_process(&(native("rate: 1000r/d") + closed));
    member.expect("d a=v*0 b=v", "tokens 1000, closed 0");
    member.expect("d a=v b=v", "tokens 1000, closed 0 OVER");
    member.expect("d a=v*0", "tokens 1000");
}

#[test]
fn a_denied_cost_is_never_billed() {
    let files = directory(&[("plans.txt", "v pro\n")]);
    let member = in_process(&format!(
        "attributes: {{plan: {{lookup: {{from: a, file: '{0}/plans.txt', copy_dir: '{0}'}}}}}}
limits:
- {{name: tokens, domain: d, by: a, rate: 10r/d, tiers: {{by: plan, rates: {{pro: 1000r/d}}}}}}",
        files.0.display()
    ));
    member.expect("d a=v*0", "tokens 1000");
    member.expect("d a=v*1001", "tokens 1000 OVER");
    member.expect("d a=v*0", "tokens 1000");
}

#[test]
fn a_check_of_a_used_budget_starts_no_ban() {
    let member = in_process(&native("rate: 1000r/d, ban: 30d"));
    member.expect("d a=v*1000", "tokens 0");
    let denial = member.expect("d a=v*0", "tokens 0 OVER");
    assert!(reset(&denial) <= 86_400);
    assert_eq!(reset(&member.hit("d a=v")), 30 * 86_400);
}

#[test]
fn a_reference_budget_admits_until_it_is_exceeded() {
    for (budget, hits, expected) in [(1_000, 300, 4), (900, 300, 4), (5, 1, 6), (5, u64::MAX, 1)] {
        assert_eq!(admitted(&reference([budget, 1]), "d a=v", hits), expected);
    }
    assert_eq!(admitted(&reference([1, 1]), "d a=v@1000/HOUR", 300), 4);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    /// The oracle is what envoyproxy/ratelimit does on Redis: add the hits to every counter of a
    /// call, and answer OVER_LIMIT for each that is then above its limit.
    #[test]
    fn check_then_charge_gets_the_reference_services_verdicts(
        limits in [1..30u64, 1..60u64],
        calls in prop::collection::vec(
            (0..3u8, 0..4u32, prop::array::uniform2(prop::option::of(0..8u64))),
            30,
        ),
    ) {
        let member = reference(limits);
        let mut redis: HashMap<_, u64> = HashMap::new();
        for (user, request_hits, costs) in calls {
            for (hits_addend, costs) in [(0, [Some(0); 2]), (request_hits, costs)] {
                let mut call = RateLimitRequest { hits_addend, ..request("d", vec![]) };
                let mut expected = Vec::new();
                for (at, (key, value)) in [("a", user), ("b", 0)].into_iter().enumerate() {
                    call.descriptors.push(descriptor(&[(key, &value.to_string())]));
                    call.descriptors[at].hits_addend = costs[at];
                    let count = redis.entry((key, value)).or_default();
                    *count += costs[at].unwrap_or(hits_addend.max(1).into());
                    let code = if *count > limits[at] { Code::OverLimit } else { Code::Ok };
                    expected.push((code, limits[at].saturating_sub(*count)));
                }
                let statuses = member.service().answer(&call).statuses.into_iter();
                let got: Vec<_> = statuses.map(|s| (s.code(), s.limit_remaining.into())).collect();
                prop_assert_eq!(got, expected);
            }
        }
    }
}

#[test]
fn an_ordinary_denied_request_charges_no_reference_limit() {
    let member = reference([2, 100]);
    member.hit_times("d a=v b=v", 9);
    member.expect("d a=v b=v", "a 0 OVER, b 98");
}

#[test]
fn only_the_rule_with_overdraft_records_a_denied_request() {
    let other = "- {name: calls, domain: d, rate: 50r/d, descriptors: [{key: b}]}\n";
    for copies in [1, 300] {
        let member = in_process(&(native("rate: 10r/d, overdraft: true") + other));
        member.hit(&format!("d{} b=v*5", " a=v*11".repeat(copies)));
        member.expect("d a=v*0 b=v*0", "tokens 0 OVER, calls 50");
        assert_eq!(member.limiter().policy().counts(0).hits, 11 * copies as u64);
    }
}

#[test]
fn a_rule_that_cannot_become_a_budget_warns_once_it_sees_the_pattern() {
    let member = Member::start(&native("rate: 100r/d, queue: 1"));
    member.hit("d a=v*300");
    member.hit("d a=v*0");
    assert!(!member.log().contains("overdraft"));
    member.hit("d a=v*300");
    let line = member.log_line("set overdraft: true");
    line.assert_contains_all(&["WARN", "rule=\"tokens\""]);
}

#[test]
fn explain_and_diff_show_overdraft_and_record_nothing() {
    let member = Member::start(&native("rate: 100r/d, overdraft: true"));
    let explain = |hits| {
        member
            .get(&format!("/explain?domain=d&descriptor=a=v&hits={hits}"))
            .1
    };
    assert!(explain(300).contains("denies, and records the hits"));
    assert!(explain(0).contains("\"used\":0,\"verdict\":\"allows\""));
    member.hit("d a=v*100");
    assert!(explain(0).contains("the budget is spent"));
    let old = member.scratch.file("old.yaml", &native("rate: 100r/d"));
    let new = member.scratch.0.join("gabiond.yaml");
    let diff = String::from_utf8(run(&["check", text(&new), "--diff", text(&old)]).stdout).unwrap();
    diff.assert_contains("overdraft auto -> true; its counts are kept");
}

#[test]
fn every_reset_of_a_denial_is_its_retry_after() {
    for algorithm in [
        "rate: 10r/d",
        "rate: 10r/d, bucket: 1h",
        "rate: 1r/h, burst: 10",
    ] {
        for (overdraft, hits) in [(false, 1), (false, 5), (true, 0), (true, 5)] {
            let member = in_process(&native(&format!("{algorithm}, overdraft: {overdraft}")));
            member.hit("d a=v*10");
            let answer = member.hit(&format!("d a=v*{hits}"));
            let headers = headers(&answer);
            let reset = reset(&answer).to_string();
            for name in ["retry-after", "x-ratelimit-reset"] {
                assert_eq!(headers[name], reset, "{name}: {algorithm}, {hits} hits");
            }
        }
    }
}
