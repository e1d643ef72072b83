//! Who is limited: every member lists the cluster's denied keys, in a form that can be pasted.

use std::collections::BTreeMap;

use crate::common::*;

const RULES: &str = "attributes: {client_ip: {client_address: {trusted_proxies: [127.0.0.1]}}}\n\
    limits:\n\
    - {name: one, domain: one, rate: 1r/d, descriptors: [{key: a}]}\n\
    - {name: two, domain: two, rate: 1r/d, burst: 1, descriptors: [{key: a}, {key: b}]}\n\
    - {name: ip, domain: ip, match: request, rate: 1r/d, descriptors: [{key: client_ip}], \
       only_if: [{method: POST}]}\n\
    - {name: all, domain: all, match: request, rate: 1r/d, descriptors: []}\n";

/// The denials of each key of a page.
fn listed(member: &Member, page: &str) -> BTreeMap<String, u64> {
    let page = member.json(&format!("GET {page}"), 200);
    let rules = page["rules"].as_array().unwrap().iter();
    let keys = rules.flat_map(|rule| rule["keys"].as_array().unwrap());
    let pair = |key: &Value| Some((key["key"].as_str()?.into(), key["over_limit"].as_u64()?));
    keys.filter_map(pair).filter(|pair| pair.1 > 0).collect()
}

#[test]
fn every_member_lists_every_denial_of_every_rule() {
    let members = cluster::<3>(RULES);
    let mut expected = BTreeMap::<_, u64>::new();
    for n in 0..300 {
        let (domain, key) = match n % 2 {
            0 => ("one", format!("a={}", n % 140)),
            _ => ("two", format!("a={},b=x", n % 50)),
        };
        assert_eq!(members[n % 3].code(&format!("{domain}*2 {key}")), OVER);
        *expected.entry(key).or_default() += 1;
    }
    let late = Member::start_gossiping(RULES);
    introduce(&[&members[0], &members[1], &members[2], &late]);
    for member in members.iter().chain([&late]) {
        wait_for("all denials", || listed(member, "/denied") == expected);
        assert_eq!(listed(member, "/keys"), expected);
    }
    assert_eq!(listed(&late, "/denied?rule=two&top=3").len(), 3);
    let at = late.admin.to_string();
    let table = stdout(&["denied", "--member", &at]);
    assert_eq!(table.lines().count(), 1 + expected.len(), "{table}");
    stdout(&["top", "-n", "1", "-d", "0.1", "--member", &at])
        .assert_contains("DENIED in the cluster");
}

#[test]
fn whatever_is_shown_can_be_explained_and_reset_at_another_member() {
    let long = "x".repeat(300);
    let first = format!("{long}1");
    let second = format!("{long}2");
    let calls: [(&str, &[(&str, &str)]); 10] = [
        ("one", &[("a", "plain")]),
        ("one", &[("a", "x,y=z, ")]),
        ("one", &[("a", "\u{1b}[2J\n")]),
        ("one", &[("a", r"\x1b[2J\x0a")]),
        ("one", &[("a", r"back\,slash\\")]),
        ("one", &[("a", &first)]),
        ("one", &[("a", &second)]),
        ("two", &[("a", "1,b=2"), ("b", "3")]),
        ("ip", &[("peer", "2001:db8::1"), ("method", "POST")]),
        ("all", &[("any", "thing")]),
    ];
    for observe in ["", "observe: {values: hashed}\n"] {
        let [denier, other] = cluster::<2>(&format!("{observe}{RULES}"));
        let code = |(domain, entries): (&str, &[_])| {
            block_on(denier.evaluate(request(domain, vec![descriptor(entries)]))).overall_code()
        };
        assert!(calls.iter().all(|call| code(*call) == OK));
        assert!(calls.iter().all(|call| code(*call) == OVER));
        let at = other.admin.to_string();
        let mut blocked = calls.to_vec();
        wait_for("the list", || {
            listed(&other, "/denied").len() == calls.len()
        });
        for rule in ["one", "two", "ip", "all"] {
            for shown in listed(&other, &format!("/denied?rule={rule}")).keys() {
                assert!(!shown.contains(char::is_control), "{shown}");
                let explain = || stdout(&["explain", rule, shown, "--member", &at]);
                wait_for(shown, || explain().contains("answer: OVER_LIMIT"));
                let before = blocked.len();
                stdout(&["reset", rule, shown, "--member", &at]).assert_contains("forgotten");
                wait_for("a key is unblocked", || {
                    blocked.retain(|call| code(*call) == OVER);
                    blocked.len() < before
                });
                assert_eq!(blocked.len(), before - 1, "{shown}");
            }
        }
        assert!(blocked.is_empty(), "{blocked:?}");
    }
}

#[test]
fn the_key_of_an_override_or_of_a_conditional_rule_is_explained_and_reset() {
    let login = "- {name: login, domain: d, match: request, rate: 1r/d, descriptors: [{key: u}], \
                 only_if: [{method: POST}]}\n";
    let member = Member::start(&format!("{RULES}{login}"));
    let at = member.admin.to_string();
    for (call, domain, rule, key) in [
        ("x t=a@2/DAY", "(overrides)", "override:day", "t=a"),
        ("d u=a,method=POST", "d", "login", "u=a"),
    ] {
        assert!(member.admits(call) > 0);
        assert_eq!(listed(&member, "/denied"), [(key.to_owned(), 1)].into());
        stdout(&["explain", domain, key, "--member", &at]).assert_contains("answer: OVER_LIMIT");
        stdout(&["reset", rule, key, "--member", &at]).assert_contains("forgotten");
        assert_eq!(member.code(call), OK);
    }
}

#[test]
fn a_reset_that_finds_nothing_fails() {
    let member = Member::start(RULES);
    let at = member.admin.to_string();
    member.hit("one a=known");
    failure(&["reset", "one", "a=unknown", "--member", &at]).assert_contains("no count was found");
    stdout(&["reset", "one", "--entry", "a=known", "--member", &at]).assert_contains("forgotten");
    stdout(&["denied", "--member", &at]).assert_contains("no key was denied");
}
