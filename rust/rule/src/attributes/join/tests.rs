//! Compares each domain of drawn, joined policies with its policy alone.

use proptest::prelude::*;

use super::*;
use crate::attributes::{Found, Resolver};
use crate::policy::{Policy, parse_limits};
use crate::{RuleIdx, RuleTable};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A policy whose only rule counts by all [`NAMES`].
fn policy(domain: usize, attributes: &[String]) -> Policy {
    let attributes = attributes.join(", ");
    let keys = NAMES.map(|name| format!("{{key: {name}}}")).join(", ");
    let text = format!(
        "attributes: {{{attributes}}}\nlimits: [{{name: r, domain: d{domain}, match: request, \
         rate: 1r/h, descriptors: [{keys}]}}]"
    );
    parse_limits("test", &text).unwrap()
}

/// A lookup that adds `shift` to a number, modulo 5.
fn lookup(name: &str, from: &str, shift: usize) -> String {
    let pairs = Vec::from_iter((0..5).map(|key| format!("{key}: {}", (key + shift) % 5)));
    let values = pairs.join(", ");
    format!("{name}: {{lookup: {{from: {from}, values: {{{values}}}}}}}")
}

fn joined(policies: &[Policy], supplied: &[&str]) -> Result<RuleTable, RuleError> {
    let supplied = supplied.iter().map(|name| name.to_string()).collect();
    let parts = Vec::from_iter(policies.iter().map(|policy| Part {
        attributes: &policy.attributes,
        supplied: &supplied,
        domains: vec![&policy.rules[0].domain],
    }));
    let rules = policies
        .iter()
        .flat_map(|policy| policy.rules.clone())
        .collect();
    Ok(RuleTable::with_attributes(rules, &join(&parts)?).unwrap())
}

/// A rule's key, for a request with the raw attributes a=0, b=1, c=2 and d=3.
fn key(table: &RuleTable, rule: RuleIdx) -> String {
    let source = |source_index| match table.sources().name(source_index) {
        [letter] => Found::of(&b"0123"[usize::from(letter - b'a')..][..1]),
        _ => Found::Absent,
    };
    let values = Resolver::new(table.attributes(), &source);
    let entries = table.counted_by(rule, &values).unwrap();
    entries
        .iter()
        .map(|(_, value)| char::from(value[0]))
        .collect()
}

/// Each name is raw, or derives from one before it in a drawn order.
fn declarations() -> impl Strategy<Value = Vec<String>> {
    let order = Just(NAMES.to_vec()).prop_shuffle();
    let choices = prop::array::uniform3(prop::option::of((0..3_usize, 1..3_usize)));
    (order, choices).prop_map(|(names, choices)| {
        let mut all = Vec::new();
        for (at, choice) in (1..).zip(choices) {
            if let Some((input, shift)) = choice {
                all.insert(0, lookup(names[at], names[input % at], shift));
            }
        }
        all
    })
}

proptest! {
    // spec: attr-15
    #[test]
    fn a_domain_has_the_keys_and_the_digest_of_its_policy_alone(
        drawn in prop::collection::vec(declarations(), 2..8),
    ) {
        let policies = Vec::from_iter(drawn.iter().enumerate().map(|(at, part)| policy(at, part)));
        let all = joined(&policies, &NAMES).unwrap();
        for (rule, own) in (0..).zip(policies) {
            let alone = RuleTable::with_attributes(own.rules, &own.attributes).unwrap();
            prop_assert_eq!(key(&all, rule), key(&alone, 0));
            prop_assert_eq!(all.digests()[usize::from(rule)], alone.digests()[0]);
        }
    }
}

#[test]
fn a_name_that_a_policy_neither_declares_nor_is_supplied_is_another_s() {
    let policies = [policy(0, &[]), policy(1, &[lookup("b", "a", 4)])];
    assert_eq!(key(&joined(&policies, &[]).unwrap(), 0), "0423");
    assert_eq!(key(&joined(&policies, &["b"]).unwrap(), 0), "0123");
}

#[test]
fn a_lookup_and_its_reverse_each_read_their_raw_input() {
    let policies = [
        policy(0, &[lookup("a", "b", 1)]),
        policy(1, &[lookup("b", "a", 4)]),
    ];
    let table = joined(&policies, &[]).unwrap();
    assert_eq!([key(&table, 0), key(&table, 1)], ["2123", "0423"]);
}

#[test]
fn only_different_declarations_count_towards_the_maximum() {
    let alike = Vec::from_iter((0..100).map(|at| policy(at, &[lookup("b", "a", 1)])));
    let table = joined(&alike, &[]).unwrap();
    assert_eq!(table.attributes().attributes().iter().len(), 1);

    let different = Vec::from_iter((0..=MAX_DERIVED_ATTRIBUTES).map(|at| {
        policy(
            at,
            &[format!("b: {{lookup: {{from: a, values: {{0: v{at}}}}}}}")],
        )
    }));
    assert_eq!(key(&joined(&different[1..], &[]).unwrap(), 63), "0v23");
    let error = joined(&different, &[]).unwrap_err().to_string();
    assert!(error.contains("at most 64"), "{error}");
}

#[test]
fn joined_lookups_are_declared_alike_and_share_no_list() {
    let declarations = [
        "a: {lookup: {from: d, file: /plans}}".to_owned(),
        "b: {lookup: {from: d, networks: true, values: {10.0.0.0/8: own}}}".to_owned(),
        lookup("c", "d", 1),
    ];
    let policies = [policy(0, &declarations)];
    let table = joined(&policies, &[]).unwrap();
    let parsed = &policies[0].attributes;
    let running = table.attributes().attributes();
    assert!(running.iter().eq(parsed.iter()));

    let list = |attributes: &Attributes, name| {
        let attribute = attributes.unscoped().named(name).unwrap();
        Arc::clone(crate::lists::list_of(attribute).unwrap())
    };
    assert!(list(running, "b").contains([10, 1, 2, 3].into()));
    assert!(!Arc::ptr_eq(&list(running, "b"), &list(parsed, "b")));
    list(running, "a").replace(list(running, "b").snapshot().unwrap());
    assert!(list(parsed, "a").is_missing());
}
