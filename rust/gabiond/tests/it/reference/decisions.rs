//! Verdicts and statuses, over gRPC.

use crate::common::*;

const RULES: &str = "
limits:
- {name: ip, domain: edge, rate: 3r/h, descriptors: [{key: ip}]}
- {name: path, domain: edge, rate: 100r/h, descriptors: [{key: path}]}
- {name: minute, domain: two, rate: 60r/m, window: 1h, limiter: wide, descriptors: [{key: k}]}
- {name: hour, domain: two, rate: 3r/h, limiter: narrow, window: 2h, descriptors: [{key: k}]}
- {name: watched, domain: dry, rate: 2r/h, mode: dry_run, descriptors: [{key: k}]}
- {name: enforced, domain: dry, rate: 5r/d, descriptors: [{key: k}]}
- {name: closed, domain: deny, mode: deny, descriptors: [{key: k}]}
- {name: off, domain: off, rate: 1r/h, mode: disabled, descriptors: [{key: k}]}
- {name: bucket, domain: tokens, rate: 50r/s, burst: 2, descriptors: [{key: k}]}
- {name: pair, domain: edge, rate: 2r/h, descriptors: [{key: a}, {key: b}]}
";

#[test]
fn a_limit_is_enforced_and_described_in_the_denial() {
    let member = Member::start(RULES);
    for status in ["ip 2", "ip 1", "ip 0"] {
        assert!(headers(&member.expect("edge ip=a", status)).is_empty());
    }
    let answer = member.expect("edge ip=a", "ip 0 OVER");
    assert_eq!(limit(&answer), (3, Unit::Hour));
    assert!((1..=3_600).contains(&reset(&answer)));
    let headers = headers(&answer);
    assert_eq!(headers["x-ratelimit-limit"], "3");
    assert_eq!(headers["x-ratelimit-remaining"], "0");
    assert_eq!(headers["retry-after"], reset(&answer).to_string());
    member.expect("edge ip=b", "ip 2");
}

#[test]
fn each_descriptor_gets_a_status_and_only_an_admitted_request_is_charged() {
    let member = Member::start(RULES);
    member.expect("edge*3 ip=a path=/", "ip 0, path 97");
    member.expect("edge ip=a path=/", "ip 0 OVER, path 97");
    for hits in [4, 4_000_000_000, u64::from(u32::MAX) + 1, u64::MAX] {
        member.expect(&format!("edge ip=b*{hits} path=/"), "ip 3 OVER, path 97");
    }
    // The last descriptor has no entries.
    let mixed = "edge nobody=knows path=/ ip=c,path=/ ip=c ";
    member.expect(mixed, "- 0, path 96, - 0, ip 2, - 0");
    // A descriptor's cost overrides the request's, and 0 only reads.
    member.expect("edge*7 ip=d*0", "ip 3");
    member.expect("edge*7 ip=d*2", "ip 1");
    member.expect("edge*0 ip=d", "ip 0");
    member.expect("edge ip=d*0", "ip 0 OVER");
    // Identical descriptors add up, and the order of entries does not matter.
    assert_eq!(member.admits("edge ip=e ip=e"), 1);
    member.expect("edge ip=e", "ip 0");
    member.expect("edge a=1,b=2", "pair 1");
    member.expect("edge b=2,a=1", "pair 0");
}

#[test]
fn modes_deny_observe_or_switch_off() {
    let member = Member::start(RULES);
    let closed = member.expect("deny k=v", "closed 0 OVER");
    assert_eq!(headers(&closed)["x-ratelimit-limit"], "0");
    for left in (0..5).rev() {
        member.expect("dry k=v", &format!("enforced {left}"));
        member.expect("off k=v", "- 0");
    }
    member.expect("dry k=v", "enforced 0 OVER");
    member
        .counts("watched")
        .assert_fields("allowed=2 would_deny=4");
    member
        .counts("enforced")
        .assert_fields("allowed=5 denied=1");
}

// spec: adm-8
#[test]
fn a_request_that_no_wait_helps_is_told_a_minute() {
    for (options, call) in [
        ("mode: deny", "d k=v"),
        ("mode: deny, rate: 9r/d", "d k=v"),
        ("rate: 5r/s", "d k=v*6"),
        ("rate: 5r/s", "d k=v*3 k=v*3"),
        ("rate: 5r/s", "d k=v*5000000000"),
        ("rate: 5r/s", "d k=v@0/SECOND"),
        ("rate: 5r/s, bucket: 100ms", "d k=v*6"),
        ("rate: 5r/s, burst: 2", "d k=v*3"),
        ("rate: 5r/s, burst: 2, limit_from: k", "d k=10*5"),
        ("rate: 5r/s, reserve: true", "d k=v*6"),
        ("rate: 5r/s, queue: {size: 9, timeout: 1h}", "d k=v*6"),
        ("concurrency: 2", "d k=v k=v k=v"),
        (
            "concurrency: 2, queue: {size: 9, timeout: 1h}",
            "d k=v k=v k=v",
        ),
    ] {
        let member = Member::start(&format!(
            "limits: [{{name: r, domain: d, descriptors: [{{key: k}}], {options}}}]"
        ));
        let answer = member.hit(call);
        assert_eq!(headers(&answer)["retry-after"], "60", "{options}: {call}");
        assert_eq!(reset(&answer), 60, "{options}: {call}");
    }
}

