//! What a plain number means as a key's own limit.

use super::*;
use crate::policy::parse_limits;

fn rule(options: &str) -> Rule {
    let text = format!(
        "limits: [{{name: a, domain: d, match: request, descriptors: [{{key: k}}], {options}, \
         limit_from: plan, tiers: {{by: plan, rates: {{pro: 6}}}}}}]"
    );
    parse_limits("test", &text).unwrap().rules.remove(0)
}

fn size(limit: OwnLimit) -> u64 {
    match limit {
        OwnLimit::Window { hits, .. } => hits,
        OwnLimit::Bucket { burst, .. } => burst.into(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_plain_number_takes_the_place_of_the_written_one_whatever_the_period() {
    for period in [
        "s", "10s", "30s", "1000s", "10m", "10d", "60d", "70d", "300d",
    ] {
        // A key's burst is the rule's times the ratio of their numbers.
        for (count, burst, expected) in [
            ("3", "", 6),
            ("100", "", 6),
            ("1.5", "", 6),
            ("3", ", burst: 3", 6),
            ("1.5", ", burst: 1", 4),
        ] {
            let written = rule(&format!("rate: {count}r/{period}{burst}"));
            let printed = rule(&format!("rate: {}{burst}", written.rate_text()));
            for rule in [written, printed] {
                let limits = [of_tier(&rule, b"pro"), of_value(&rule, b"6").unwrap()];
                assert_eq!(limits.map(size), [expected; 2], "{count}r/{period}{burst}");
            }
        }
    }
}
