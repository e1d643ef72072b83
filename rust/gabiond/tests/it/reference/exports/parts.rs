//! Rules whose key has more than the customer, or something else.

use super::{ALL, MARCH_S, clock_at, launch, list};
use crate::common::*;

const POLICY: &str = "attributes:
  plan: {lookup: {from: user, values: {ann: pro}}}
  org: {lookup: {from: user, values: {ann: acme}}}
  cycle: {lookup: {from: user, values: {ann: may}}}
limits:
- {name: cycles, domain: d, match: request, descriptors: [{key: user}, {key: cycle}],
   rate: 9r/70d, bucket: 10d}
- {name: orgs, domain: d, match: request, descriptors: [{key: org}], rate: 5r/d,
   tiers: {by: plan, rates: {pro: 100r/d}}}
- {name: products, domain: d, match: request, rate: 9r/d,
   descriptors: [{key: user}, {key: product, known: [maps], fallback: other}]}
";

#[test]
fn a_fallback_is_not_exported_as_the_whole_usage() {
    let member = Member::start(POLICY);
    member.hit("d user=ann,product=maps");
    member.json("GET /usage?lookup=plan&rule=products", 404);
}

#[test]
fn an_organisation_has_a_limit_only_by_one_of_its_keys() {
    let member = Member::start(POLICY);
    let limit = |entry| {
        let page = member.json(&format!("GET /usage?rule=orgs&entry={entry}"), 200);
        page["usage"][0]["limit"].as_u64()
    };
    assert_eq!([limit("org=acme"), limit("user=ann")], [None, Some(100)]);
}

#[test]
fn a_cycle_says_when_counting_began_and_is_banned_as_it_is_listed() {
    let member = Member::start(POLICY);
    let key = "rule=cycles&entry=user=ann,cycle=may";
    assert!(member.json(&format!("GET /usage?{key}"), 200)["counted_since"].is_string());
    member.post(&format!("/ban?{key}&for=1h"));
    assert_eq!(member.code("d user=ann"), Code::OverLimit);
}

#[test]
fn commands_name_the_parts_of_a_key_that_they_fill_in() {
    let home = directory(&[("plans.csv", &list(&ALL))]);
    let config = "attributes: {plan: {lookup: {from: user, file: plans.csv, copy_dir: .}}}
limits:
- {name: calls, domain: d, match: request, rate: 9r/d,
   descriptors: [{key: user}, {key: plan}, {key: product, fallback: other}]}
";
    let member = launch(&home, &clock_at(MARCH_S + 60), config);
    member.hit("d user=acme*2 user=acme,product=maps*5");
    for more in ["", "&entry=plan=pro&entry=product="] {
        let page = member.json(&format!("GET /usage?rule=calls&entry=user=acme{more}"), 200);
        assert_eq!(page["usage"][0]["used"], 2);
        page["usage"][0]["counter"]
            .to_string()
            .assert_contains("product=other");
    }
    let ban = member.json("POST /ban?rule=calls&entry=user=acme&for=1h", 200);
    ban.to_string()
        .assert_contains("ends early if the list changes its plan");
}
