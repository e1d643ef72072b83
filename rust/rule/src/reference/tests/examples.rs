//! Tests of the behaviour that the reference service's documentation describes in its examples.

use super::*;
use Outcome::{Limit, Nothing, Unlimited};

#[test]
fn an_unlimited_entry_shields_from_the_key_alone() {
    let policy = load(
        "
domain: inner
descriptors:
- {key: user, rate_limit: {unit: minute, requests_per_unit: 100}}
- {key: user, value: root, rate_limit: {unlimited: true}}
- {key: user, value: probe}
- {key: user, value: banned, rate_limit: {unit: second, requests_per_unit: 0}}
- key: user
  value: robot
  descriptors:
  - {key: path, rate_limit: {unit: minute, requests_per_unit: 7}}
",
    );
    let table = table(&policy);
    let of = |user| outcome(&table, "inner", &[("user", user)]);
    assert_eq!(["ann", "banned"].map(of), [Limit(100), Limit(0)]);
    // The search ends at an entry without a limit, whatever is below it.
    assert_eq!(["root", "probe", "robot"].map(of), [Unlimited; 3]);
}

#[test]
fn shadow_and_quota_limits_count_as_dry_runs() {
    let policy = load(
        "
domain: d
descriptors:
- key: service
  descriptors:
  - key: user
    value: one
    rate_limit: {unit: second, requests_per_unit: 10}
    shadow_mode: true
  - key: user
    value: two
    rate_limit: {name: named, unit: second, requests_per_unit: 20}
    quota_mode: yes
  - key: user
    value: three
    rate_limit: {unit: second, requests_per_unit: 30}
    shadow_mode: false
",
    );
    let modes: Vec<Mode> = policy.rules.iter().map(|rule| rule.mode).collect();
    assert_eq!(modes, [Mode::DryRun, Mode::DryRun, Mode::Enforce]);
    assert_eq!(policy.rules[1].name, "named");
    let quota: Vec<bool> = policy.rules.iter().map(|rule| rule.quota).collect();
    assert_eq!(quota, [false, true, false]);
    let again = parse_limits("again", &policy_to_yaml(&policy).unwrap()).unwrap();
    assert!(again.rules[1].quota && again.rules[1].mode == Mode::DryRun);
    let all = Options {
        shadow_mode: true,
        ..Options::default()
    };
    let text = "domain: d\ndescriptors: [{key: k, rate_limit: {unit: day, requests_per_unit: 1}}]";
    let loaded = read(&[file("c.yaml", text)], all).unwrap();
    assert_eq!(loaded.rules[0].mode, Mode::DryRun, "for all limits at once");
    let all = Options {
        quota_mode: true,
        ..Options::default()
    };
    let loaded = read(&[file("c.yaml", text)], all).unwrap();
    assert!(loaded.rules[0].quota && loaded.rules[0].mode == Mode::DryRun);
}

