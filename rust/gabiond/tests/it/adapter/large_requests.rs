//! With default settings, no size or shape of request escapes a limit.

use crate::common::*;
use gabion_pipeline::stats::Cause;
use gabion_server::protocol::RateLimitDescriptor;

const RULES: &str = "limits:
- {name: wide, domain: d, rate: 1000r/h, descriptors: [{key: wide}]}
- {name: tight, domain: d, rate: 2r/h, descriptors: [{key: tight}]}
";
const PICKED: &str = "- {name: user, domain: d, match: request, rate: 2r/h, \
                      descriptors: [{key: user}]}\n";

/// How many of five such requests are admitted; nothing may fail open.
fn admitted(rules: &str, descriptors: Vec<RateLimitDescriptor>) -> usize {
    let member = in_process(rules);
    let request = request("d", descriptors);
    let service = member.service();
    let mut passed = 0;
    for _ in 0..5 {
        if service.answer(&request).overall_code() == Code::Ok {
            passed += 1;
        }
    }
    assert_eq!(
        Cause::ALL.map(|cause| member.limiter().tally().of_cause(cause)),
        [0; 17]
    );
    passed
}

fn wide(count: usize) -> Vec<RateLimitDescriptor> {
    (0..count)
        .map(|n| descriptor(&[("wide", &n.to_string())]))
        .collect()
}

#[tokio::test]
async fn long_values_of_any_bytes_are_counted_to_their_last_byte() {
    let member = Member::start(&format!("{RULES}{PICKED}"));
    for (key, last) in [("tight", 0), ("tight", 1), ("user", 0), ("user", 1)] {
        let mut long = descriptor(&[(key, "")]);
        long.entries[0].value = [vec![0xff; 300_000], vec![last]].concat().into();
        for expected in [Code::Ok, Code::Ok, Code::OverLimit] {
            let answer = member.evaluate(request("d", vec![long.clone()])).await;
            assert_eq!(answer.overall_code(), expected, "{key}");
        }
    }
}

#[test]
fn the_last_of_many_descriptors_counts_and_its_denial_charges_no_other() {
    for count in [64, 254, 255, 4_095] {
        let member = in_process(RULES);
        let call = request(
            "d",
            [wide(count), vec![descriptor(&[("tight", "x")])]].concat(),
        );
        let got = [(); 3].map(|()| member.service().answer(&call).overall_code());
        assert_eq!(got, [Code::Ok, Code::Ok, Code::OverLimit], "{count}");
        let after = member.service().answer(&request("d", wide(count))).statuses;
        assert!(
            after.iter().all(|status| status.limit_remaining == 997),
            "{count}"
        );
    }
}

#[test]
fn repeats_of_a_descriptor_add_up() {
    assert_eq!(admitted(RULES, vec![descriptor(&[("wide", "x")]); 400]), 2);
}

#[test]
fn an_attribute_is_found_behind_many_entries() {
    let entries = [vec![("padding", "x"); 200], vec![("user", "ann")]].concat();
    assert_eq!(
        admitted(&format!("{RULES}{PICKED}"), vec![descriptor(&entries)]),
        2
    );
}

#[test]
fn a_rule_applies_behind_any_number_of_other_matches() {
    for (first, last) in [("all", "all"), ("request", "request"), ("all", "request")] {
        let rule = |n, matching, limit| {
            format!(
                "- {{name: r{n}, limiter: r{n}, domain: d, match: {matching}, rate: {limit}r/h, \
                 descriptors: [{{key: k}}]}}\n"
            )
        };
        let loose: String = (0..300).map(|n| rule(n, first, 100)).collect();
        let rules = format!("limits:\n{loose}{}", rule(300, last, 2));
        assert_eq!(
            admitted(&rules, vec![descriptor(&[("k", "x")])]),
            2,
            "{first}, {last}"
        );
    }
}

#[tokio::test]
async fn a_request_too_large_to_evaluate_is_denied_because_envoy_admits_on_errors() {
    let member = Member::start(RULES);
    let padded = vec![descriptor(&[("wide", &"x".repeat(60_000))]); 80];
    for descriptors in [padded, wide(4_097)] {
        let mut call = tonic::Request::new(request("d", descriptors));
        call.metadata_mut()
            .insert("x-envoy-internal", "true".parse().unwrap());
        let answer = member.client().await.should_rate_limit(call).await.unwrap();
        assert_eq!(answer.get_ref().overall_code(), Code::OverLimit);
    }
    assert_eq!(member.snapshot()["fail_open"]["too_large"], 2);
    assert!(
        member
            .log_line("too_large")
            .contains("server.max_request_bytes")
    );
}

#[tokio::test]
async fn what_explicit_bounds_leave_uncounted_is_counted_and_logged() {
    let bounds = "storage: {max_descriptor_count: 1, max_key_bytes: 4}\n";
    let member = Member::start(&format!("{RULES}{bounds}"));
    for _ in 0..20 {
        member.evaluate(request("d", wide(2))).await;
    }
    let log = member.log();
    let snapshot = member.snapshot();
    let windows = 1 + snapshot["uptime_ms"].as_u64().unwrap() / 10_000;
    for cause in ["key_too_long", "too_many_descriptors"] {
        assert_eq!(snapshot["fail_open"][cause], 20);
        assert!(
            (1..=windows).contains(&(log.matches(cause).count() as u64)),
            "{log}"
        );
    }
}