#[test]
fn a_busy_slot_is_told_a_second_unless_another_rule_never_admits_the_request() {
    let member = Member::start(
        "limits:
- {name: slots, domain: d, descriptors: [{key: k}], concurrency: 1}
- {name: closed, domain: d, descriptors: [{key: blocked}], mode: deny}",
    );
    assert_eq!(member.code("d k=v"), OK);
    assert_eq!(headers(&member.hit("d k=v"))["retry-after"], "1");
    assert_eq!(headers(&member.hit("d k=v blocked=v"))["retry-after"], "60");
}

#[test]
fn of_two_rules_the_one_that_denies_is_described() {
    let member = Member::start(RULES);
    for left in (0..6).rev() {
        member.expect("two k=v", &format!("hour {left}"));
    }
    let answer = member.expect("two k=v", "hour 0 OVER");
    assert_eq!(headers(&answer)["retry-after"], reset(&answer).to_string());
    assert!((1..=7_200).contains(&reset(&answer)));
}

#[test]
fn a_token_bucket_denies_for_at_least_a_second() {
    let member = Member::start(RULES);
    assert_eq!(member.code("tokens*2 k=v"), OK);
    let answer = member.hit("tokens*3 k=v");
    assert!(answer.overall_code() == OVER && reset(&answer) >= 1);
}

#[tokio::test]
async fn bytes_of_any_kind_are_counted_like_any_other_key() {
    let member = Member::start(RULES);
    let long = vec![b'x'; 64 << 10];
    for value in [&b""[..], b"\0", b"a\nb", b"\xff\xfe", &long] {
        let mut request = call("edge ip=");
        request.descriptors[0].entries[0].value = value.to_vec().into();
        for expected in [OK, OK, OK, OVER] {
            let answer = member.evaluate(request.clone()).await;
            assert_eq!(answer.overall_code(), expected, "{} bytes", value.len());
        }
    }
}

#[test]
fn excess_descriptors_and_long_keys_fail_open_but_an_oversized_request_is_denied() {
    let bounds =
        "storage: {max_descriptor_count: 2, max_descriptor_bytes: 2k, max_key_bytes: 1k}\n";
    let member = Member::start(&format!("{RULES}{bounds}"));
    assert_eq!(codes(&member.hit("edge ip=a ip=a ip=a ip=a ip=a")), [OK; 5]);
    member.expect("edge ip=a", "ip 0");
    for _ in 0..5 {
        member.expect(&format!("edge ip={}", "x".repeat(1_500)), "- 0");
    }
    member.expect(&format!("edge ip={}", "x".repeat(2_048)), "- 0 OVER");
    let many = Vec::from_iter((0..40).map(|i| format!("k{i}=v")));
    member.expect(&format!("edge {}", many.join(",")), "- 0");
    member.snapshot()["fail_open"]
        .assert_fields("too_many_descriptors=3 key_too_long=5 too_large=1 too_many_entries=1");
}

#[tokio::test]
async fn a_request_without_domain_or_descriptors_is_an_error_of_the_call() {
    let member = Member::start(RULES);
    let mut client = member.client().await;
    for request in [call(" ip=a"), call("edge")] {
        let status = client.should_rate_limit(request).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
    }
    member.snapshot()["fail_open"].assert_fields("no_domain=1 no_descriptors=1");
}

#[test]
fn without_rules_everything_passes() {
    let member = Member::start("limits: []\n");
    assert_eq!(member.code("edge ip=a"), OK);
    assert_eq!(member.snapshot()["decisions"]["unmatched_descriptors"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_concurrent_calls_admit_exactly_the_limit() {
    let member = Member::start(RULES);
    let client = member.client().await;
    let mut calls = tokio::task::JoinSet::new();
    for mut client in vec![client; 3_000] {
        calls.spawn(async move { client.should_rate_limit(call("edge path=/")).await.unwrap() });
    }
    let answers = calls.join_all().await;
    let allowed = answers.iter().filter(|a| a.get_ref().overall_code() == OK);
    assert_eq!(allowed.count(), 100);
}
