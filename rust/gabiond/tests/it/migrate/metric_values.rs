//! Per-value metrics and quota metadata, as envoyproxy/ratelimit's files configure them.

use std::collections::BTreeMap;

use crate::common::prometheus::parse;
use crate::common::*;
use prost_types::value::Kind;

/// Labels with their names.
type Labels = Vec<(String, String)>;

/// Series of one family, by rule and values.
fn series(member: &Member, name: &str) -> BTreeMap<(String, String), f64> {
    let page = parse(&member.get("/metrics").1);
    let family = page.get(name).unwrap_or_else(|| panic!("no {name}"));
    let one = |((_, labels), value): (&(String, Labels), &f64)| {
        let label = |name: &str| {
            let found = labels.iter().find(|(label, _)| label == name);
            found.map_or(String::new(), |(_, value)| value.clone())
        };
        ((label("rule"), label("values")), *value)
    };
    family.series.iter().map(one).collect()
}

fn serving(directory: &Scratch, more: &str) -> Member {
    let reference = format!("reference: {{directory: '{}'}}\n", directory.0.display());
    Member::start_with(&format!("{PORTS}{reference}{more}"), &[])
}

const MEASURED: &str = "
domain: shop
descriptors:
- key: route
  value_to_metric: true
  descriptors:
  - key: method
    value_to_metric: true
    descriptors:
    - {key: subject, rate_limit: {unit: day, requests_per_unit: 2}}
- {key: tenant, detailed_metric: true, rate_limit: {unit: day, requests_per_unit: 9}}
- {key: tenant, value: own, rate_limit: {unit: day, requests_per_unit: 9}}
- {key: plain, rate_limit: {unit: day, requests_per_unit: 9}}
";

#[test]
fn metric_settings_of_the_reference_service_give_each_value_its_series() {
    let directory = directory(&[("limits.yaml", MEASURED)]);
    let member = serving(&directory, "");
    for subject in ["1", "1", "1", "2"] {
        member.hit(&format!("shop route=api,method=GET,subject={subject}"));
    }
    let long = "x".repeat(200);
    for tenant in ["a", "b", "b", "own", &long] {
        member.hit(&format!("shop tenant={tenant}"));
    }
    member.hit("shop plain=p");
    let allowed = series(&member, "gabion_rule_value_allowed_total");
    let denied = series(&member, "gabion_rule_value_denied_total");
    let nested = "route.method.subject".to_owned();
    let wide = "tenant".to_owned();
    let api = (nested.clone(), "route=api,method=GET".to_owned());
    assert_eq!(
        (allowed[&api], denied[&api]),
        (3.0, 1.0),
        "whatever subject"
    );
    let of = |values: &str| allowed[&(wide.clone(), values.to_owned())];
    assert_eq!(
        (of("tenant=a"), of("tenant=b"), of("(others)")),
        (1.0, 2.0, 0.0)
    );
    let cut: Vec<_> = allowed.keys().filter(|(_, v)| v.contains("xxx")).collect();
    assert!(cut.len() == 1 && cut[0].1.len() <= 64, "{cut:?}");
    assert_eq!(
        allowed.len(),
        6,
        "rules that name no value have none: {allowed:?}"
    );
    let rules = series(&member, "gabion_rule_allowed_total");
    assert_eq!(
        rules[&(wide, String::new())],
        4.0,
        "the rule's own series stays whole"
    );
    let snapshot = member.snapshot();
    assert_eq!(snapshot["config"]["notices"].as_array().unwrap().len(), 1);
}

#[test]
fn values_beyond_the_bound_share_a_series_and_a_reload_frees_what_is_gone() {
    let rule = |values: &str| {
        format!(
            "{PORTS}observe: {{value_series: 20, values: hashed}}\nlimits:\n- {{name: r, \
             domain: shop, rate: 1r/d, descriptors: [{{key: a}}, {{key: b}}], \
             metric_values: [{values}]}}\n"
        )
    };
    let member = Member::start_with(&rule("a"), &[]);
    for n in 0..300 {
        member.hit(&format!("shop a=secret-{n},b=x"));
    }
    let name = "gabion_rule_value_allowed_total";
    let allowed = series(&member, name);
    assert!((15..=21).contains(&allowed.len()), "{}", allowed.len());
    assert_eq!(allowed.values().sum::<f64>(), 300.0, "nothing is lost");
    assert!(!allowed.keys().any(|(_, values)| values.contains("secret")));
    member.reload(&rule("a").replace("1r/d", "2r/d"));
    assert_eq!(
        series(&member, name),
        allowed,
        "a rule that stays keeps them"
    );
    member.reload(&rule("b"));
    assert_eq!(series(&member, name).len(), 1, "only the rest of the rule");
    member.hit("shop a=new,b=x");
    assert_eq!(series(&member, name).len(), 2, "slots are free again");
}

