//! Small histories whose right answers follow from arithmetic.

use gabion_oracle::{BoundReport, Charge, History, Kind, Policy, Request, Rule};

const MS: u64 = 1_000_000;
const BUCKET: Policy = Policy::TokenBucket {
    rate: 10.0,
    burst: 10,
};

fn window(buckets: u64, weighted: bool) -> Policy {
    Policy::Window {
        limit: 10,
        bucket_ns: 1_000 * MS,
        buckets,
        weighted,
    }
}

/// One key's `(milliseconds, hits, admitted)`; replication takes 100 ms.
fn history(policy: Policy, requests: &[(u64, u32, bool)]) -> History {
    let request = |&(at_ms, hits, admitted): &(u64, u32, bool)| Request {
        member: 0,
        sent_ns: at_ms * MS,
        answered_ns: at_ms * MS,
        clock_error_ns: 0,
        admitted,
        charges: vec![Charge {
            rule: 0,
            key: 0,
            hits,
            remaining: None,
            replicated_ns: (at_ms + 100) * MS,
        }],
    };
    History {
        rules: vec![Rule::new(policy)],
        requests: requests.iter().map(request).collect(),
        ..History::default()
    }
}

fn kinds(history: History) -> Vec<Kind> {
    history
        .check()
        .findings
        .iter()
        .map(|found| found.kind)
        .collect()
}

#[test]
fn each_algorithm_frees_capacity_at_the_right_time() {
    for (policy, at_ms, room) in [
        (window(1, false), 999, 0),
        (window(1, false), 1_000, 10),
        (window(3, false), 2_999, 0),
        (window(3, false), 3_000, 10),
        (window(1, true), 1_300, 3),
        (BUCKET, 899, 3),
        (BUCKET, 900, 4),
        (BUCKET, 60_000, 10),
    ] {
        let admits = |hits| Rule::new(policy).admits(&[(500 * MS, 10)], hits, at_ms * MS);
        assert!(admits(room) && !admits(room + 1), "{policy:?} at {at_ms}");
    }
}

#[test]
fn a_changed_bucket_keeps_its_level_and_refills_at_the_new_rate() {
    let mut rule = Rule::new(BUCKET);
    rule.change(
        200 * MS..200 * MS,
        Policy::TokenBucket {
            rate: 1.0,
            burst: 8,
        },
    );
    assert!(!rule.admits(&[(0, 10)], 1, 1_199 * MS));
    assert!(rule.admits(&[(0, 10)], 1, 1_200 * MS));
}

#[test]
fn a_denial_is_wrong_only_if_no_order_or_clock_explains_it() {
    let wrong = history(BUCKET, &[(0, 10, true), (150, 1, false), (160, 1, true)]);
    let (mut slow, mut skewed) = (wrong.clone(), wrong.clone());
    slow.requests[1].answered_ns = 170 * MS;
    skewed.requests[1].clock_error_ns = 60 * MS;
    assert_eq!(kinds(wrong), [Kind::WrongDenial]);
    assert_eq!(kinds(slow), []);
    assert_eq!(kinds(skewed), []);
}

#[test]
fn one_exhausted_counter_denies_a_request_and_the_others_are_not_charged() {
    let mut history = history(
        window(1, false),
        &[(0, 10, true), (1, 5, false), (2, 10, true)],
    );
    let second = Charge {
        key: 1,
        ..history.requests[1].charges[0]
    };
    history.requests[1].charges.insert(0, second);
    history.requests[2].charges[0].key = 1;
    let summary = history.check();
    assert_eq!((summary.ideal, summary.findings), (2, vec![]));
}

#[test]
fn excess_accumulates_and_needs_a_timely_report_by_the_same_member() {
    for (member, at_ms, hits, covered) in [
        (0, 0, 4, true),
        (0, 0, 3, false),
        (1, 0, 4, false),
        (0, 900, 4, false),
    ] {
        let mut history = history(BUCKET, &[(0, 10, true), (100, 3, true), (200, 3, true)]);
        history.bounds.push(BoundReport {
            member,
            rule: 0,
            at_ns: at_ms * MS,
            hits,
        });
        assert_eq!(!kinds(history).contains(&Kind::Excess), covered);
    }
}

#[test]
fn remaining_may_lag_only_until_hits_are_replicated() {
    for (at_ms, remaining, expected) in [
        (50, 9, None),
        (100, 5, None),
        (100, 6, Some(Kind::RemainingTooHigh)),
        (50, 4, Some(Kind::RemainingTooLow)),
    ] {
        let mut history = history(window(1, false), &[(0, 4, true), (at_ms, 1, true)]);
        history.requests[1].charges[0].remaining = Some(remaining);
        assert_eq!(kinds(history).pop(), expected);
    }
}
