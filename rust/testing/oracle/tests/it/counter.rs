//! `Counter` against values worked out on paper.

use gabion_oracle::{Counter, Policy, Rule};

const S: u64 = 1_000_000_000;

fn per_minute(limit: u32) -> Policy {
    Policy::Window {
        limit,
        bucket_ns: 60 * S,
        buckets: 1,
        weighted: false,
    }
}

#[test]
fn a_window_is_exact_except_at_its_boundary() {
    let rule = Rule::new(per_minute(10));
    let mut counter = Counter::default();
    (0..3).for_each(|_| counter.record(10 * S..11 * S));
    assert_eq!(counter.remaining(&rule, 11 * S..12 * S), 7..=7);
    assert_eq!(counter.remaining(&rule, 59 * S..61 * S), 7..=10);
    counter.record(59 * S..61 * S);
    assert_eq!(counter.remaining(&rule, 62 * S..63 * S), 9..=10);
}

#[test]
fn uncertain_hits_and_lowered_limits_reduce_what_remains() {
    let mut rule = Rule::new(per_minute(10));
    let mut counter = Counter::default();
    (0..4).for_each(|_| counter.record(S..2 * S));
    counter.record_uncertain(S..2 * S);
    assert_eq!(counter.remaining(&rule, 3 * S..4 * S), 5..=6);
    rule.change(5 * S..6 * S, per_minute(3));
    assert_eq!(counter.remaining(&rule, 7 * S..8 * S), -2..=-1);
}

#[test]
fn a_bucket_refills_for_the_shortest_and_the_longest_possible_time() {
    let (rate, burst) = (1.0, 10);
    let rule = Rule::new(Policy::TokenBucket { rate, burst });
    let mut counter = Counter::default();
    (0..8).for_each(|_| counter.record(10 * S..11 * S));
    assert_eq!(counter.remaining(&rule, 10 * S..11 * S), 2..=3);
    assert_eq!(counter.remaining(&rule, 13 * S..14 * S), 4..=6);
    assert_eq!(counter.remaining(&rule, 30 * S..31 * S), 10..=10);
}