#[test]
fn check_says_which_values_can_be_masked_or_merged() {
    let rule = "limits:\n- {name: r, domain: d, rate: 1r/d, metric_values: [project_key, tenant], \
                descriptors: [{key: project_key}, {key: tenant}]}\n";
    let printed = check(rule).unwrap();
    let line = |part| {
        printed
            .lines()
            .find(|line| line.contains(part))
            .expect(part)
    };
    let merged = line("project_key is named like a credential");
    let masked = line("values of tenant that look like credentials, such as UUIDs");
    assert!(merged.starts_with("warning: ") && masked.starts_with("note: "));
    for line in [merged, masked] {
        line.assert_contains_all(&["g.yaml:2", "observe.values", "to shown"]);
    }
    for values in ["shown", "hashed"] {
        let printed = check(&format!("{rule}observe: {{values: {values}}}")).unwrap();
        assert!(!printed.contains("masked"), "{printed}");
    }
}

const QUOTA: &str = "
domain: shop
descriptors:
- {key: pool, rate_limit: {unit: day, requests_per_unit: 1}, quota_mode: true}
- {key: user, rate_limit: {unit: day, requests_per_unit: 2}}
";

/// The quota metadata: whether quota mode applies, and which descriptors exceed their quota.
fn quota(answer: &RateLimitResponse) -> Option<(bool, Vec<f64>)> {
    let metadata = answer.dynamic_metadata.as_ref()?;
    let kind = |name: &str| metadata.fields.get(name)?.kind.clone();
    let Some(Kind::BoolValue(enabled)) = kind("quotaModeEnabled") else {
        return None;
    };
    let Some(Kind::ListValue(list)) = kind("quotaModeViolations") else {
        return Some((enabled, Vec::new()));
    };
    let number = |value: &prost_types::Value| match value.kind {
        Some(Kind::NumberValue(number)) => number,
        _ => panic!("{value:?}"),
    };
    Some((enabled, list.values.iter().map(number).collect()))
}

#[tokio::test]
async fn a_request_with_a_quota_left_passes_and_lists_the_exceeded_ones() {
    let directory = directory(&[("limits.yaml", QUOTA)]);
    let member = serving(&directory, "");
    let first = member.hit("shop pool=a");
    assert_eq!(quota(&first), None, "nothing to say by default");
    let answer = member.hit("shop pool=b pool=a pool=c");
    assert_eq!(answer.overall_code(), Code::Ok);
    assert_eq!(codes(&answer), [Code::Ok, Code::OverLimit, Code::Ok]);
    assert_eq!(quota(&answer), Some((true, vec![1.0])));
    let user = || call("shop user=u");
    for expected in [Code::Ok, Code::Ok, Code::OverLimit] {
        let answer = member.evaluate(user()).await;
        assert_eq!(answer.overall_code(), expected, "others deny as before");
        assert_eq!(quota(&answer), None);
    }
    member.snapshot()["rules"][0]["counts"].assert_fields("would_deny=1 denied=0");
    assert_eq!(member.code("shop pool=a"), Code::OverLimit);
    assert_eq!(member.snapshot()["rules"][0]["counts"]["denied"], 1);
}

#[test]
fn metadata_can_have_all_fields_of_the_reference_service() {
    let directory = directory(&[("limits.yaml", QUOTA)]);
    let member = serving(&directory, "dynamic_metadata: [always, reference]\n");
    let answer = member.hit("shop*3 pool=a pool=b*1 nobody=knows,n=");
    assert_eq!(quota(&answer), Some((true, vec![0.0])));
    let fields = answer.dynamic_metadata.unwrap().fields;
    let text = format!("{:?}", fields["descriptors"]);
    for part in ["\"pool=a\"", "\"nobody=knows\"", "\"n=\"", "\"hitsAddend\""] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(fields["hitsAddend"].kind, Some(Kind::NumberValue(3.0)));
    assert_eq!(
        fields["domain"].kind,
        Some(Kind::StringValue("shop".to_owned()))
    );
    let none = member.hit("else k=v");
    assert_eq!(quota(&none), Some((false, Vec::new())));
}
