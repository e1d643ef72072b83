//! Prices against sums that were worked out on paper.

use super::Amount::{AtLeast, Exactly};
use super::*;
use crate::attributes::given::with_given;
use crate::policy::{parse_limits, policy_to_yaml};

fn policy(options: &str) -> String {
    format!(
        "attributes:
  dollars: {{lookup: {{from: model, values: {{small: 0.15, large: 15, free: 0}}}}}}
  plan: {{lookup: {{from: user, values: {{ann: pro}}}}}}
limits:
- {{name: r, domain: d, descriptors: [{{key: user}}], {options}}}"
    )
}

#[test]
fn a_price_is_rounded_up_once_and_saturates_also_after_it_is_printed() {
    let sum = "{a: 3, b: dollars}";
    for (price, entries, expected) in [
        ("7", "", Exactly(7)),
        ("1_000", "", Exactly(1_000)),
        ("{a: 1000000}", "a=0.002", Exactly(2_000)),
        ("{a: 1000000}", "a=0.00000101", Exactly(2)),
        ("dollars", "model=small", Exactly(1)),
        ("dollars", "model=new", Exactly(15)),
        ("{a: 1000000}", "a=9e-05", Exactly(90)),
        ("a", "a=1.5E+3", Exactly(1_500)),
        ("a", "a=1e-99", Exactly(1)),
        ("a", "a=1e99", Exactly(u64::MAX)),
        ("a", "a=1e400", Exactly(u64::MAX)),
        ("a", "a=1e99999999999999999999", Exactly(u64::MAX)),
        ("a", "a=0e400", Exactly(0)),
        ("a", "a=.5e3", Exactly(500)),
        ("a", "a=+1e3", Exactly(1_000)),
        ("{a: 1.5e1}", "a=100", Exactly(1_500)),
        ("a", "a=12", Exactly(12)),
        ("{a: 0.25, b: .25}", "a=1 b=2", Exactly(1)),
        (sum, "a=10 b=101 model=small", Exactly(46)),
        (sum, "a=10 b=100 model=free", Exactly(30)),
        (sum, "a=10 b=100 model=new", Exactly(1_530)),
        (sum, "a=10 b=100", Exactly(1_530)),
        (sum, "a=10 b=-100", AtLeast(30)),
        (sum, "a=NaN", AtLeast(0)),
        (sum, "a=99999999999999999999999 b=1", Exactly(u64::MAX)),
    ] {
        let text = policy(&format!(
            "match: request, rate: 9r/d, estimate: b, cost: {price}"
        ));
        let printed = policy_to_yaml(&parse_limits("test", &text).unwrap()).unwrap();
        let read = parse_limits("test", &printed).unwrap();
        let table = RuleTable::with_attributes(read.rules, &read.attributes).unwrap();
        let pairs = entries.split(' ').filter_map(|entry| entry.split_once('='));
        let pairs = Vec::from_iter(pairs.map(|(name, text)| (name.as_bytes(), text.as_bytes())));
        let found = with_given(&table, &pairs, |values| {
            of_request(&table, 0, Kind::Cost, values, |_| {})
        });
        assert_eq!(found, Some(expected), "{price} of {entries}");
        assert!(table.holds(0));
    }
}

#[test]
fn a_bad_price_is_refused_with_its_line() {
    for (options, expected) in [
        ("match: request, rate: 9r/d, cost: -1", "a whole number"),
        ("match: request, rate: 9r/d, cost: $a", "not the name"),
        ("match: request, rate: 9r/d, cost: [a, b]", "a whole number"),
        (
            "match: request, rate: 9r/d, cost: {a: -1}",
            "without a sign",
        ),
        ("match: request, rate: 9r/d, cost: {a: 0.0000001}", "six"),
        (
            "match: request, rate: 9r/d, cost: {a: dolars}",
            "mean dollars?",
        ),
        ("match: request, rate: 9r/d, cost: {a: plan}", "has \"pro\""),
        ("rate: 9r/d, cost: true", "a whole number"),
        ("rate: 9r/d, cost: a", "match: request"),
        ("rate: 9r/d, reserve: false, estimate: 1", "is reserved"),
        ("concurrency: 1, estimate: 2", "one slot"),
    ] {
        let error = parse_limits("test", &policy(options)).unwrap_err()[0].to_string();
        assert!(
            error.starts_with("test:5:") && error.contains(expected),
            "{error}"
        );
    }
}