#[test]
fn all_limits_with_a_replaced_name_are_replaced() {
    let table = table(&load(
        "
domain: d
descriptors:
- {key: a, rate_limit: {name: n, unit: second, requests_per_unit: 1}}
- {key: b, rate_limit: {name: n, unit: second, requests_per_unit: 2}}
- {key: n, rate_limit: {unit: second, requests_per_unit: 3}}
- {key: c, rate_limit: {unit: second, requests_per_unit: 4, replaces: [{name: n}]}}
- {key: e, rate_limit: {unlimited: true, replaces: [{name: n}]}}
- {key: u, rate_limit: {unlimited: true, name: n}}
",
    ));
    let all: [Entries<'_>; 4] = [&[("a", "")], &[("b", "")], &[("n", "")], &[("c", "")]];
    assert_eq!(
        request(&table, "d", &all),
        [Nothing, Nothing, Limit(3), Limit(4)],
        "a limit without a name is never replaced, whatever its keys spell"
    );
    let unlimited: [Entries<'_>; 2] = [&[("e", "")], &[("a", "")]];
    assert_eq!(request(&table, "d", &unlimited), [Unlimited, Nothing]);
    let by_c: [Entries<'_>; 2] = [&[("c", "")], &[("u", "")]];
    assert_eq!(
        request(&table, "d", &by_c),
        [Limit(4), Unlimited],
        "an unlimited entry stays"
    );
}

/// Each rule's name, and the keys whose values appear in its metrics.
fn metric_values(text: &str) -> Vec<(String, String)> {
    let policy = load(text);
    assert_eq!(notices(&policy), Vec::<String>::new());
    let again = parse_limits("again", &policy_to_yaml(&policy).unwrap()).unwrap();
    let values = |rule: &crate::Rule| (rule.name.clone(), rule.metric_values.join(","));
    let read = policy.rules.iter().map(values).collect();
    assert_eq!(again.rules.iter().map(values).collect::<Vec<_>>(), read);
    read
}

#[test]
fn metric_settings_select_the_values_in_metrics() {
    let of = |name: &str, keys: &str| (name.to_owned(), keys.to_owned());
    let nested = "
domain: d
descriptors:
- key: route
  value_to_metric: true
  descriptors:
  - key: method
    value: GET*
    value_to_metric: true
    descriptors:
    - {key: subject, rate_limit: {unit: minute, requests_per_unit: 60}}
    - {key: subject, value: boss, rate_limit: {unit: minute, requests_per_unit: 90}}
    - {key: job, detailed_metric: true, rate_limit: {unit: minute, requests_per_unit: 60}}
";
    assert_eq!(
        metric_values(nested),
        [
            of("route.method_GET*.subject_boss", "route,method"),
            of("route.method_GET*.subject", "route,method"),
            of("route.method_GET*.job", "route,method,job"),
        ]
    );
    let shared = "
domain: d
descriptors:
- key: route
  value: api/*
  share_threshold: true
  value_to_metric: true
  descriptors:
  - {key: method, detailed_metric: true, rate_limit: {unit: minute, requests_per_unit: 60}}
- {key: plain, value: only, detailed_metric: true, rate_limit: {unit: day, requests_per_unit: 1}}
- {key: open, detailed_metric: true, rate_limit: {unlimited: true}}
";
    assert_eq!(
        metric_values(shared),
        [
            of("plain_only", ""),
            of("route_api/*.method", "method"),
            of("open", ""),
        ],
        "what shares a counter, or cannot vary, or is not counted, has no series of its own"
    );
}

#[test]
fn wildcards_rank_between_exact_values_and_the_bare_key() {
    let table = table(&load(
        r#"
domain: d
descriptors:
- {key: path, rate_limit: {unit: minute, requests_per_unit: 1}}
- {key: path, value: /api*, share_threshold: no, rate_limit: {unit: minute, requests_per_unit: 2}}
- {key: path, value: /api/v1, rate_limit: {unit: minute, requests_per_unit: 3}}
- {key: path, value: /api/v2*, rate_limit: {unit: minute, requests_per_unit: 4}}
- {key: star, value: 'a*b', detailed_metric: on, rate_limit: {unit: minute, requests_per_unit: 5}}
- {key: slash, value: 'a\*', rate_limit: {unit: minute, requests_per_unit: 6}}
- {key: any, value: '*', rate_limit: {unit: minute, requests_per_unit: 7}}
"#,
    ));
    let of = |key, value| outcome(&table, "d", &[(key, value)]);
    assert_eq!(of("path", "/api/v1"), Limit(3));
    assert_eq!(
        of("path", "/api/v2/x"),
        Limit(2),
        "the first wildcard that fits"
    );
    assert_eq!(of("path", "/other"), Limit(1));
    assert_eq!(of("star", "a*b"), Limit(5));
    assert_eq!(of("star", "axb"), Limit(5));
    assert_eq!(
        of("slash", r"a\xy"),
        Limit(6),
        "a backslash is a character there"
    );
    assert_eq!(of("slash", "a*"), Nothing);
    assert_eq!(of("any", "thing"), Limit(7));
    let key = |value| counter(&table, "d", &[("path", value)]);
    assert_ne!(
        key("/api/x"),
        key("/api/y"),
        "each value has its own counter"
    );
}

#[test]
fn every_unit_is_a_fixed_window_of_its_length() {
    let units = ["second", "MINUTE", "Hour", "day", "week", "month", "year"];
    let seconds = [1u64, 60, 3_600, 86_400, 604_800, 2_592_000, 31_536_000];
    for (unit, seconds) in units.into_iter().zip(seconds) {
        let policy = load(&format!(
            "
domain: d
descriptors:
- {{key: k, rate_limit: {{unit: {unit}, requests_per_unit: 4294967295}}}}
"
        ));
        let crate::Algorithm::Window {
            limit,
            window_ns,
            bucket_ns,
            ..
        } = policy.rules[0].algorithm
        else {
            panic!("{unit}")
        };
        let ns = seconds * 1_000_000_000;
        assert_eq!((limit, window_ns, bucket_ns), (u32::MAX, ns, ns), "{unit}");
        assert!(policy.notices.is_empty());
    }
}

#[test]
fn the_search_does_not_backtrack_and_rules_that_never_match_are_named() {
    let policy = load(
        "
domain: d
descriptors:
- key: tenant
  value: acme
  descriptors:
  - {key: path, rate_limit: {unit: minute, requests_per_unit: 1}}
- key: tenant
  value: ac*
  descriptors:
  - {key: method, rate_limit: {unit: minute, requests_per_unit: 2}}
- key: tenant
  descriptors:
  - {key: method, rate_limit: {unit: minute, requests_per_unit: 3}}
  - {key: size, rate_limit: {unit: minute, requests_per_unit: 4}}
- {key: tenant, value: '*', rate_limit: {unit: minute, requests_per_unit: 5}}
- {key: tenant, rate_limit: {unit: minute, requests_per_unit: 6}, value: acm*}
",
    );
    let table = table(&policy);
    let of = |tenant, key| outcome(&table, "d", &[("tenant", tenant), (key, "x")]);
    assert_eq!(of("acme", "path"), Limit(1));
    assert_eq!(of("acme", "method"), Nothing);
    assert_eq!(of("acme", "size"), Nothing);
    assert_eq!(of("acorn", "method"), Limit(2));
    let hidden: Vec<_> = policy
        .notices
        .iter()
        .filter(|notice| matches!(notice.kind, NoticeKind::NeverMatches { .. }))
        .map(ToString::to_string)
        .collect();
    assert_eq!(hidden.len(), 1, "{:#?}", policy.notices);
    assert!(
        hidden[0].starts_with("c.yaml:17:3: rule tenant_acm*: it never matches")
            && hidden[0].contains("c.yaml:8:3"),
        "{hidden:?}"
    );
}

#[test]
fn the_order_of_nested_keys_is_part_of_a_limit() {
    let table = table(&load(
        "
domain: d
descriptors:
- key: a
  descriptors: [{key: b, rate_limit: {name: n, unit: minute, requests_per_unit: 1}}]
- key: b
  descriptors: [{key: a, rate_limit: {name: n, unit: minute, requests_per_unit: 2}}]
",
    ));
    assert_eq!(outcome(&table, "d", &[("a", "1"), ("b", "1")]), Limit(1));
    assert_eq!(outcome(&table, "d", &[("b", "1"), ("a", "1")]), Limit(2));
    assert_ne!(table.identities()[0], table.identities()[1]);
}

#[test]
fn metadata_keeps_its_types_through_an_import() {
    let policy = load(
        r#"
name: generated
domain: d
descriptors:
- key: k
  rate_limit: null
  metadata: {a: [1, &two "2", *two, 0x10, 1.5, yes, 'no', ~, nan], b: {c: "\"\n"}}
"#,
    );
    let json = r#"{"a": [1, "2", "2", 16, 1.5, true, "no", null, "nan"], "b": {"c": "\"\u000a"}}"#;
    let imported = parse_limits("n.yaml", &policy_to_yaml(&policy).unwrap()).unwrap();
    for policy in [policy, imported] {
        assert_eq!(policy.rules[0].metadata.as_deref(), Some(json));
    }
}

#[test]
fn a_calendar_month_keeps_its_limit_and_has_its_own_counters() {
    let mut policy = load(
        "domain: d\ndescriptors: [{key: k, rate_limit: {unit: month, requests_per_unit: 900}}]",
    );
    let thirty_days = policy.rules[0].identity();
    use_calendar_months(&mut policy);
    assert_ne!(policy.rules[0].identity(), thirty_days);
    let native = policy_to_yaml(&policy).unwrap();
    let imported = parse_limits("n.yaml", &native).unwrap();
    assert_eq!(imported.rules[0].algorithm, policy.rules[0].algorithm);
    assert_eq!(imported.rules[0].algorithm.limit(), 900);
    for (more, error) in [
        ("rate: 9r/d", "write the rate per month"),
        ("rate: 9r/mo, bucket: 1d", "is a fixed window"),
        ("rate: 9r/mo, sliding: weighted", "is a fixed window"),
    ] {
        let rule = "name: a, domain: d, descriptors: [{key: k}], window: calendar_month";
        let errors = parse_limits("n.yaml", &format!("limits: [{{{rule}, {more}}}]")).unwrap_err();
        assert!(errors[0].message.contains(error), "{errors:?}");
    }
}
