//! Large policies load, and every rule that applies to a request is found.

use std::collections::BTreeSet;

use gabion_rule::limits::{MAX_REQUEST_RULES, MAX_RULES};
use gabion_rule::policy::parse_limits;
use gabion_rule::reference::{self, Options, SourceFile};
use gabion_rule::{Aside, Context, Entries, FlagStates, KeyHasher, RuleIdx, RuleTable, Scan};

type Descriptor<'e> = &'e [(&'e [u8], &'e [u8])];

/// A table of `count` rules that share their defaults through a merge key.
fn table(count: usize, settings: impl Fn(usize) -> String) -> RuleTable {
    let mut text = "limits:\n".to_owned();
    for i in 0..count {
        let defaults = if i == 0 {
            "&d {domain: d, rate: 5r/m}"
        } else {
            "*d"
        };
        text += &format!("- {{<<: {defaults}, name: r{i}, {}}}\n", settings(i));
    }
    let policy = parse_limits("p.yaml", &text).expect("a valid policy");
    RuleTable::build(policy.rules).expect("a valid table")
}

fn matches(table: &RuleTable, entries: Descriptor<'_>) -> Vec<RuleIdx> {
    let mut found = Vec::new();
    table.for_each_match(b"d", entries, |rule| found.push(rule));
    found
}

/// The request rules that apply, and the number that were evaluated.
fn evaluate(table: &RuleTable, entries: Descriptor<'_>, scan: Scan) -> (Vec<RuleIdx>, usize) {
    let context = Context {
        hasher: &KeyHasher::new([1; 16]),
        generation: &|_| 0,
        flags: &FlagStates::new(&|_| None),
    };
    let values = Entries {
        entries,
        has_query: false,
    };
    let mut aside = Aside::default();
    let mut outcomes = Vec::new();
    table.for_each_request_rule(b"d", &values, &context, &mut aside, scan, |_, outcome| {
        outcomes.push(outcome);
    });
    (
        outcomes
            .iter()
            .flatten()
            .map(|applies| applies.rule)
            .collect(),
        outcomes.len(),
    )
}

#[test]
fn only_relevant_rules_of_fifty_thousand_are_evaluated() {
    let table = table(50_000, |i| {
        let exact = format!("descriptors: [{{key: k, value: v{}}}]", i / 4);
        match i % 4 {
            0 => exact,
            1 => format!("match: path, {exact}"),
            2 => format!("match: request, {exact}"),
            _ => format!("match: request, only_if: [{{method: GET, k: v{}}}]", i / 4),
        }
    });
    assert_eq!(table.never_apply(), []);
    assert_eq!(table.by_name("d", "r49999"), Some(49_999));
    let request: Descriptor<'_> = &[(b"k", b"v12499"), (b"method", b"GET")];
    assert_eq!(matches(&table, &request[..1]), [49_996, 49_997]);
    assert_eq!(
        evaluate(&table, request, Scan::Indexed),
        (vec![49_998, 49_999], 2)
    );
}

#[test]
fn a_hidden_wildcard_is_found_among_thousands_of_reference_limits() {
    let mut text = "domain: d\ndescriptors:\n".to_owned();
    let limit = "rate_limit: {unit: day, requests_per_unit: 2}";
    for value in (0..5_000)
        .map(|i| format!("t{i}/*"))
        .chain(["t4999/x*".into()])
    {
        text += &format!("- {{key: k, value: {value}, {limit}}}\n");
    }
    let file = SourceFile {
        name: "d.yaml".into(),
        bytes: text.into(),
    };
    let policy = reference::read(&[file], Options::default()).unwrap();
    assert_eq!((policy.rules.len(), policy.notices.len()), (5_000, 1));
    assert_eq!(policy.notices[0].rule, "k_t4999/x*");
}

#[test]
fn too_many_rules_are_refused_before_any_is_built() {
    let text = format!("limits:\n{}", "- x\n".repeat(MAX_RULES + 1));
    let errors = parse_limits("p.yaml", &text).unwrap_err();
    let expected = "p.yaml:65537:3: limits: 65536 rules are more than 65535";
    assert!(
        errors.len() == 1 && errors[0].to_string().starts_with(expected),
        "{errors:?}"
    );
}

#[test]
fn matching_many_rules_does_not_displace_a_later_one() {
    let prefix = |i| format!("descriptors: [{{key: k, value: '{}*'}}]", "a".repeat(i % 7));
    let padded = [b"aaaaaa".as_slice(), &[0xFF; 100_000]].concat();
    let request: Descriptor<'_> = &[(b"k", &padded)];
    for count in [16, 17, 32, 33, 300] {
        let all: Vec<RuleIdx> = (0..).take(count).collect();
        assert_eq!(matches(&table(count, prefix), request), all);
        let table = table(count, |i| format!("match: request, {}", prefix(i)));
        assert_eq!(evaluate(&table, request, Scan::Indexed).0, all);
    }
}

#[test]
fn an_unlimited_rule_shields_from_any_number_of_earlier_rules() {
    let table = table(41, |i| match i {
        40 => "mode: unlimited, descriptors: [{key: k, value: admin}]".into(),
        _ => "descriptors: [{key: k}]".into(),
    });
    assert_eq!(matches(&table, &[(b"k", b"admin")]), [40]);
}

#[test]
fn the_request_index_agrees_with_evaluating_every_rule() {
    let keys = [
        "",
        "value: a",
        "value: ab",
        "value: 'a*'",
        "value: 'ab*'",
        "fallback: a",
    ];
    let patterns = [
        "a",
        "[a, ab, a]",
        "'ab*'",
        "['a*', 'ab*', b]",
        "''",
        "[a, '']",
        "'*b'",
        "'a*c'",
    ];
    let count = keys.len() * patterns.len() * patterns.len();
    assert!(count > MAX_REQUEST_RULES);
    let values = ["", "a", "ab", "abc", "b", "c"].map(str::as_bytes);
    // The second clause is either in the same alternative or in one of its own.
    for separator in [", ", "}, {"] {
        let table = table(count, |i| {
            let key = keys[i % 6];
            let y = patterns[i / 6 % 8];
            let z = patterns[i / 48];
            let extra = match i {
                201 => "replaces: [r0, r383]",
                302 => "last: true",
                _ => "",
            };
            format!(
                "match: request, descriptors: [{{key: x, {key}}}], \
                 only_if: [{{y: {y}{separator}z: {z}}}], {extra}"
            )
        });
        let mut applied = BTreeSet::new();
        for i in 0..216 {
            let x = values[i % 6];
            let y = values[i / 6 % 6];
            let z = values[i / 36];
            let request: Descriptor<'_> = &[(b"x", x), (b"y", y), (b"z", z)];
            let (expected, _) = evaluate(&table, request, Scan::All);
            assert_eq!(evaluate(&table, request, Scan::Indexed).0, expected);
            applied.extend(expected);
        }
        assert!(applied.len() > 300, "{}", applied.len());
    }
}
