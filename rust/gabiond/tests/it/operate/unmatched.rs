//! Calls that match no rule because of their names, and the time of each rule's last match.

use crate::common::*;

const RULES: &str = "log: {format: logfmt}\nlimits:
- {name: calls, domain: edge, rate: 5r/d, descriptors: [{key: customer, value: 'c*'}]}
- {name: other, domain: edge, rate: 5r/d, descriptors: [{key: a}, {key: b}, {key: c}]}
- {name: login, domain: web, match: request, rate: 5r/d, descriptors: [{key: account}],
   only_if: [{path: /login}]}
";

#[test]
fn names_that_fit_no_rule_are_reported_once_with_the_nearest_rule() {
    let needs = "the nearest rule, calls, needs the keys customer";
    for (call, expected) in [
        (
            "egde customer=c",
            "the nearest rule, calls, is in the domain edge",
        ),
        ("edge account=c", needs),
        ("edge customer=c,plan=pro", needs),
        ("web uri=/login,account=a", "login, needs the keys path"),
        ("web path=/login,user=a", "no value for its key (account)"),
    ] {
        let member = Member::start(RULES);
        member.hit_times(call, 120);
        member.log_line(expected);
        assert_eq!(member.log().matches(expected).count(), 1, "{call}");
    }
}

#[test]
fn other_values_are_no_mistake_and_the_status_has_the_last_match() {
    let member = Member::start(RULES);
    member.hit_times("edge customer=x", 120);
    member.hit_times("web path=/shop", 120);
    let last_match = |rule: usize| member.snapshot()["rules"][rule]["last_match_unix_s"].as_u64();
    assert_eq!(last_match(0), None);
    member.hit("edge customer=c1");
    assert!(last_match(0) > Some(1_700_000_000));
    assert_eq!(last_match(2), None);
    member.hit("egde customer=c1");
    member.log_line("domain=egde keys=customer");
    assert_eq!(member.log().matches("matched no rule").count(), 1);
}

#[test]
fn a_ban_on_a_counter_that_clients_share_is_reported() {
    for (descriptors, is_shared) in [
        ("[]", true),
        ("[{key: path}, {key: plan, value: free}]", true),
        ("[{key: user, fallback: nobody}]", true),
        ("[{key: path}, {key: user}]", false),
        ("[{key: tenant, value: acme}]", false),
    ] {
        let rule = format!("name: r, domain: d, match: request, descriptors: {descriptors}");
        let printed = check(&format!("limits: [{{{rule}, rate: 5r/d, ban: 1m}}]")).unwrap();
        assert_eq!(printed.contains("lock out all"), is_shared, "{printed}");
    }
}

#[test]
fn a_value_as_long_as_a_token_selects_its_rule() {
    let token = "e".repeat(8_000);
    let member = Member::start(&format!(
        "limits: [{{name: r, domain: d, rate: 1r/d, descriptors: [{{key: k, value: {token}}}]}}]"
    ));
    member.hit_times(&format!("d k={token}"), 3);
    member.hit_times(&format!("d k={token}e"), 3);
    member.counts("r").assert_fields("allowed=1 denied=2");
}
