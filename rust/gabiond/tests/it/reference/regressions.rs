//! Regression tests for failures that are known from other rate limiters.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::common::*;

/// The specific branch lacks the next key, and only the wildcard has it.
#[test]
fn each_branch_has_its_limit_and_a_hidden_one_is_named() {
    let files = Scratch::new();
    let file = files.file(
        "tree.yaml",
        "domain: tree
descriptors:
- key: user
  value: ann
  descriptors: [{key: path, rate_limit: {unit: day, requests_per_unit: 9}}]
- key: user
  value: a*
  descriptors: [{key: method, rate_limit: {unit: day, requests_per_unit: 1}}]
- key: user
  value: anna*
  descriptors: [{key: method, rate_limit: {unit: day, requests_per_unit: 5}}]
- key: user
  descriptors: [{key: agent, rate_limit: {unit: day, requests_per_unit: 2}}]
",
    );
    let reference = format!("{PORTS}reference: {{directory: '{}'}}\n", files.0.display());
    let member = Member::start_with(&reference, &[]);
    for (entries, limit) in [
        ("user=ann,path=/", 9),
        ("user=amy,method=GET", 1),
        ("user=bob,agent=x", 2),
    ] {
        assert_eq!(
            member.admits(&format!("tree {entries}")),
            limit,
            "{entries}"
        );
    }
    let output = stdout(&["check", "--reference", text(&files.0)]);
    let place = format!("{}:11:", file.display());
    let line = output
        .lines()
        .find(|line| line.contains("it never matches"));
    let line = line.unwrap_or_else(|| panic!("no warning: {output}"));
    line.assert_contains_all(&[&place, "user_anna*.method"]);
    assert_eq!(output.matches("it never matches").count(), 1, "{output}");
}

fn limits(rate: u32) -> String {
    format!(
        "{PORTS}response_headers: [always, all]\nlimits:\n- {{name: a, domain: d, rate: {rate}r/d, \
         descriptors: [{{key: k}}]}}\n"
    )
}

/// Checks that a response is consistent with itself, whichever limit applied.
fn assert_consistent(answer: &RateLimitResponse) {
    let status = &answer.statuses[0];
    let limit = status.current_limit.as_ref().unwrap().requests_per_unit;
    assert!(status.limit_remaining <= limit, "{status:?}");
    if status.code() == OVER {
        assert_eq!(status.limit_remaining, 0, "{status:?}");
    }
    for header in &answer.response_headers_to_add {
        if header.key == "x-ratelimit-remaining" {
            assert_eq!(header.value, status.limit_remaining.to_string());
        }
        let longest = "9007199254740991".len();
        assert!(
            header.value.len() <= longest || header.key.starts_with(b"ratelimit"),
            "{header:?}"
        );
    }
}

/// Moves the limit far below the current count and back, while requests arrive.
#[test]
fn a_limit_lowered_under_load_leaves_remaining_at_zero() {
    let member = Member::start_with(&limits(100_000), &[]);
    let admitted = AtomicU32::new(0);
    let used = || admitted.load(Ordering::Relaxed);
    std::thread::scope(|scope| {
        let reloads = scope.spawn(|| {
            for _ in 0..5 {
                let before = used();
                wait_for("admitted hits", || used() >= before + 20);
                member.reload(&limits(10));
                assert_consistent(&member.expect("d k=x", "a 0 OVER"));
                member.reload(&limits(100_000));
            }
        });
        let load = || {
            while !reloads.is_finished() {
                let answer = member.hit("d k=x");
                assert_consistent(&answer);
                admitted.fetch_add((answer.overall_code() == OK).into(), Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(load))));
    });
    assert_eq!(member.left("d k=x"), 100_000 - used() - 1);
}

/// The state that a failed reload must not change: the member's identity and its counters.
fn stable_state(member: &Member) -> Value {
    let snapshot = member.snapshot();
    let gossip = &snapshot["gossip"];
    let table = &snapshot["table"];
    serde_json::json!([
        gossip["node"],
        gossip["incarnation"],
        gossip["session"],
        gossip["bound"],
        gossip["peers"][0]["up"],
        table["rows"],
        table["live"],
        table["claims"],
        snapshot["rules"],
        snapshot["config"]["rules_fingerprint"],
    ])
}

/// The rules are valid, and each case fails at a different later stage of the reload.
#[test]
fn a_reload_that_fails_late_leaves_running_counters_untouched() {
    let rules = "limits: [{name: a, domain: d, rate: 10r/d, descriptors: [{key: k}]}]\n";
    let [member, peer] = cluster(rules);
    let raised = member.config().replace("rate: 10r/d", "rate: 20r/d");
    member.expect("d*4 k=x", "a 6");
    let before = stable_state(&member);
    let keys = "gossip: {auth_key_file: /no/such/keys, ";
    let many = "limits: [{name: b, domain: d, rate: 1r/d, cardinality: 4000000000, \
                descriptors: [{key: j}]}, ";
    let with = |line| format!("{raised}{line}");
    for (config, word) in [
        (raised.replace("gossip: {", keys), "/no/such/keys"),
        (with("storage: {table_bytes: 64}"), "table_bytes"),
        (with("flags: {x: {default: 500%}}"), "flags"),
        (with("tls: {cert_file: /no/c, key_file: /no/k}"), "/no/c"),
        (raised.replace("limits: [", many), "cardinalities"),
        (with("observe: {sample: 0}"), "observe.sample"),
        (with("reference: {directory: /no/such}"), "/no/such"),
    ] {
        member.put(&config);
        member.json("POST /reload", 409).assert_contains(word);
        assert_eq!(stable_state(&member), before, "{word}");
    }
    member.expect("d k=x", "a 5");
    all_see([&peer], "d k=x", 5);
    member.reload(&raised);
    member.expect("d k=x", "a 14");
}

/// Once a reload has returned, requests on an existing connection see the new limit.
#[tokio::test]
async fn a_changed_limit_holds_for_the_next_request() {
    let member = Member::start_with(&limits(1_000), &[]);
    let mut client = member.client().await;
    let mut used = 0;
    for (rate, layout) in (0..20u32).map(|n| (2_000 - 90 * n, n % 3 == 0)) {
        let mut config = limits(rate);
        if layout {
            // An added rule needs a new table, into which the counts are copied.
            config += "- {name: b, domain: d, rate: 1r/d, descriptors: [{key: other}]}\n";
        }
        member.reload(&config);
        let answer = client.should_rate_limit(call("d k=x")).await;
        let status = answer.unwrap().into_inner().statuses[0].clone();
        used += 1;
        assert_eq!(status.current_limit.unwrap().requests_per_unit, rate);
        assert_eq!(status.limit_remaining, rate - used, "{rate}");
    }
}
