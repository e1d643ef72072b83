//! `is_negative_hits`, and budgets beyond 32 bits. The oracle is a counter that stops at zero.

use crate::adapter::protocol::metadata;
use crate::common::*;

const RULES: &str = "limits:
- {name: fixed, domain: d, rate: 1000r/mo, descriptors: [{key: fixed}]}
- {name: sliding, domain: d, rate: 1000r/d, bucket: 6h, descriptors: [{key: sliding}]}
- {name: bucket, domain: d, rate: 1r/h, burst: 1000, descriptors: [{key: bucket}]}
- {name: exact, domain: d, rate: 1000r/mo, pace: exact, descriptors: [{key: exact}]}
- {name: huge, domain: d, rate: 30G/mo, descriptors: [{key: huge}]}
exact_timeout_min: 2m
dynamic_metadata: always
";
const KINDS: [&str; 4] = ["fixed", "sliding", "bucket", "exact"];

// spec: bud-5, bud-7
#[test]
fn a_refund_stops_at_zero_and_banks_no_credit() {
    let member = Member::start(RULES);
    let mut state = 7u64;
    let mut short = 0;
    for (kind, limit) in KINDS
        .map(|kind| (kind, 1_000))
        .into_iter()
        .chain([("huge", 30_000_000_000u64)])
    {
        let mut used = 0;
        for step in 0..120 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let hits = (state >> 20) % (limit / 2) + 1;
            let is_refund = state >> 63 == 1;
            let sign = if is_refund { "-" } else { "" };
            let answer = member.hit(&format!("d {sign}{kind}=a*{hits}"));
            let fields = metadata(&answer);
            let fits = is_refund || used + hits <= limit;
            assert_eq!(answer.overall_code() == OK, fits, "{kind} {step}");
            assert_eq!(
                fields.contains_key("refunds_refused"),
                is_refund && hits > used,
                "{kind} {step}"
            );
            short += u64::from(is_refund && hits > used);
            used = if is_refund {
                used.saturating_sub(hits)
            } else {
                used + hits * u64::from(fits)
            };
            if fits {
                assert_eq!(
                    fields["remaining"],
                    (limit - used).to_string(),
                    "{kind} {step}"
                );
                let saturated = u32::try_from(limit - used).unwrap_or(u32::MAX);
                assert_eq!(answer.statuses[0].limit_remaining, saturated);
            }
        }
    }
    assert_eq!(member.snapshot()["fail_open"]["negative_hits"], short);
    member.log_line("a refund (is_negative_hits) was cut short");
    assert_eq!(limit(&member.hit("d huge=b")).0, u32::MAX);
}

// spec: bud-5
#[test]
fn a_call_can_spend_its_own_refund_and_its_descriptors_must_fit_together() {
    let member = Member::start(RULES);
    for kind in ["fixed", "sliding", "bucket"] {
        assert_eq!(member.code(&format!("d {kind}=a*800")), OK);
        assert_eq!(member.code(&format!("d -{kind}=a*500 {kind}=a*600")), OK);
        let left = metadata(&member.hit(&format!("d {kind}=a")));
        assert_eq!(left["remaining"], "99", "{kind}");
        let denial = metadata(&member.hit(&format!("d {kind}=b*600 {kind}=b*600")));
        assert!(denial["verdict"] == "denied" && !denial.contains_key("retry_after_ms"));
    }
}

// spec: bud-6
#[test]
fn any_member_takes_a_refund_and_a_new_member_learns_of_it() {
    // The checks with 0 hits only read here, so a denied cost is not to be recorded.
    let rules = RULES.replace("descriptors", "overdraft: false, descriptors");
    let members = cluster::<3>(&rules);
    for kind in KINDS {
        let key = format!("d {kind}=a");
        assert_eq!(members[0].code(&format!("{key}*1000")), OK);
        all_see(&members, &key, 0);
        members[1].hit(&format!("d -{kind}=a*700"));
        all_see(&members, &key, 700);
        assert_eq!(members[2].code(&format!("{key}*701")), OVER, "{kind}");
        assert_eq!(members[2].code(&format!("{key}*600")), OK, "{kind}");
        all_see(&members, &key, 100);
    }
    let late = Member::start_gossiping(&rules);
    introduce(&[&members[0], &members[1], &members[2], &late]);
    KINDS
        .iter()
        .for_each(|kind| all_see([&late], &format!("d {kind}=a"), 100));
    members[0].post("/reset?limiter=fixed&entry=fixed%3Da");
    all_see(&members, "d fixed=a", 1_000);
    members[1].hit("d fixed=a*10");
    all_see(&members, "d fixed=a", 990);
}

#[test]
fn refunds_survive_restarts_and_reloads() {
    let disk = Scratch::new();
    let config = |size| {
        format!(
            "storage: {{table_bytes: {size}, state_file: {:?}}}\n{RULES}",
            disk.0.join("state")
        )
    };
    for (left, huge) in [
        (900, 29_000_000_000u64),
        (800, 28_000_000_000),
        (700, 27_000_000_000),
    ] {
        let mut member = Member::start(&config("2m"));
        for kind in KINDS {
            member.hit(&format!("d {kind}=a*600"));
            assert_eq!(member.left(&format!("d -{kind}=a*500")), left, "{kind}");
        }
        member.hit("d huge=a*9000000000");
        member.hit("d -huge=a*8000000000");
        member.reload(&format!("{PORTS}{}", config("4m")));
        assert_eq!(
            KINDS.map(|kind| member.left(&format!("d {kind}=a*0"))),
            [left; 4]
        );
        assert_eq!(
            metadata(&member.hit("d huge=a*0"))["remaining"],
            huge.to_string()
        );
        member.shut_down();
    }
}

#[test]
fn a_reference_rule_charges_a_denied_request_because_envoy_refunds_it() {
    let file =
        "domain: d\ndescriptors: [{key: open, rate_limit: {unit: month, requests_per_unit: 2}}]";
    let files = directory(&[("d.yaml", file)]);
    let member = Member::start(&format!("reference: {{directory: {:?}}}\n", files.0));
    for _ in 0..3 {
        assert_eq!(member.admits("d open=a*1"), 2);
        assert_eq!(
            (member.code("d -open=a*1"), member.left("d open=a*0")),
            (OK, 0)
        );
        member.hit_times("d -open=a*1", 2);
    }
}

// spec: bud-8
#[test]
fn a_small_window_takes_more_refunded_hits_than_its_row_can_count() {
    let member =
        in_process("limits: [{name: k, domain: d, rate: 4000000r/mo, descriptors: [{key: k}]}]");
    for round in 0..200 {
        assert_eq!(member.left("d k=a*3000000"), 1_000_000 - round);
        assert_eq!(member.code("d k=a*1000001"), OVER);
        member.hit("d -k=a*2999999");
    }
}
