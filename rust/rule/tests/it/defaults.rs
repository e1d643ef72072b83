//! What a rule means when it leaves out `descriptors`, `domain`, `match` and `pace`.

use gabion_rule::policy::parse_limits;
use gabion_rule::{Pace, RuleConfig, RuleTable};

use crate::common::{names, rule, table};

#[test]
fn the_short_form_is_the_long_form() {
    let mut short = rule("by: [user, path], rate: 100r/m");
    let long =
        rule("domain: api, match: request, descriptors: [{key: user}, {key: path}], rate: 100r/m");
    short.place.clone_from(&long.place);
    assert_eq!(short, long);
}

#[test]
fn mistakes_in_the_short_form_are_refused_with_their_place() {
    for (options, expected) in [
        ("by: user, descriptors: [{key: a}]", "limits[0].by: "),
        ("by: user, match: all", "by means match: request"),
        ("by: 'user, path'", "by: [user, path]"),
        ("by: $remote_addr", "not the name of one attribute"),
        ("by: [user, user]", "listed twice"),
        ("by: []", "as in by: user"),
    ] {
        let yaml = format!("limits: [{{name: r, rate: 1r/s, {options}}}]");
        let error = parse_limits("p.yaml", &yaml).unwrap_err()[0].to_string();
        assert!(
            error.starts_with("p.yaml:1:") && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn a_rule_without_match_applies_to_a_request_with_more_attributes() {
    let yaml = "limits:
- {name: users, descriptors: [{key: user}], rate: 100r/m}
- {name: admin, descriptors: [{key: user, value: admin}], mode: unlimited}
- {name: routes, descriptors: [{key: user}, {key: route}], rate: 100r/m}
- {name: whole, match: all, descriptors: [{key: route}], rate: 100r/m}";
    let for_requests = table(yaml);
    assert_eq!(
        names(&for_requests, &[("user", "a"), ("route", "b")]),
        "users routes"
    );
    assert_eq!(
        names(&for_requests, &[("user", "admin"), ("route", "b")]),
        "admin routes"
    );
    let for_descriptors = RuleTable::build(parse_limits("test", yaml).unwrap().rules).unwrap();
    assert_eq!(for_requests.identities(), for_descriptors.identities());
    assert_eq!(for_requests.digests(), for_descriptors.digests());
}

// spec: pace-11
#[test]
fn only_small_limits_are_exact_by_default() {
    for exact in [
        "rate: 20r/m",
        "rate: 100r/h",
        "rate: 1r/3s",
        "rate: 20r/m, burst: 100",
        "concurrency: 10",
    ] {
        assert_eq!(
            rule(&format!("by: k, {exact}")).pace,
            Pace::Exact,
            "{exact}"
        );
    }
    for local in [
        "rate: 21r/m",
        "rate: 101r/d",
        "rate: 1r/s",
        "rate: 20r/m, window: 6m",
        "rate: 20r/m, burst: 101",
        "concurrency: 11",
        "rate: 5r/m, pace: fast",
        "rate: 5r/m, mode: dry_run",
        "rate: 5r/m, tiers: {by: plan, rates: {pro: 6}}",
        "rate: 5r/m, limit_from: limit",
    ] {
        assert_eq!(rule(&format!("by: k, {local}")).pace, Pace::Fast, "{local}");
    }
}

#[test]
fn only_a_default_exact_rule_with_charge_gets_a_queue() {
    let login = "by: k, charge: {after: response, status: [401]}";
    for (options, has_queue) in [
        ("rate: 5r/m", true),
        ("rate: 500r/m", false),
        ("rate: 5r/m, pace: exact", false),
        ("rate: 5r/m, queue: 0", false),
        ("rate: 5r/m, overdraft: true", false),
        ("rate: 5r/m, burst: 5, delay: 1", false),
    ] {
        let mut rule = rule(&format!("{login}, {options}"));
        assert_eq!(rule.queue.is_some(), has_queue, "{options}");
        let (printed_and_built, _) = RuleConfig::of(&rule).build(&[]).unwrap();
        rule.place.clone_from(&printed_and_built.place);
        assert_eq!(printed_and_built, rule, "{options}");
    }
    let digests = |pace| {
        let rules = vec![rule(&format!("{login}, rate: 5r/m{pace}"))];
        RuleTable::build(rules).unwrap().digests().to_vec()
    };
    assert_eq!(digests(""), digests(", pace: fast"));
}
