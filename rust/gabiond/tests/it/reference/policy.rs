//! `match: request` rules over gRPC: conditions, flags, tiers, order and charging after the
//! response.

use crate::common::*;

const POLICY: &str = r#"
response_headers: [always, x, retry_after, name]
attributes:
  client_ip: {client_address: {peer: peer, forwarded: forwarded, trusted_proxies: [127.0.0.1]}}
  id: {capture: {from: path, pattern: "/api/v4/virtual_registries/packages/*/{}/*"}}
  group: {lookup: {from: id, values: {"42": acme, "43": acme}}}
flags:
  skip: {default: off, by: user}
limits:
- name: skip_packages
  domain: edge
  match: request
  descriptors: []
  mode: unlimited
  only_if: [{path: "/api/v4/virtual_registries/packages/*"}]
  if_flag: skip
  replaces: [general, plan_cap]
- name: general
  domain: edge
  match: request
  descriptors: [{key: user}]
  rate: 5r/h
  only_if: [{path: "/api/*"}]
  except_if:
  - {path: "/api/v4/internal/*", method: [GET, HEAD]}
  - {client_ip: {networks: [10.0.0.0/8]}}
  raw_body: '{"slow":"down"}'
  raw_body_type: application/json
  raw_headers: {X-Registry: "2.0"}
- name: plan_cap
  domain: edge
  match: request
  descriptors: [{key: user}]
  rate: 20r/h
  tiers: {by: plan, rates: {free: 2r/h, gold: 100r/h}}
  only_if: [{plan: "*"}]
- name: dedicated
  domain: edge
  match: request
  descriptors: [{key: client_ip}, {key: group, fallback: unknown}]
  rate: 8r/h
  only_if: [{path: "/api/v4/virtual_registries/packages/*"}]
- name: health
  domain: edge
  match: request
  descriptors: []
  rate: 3r/h
  only_if: [{path: /health}]
  last: true
- name: after_health
  domain: edge
  match: request
  descriptors: []
  rate: 1r/h
  only_if: [{path: [/health, /other]}]
- name: failed_logins
  domain: login
  match: request
  descriptors: [{key: client_ip}]
  rate: 2r/h
  charge: {after: response, status: ["401", "403"]}
- name: logins
  domain: login
  match: request
  descriptors: [{key: client_ip}]
  rate: 100r/h
"#;

const PACKAGE: &str = "/api/v4/virtual_registries/packages/maven/42/com/example/app-1.0.pom";

/// The `/explain` entry of each rule.
fn explain(member: &Member, entries: &str) -> Vec<Value> {
    let entries = gabion_server::cli::client::escaped(entries);
    let line = format!("GET /explain?domain=edge&descriptor={entries}");
    let rules = &member.json(&line, 200)["descriptors"][0]["rules"];
    rules.as_array().unwrap().clone()
}

#[test]
fn conditions_pick_and_exempt_and_a_denial_carries_what_its_rule_says() {
    let member = Member::start(POLICY);
    let get = |path| format!("edge user=u,path={path},peer=192.0.2.1,method=GET");
    assert_eq!(member.admits(&get("/api/x?n=1")), 5);
    let denied = member.expect(&get("/api/x"), "general 0 OVER");
    assert_eq!(&denied.raw_body[..], br#"{"slow":"down"}"#);
    json!(headers(&denied))
        .assert_fields("content-type=application/json x-registry=\"2.0\" ratelimit-name=general");
    assert!(headers(&denied).contains_key("retry-after"));
    for path in ["/elsewhere", "/api/v4/internal/x", "/apis?x=/api/y"] {
        assert_eq!(member.code(&get(path)), OK, "{path}");
    }
    for (entries, code) in [
        ("user=u,path=/api/v4/internal/x,method=POST", OVER),
        ("user=u,path=/api/x,peer=10.1.2.3", OK),
        ("user=u,path=/api/x,peer=192.0.2.1,forwarded=10.1.2.3", OVER),
        ("user=,path=/api/x", OK),
    ] {
        assert_eq!(member.code(&format!("edge {entries}")), code, "{entries}");
    }
    member.counts("general")["left_out"].assert_fields("only_if=2 except_if=2 absent=1");
}

#[test]
fn all_effects_of_a_flag_change_together_and_for_a_share_of_users() {
    let member = Member::start(POLICY);
    let is_on = |user: &u32| {
        let entries = format!("user=u{user},path={PACKAGE},plan=free,peer=192.0.2.1");
        let rules = explain(&member, &entries);
        let applied = rules.iter().filter(|rule| rule["applies"] == true);
        match Vec::from_iter(applied.flat_map(|rule| rule["rule"].as_str()))[..] {
            ["general", "plan_cap", "dedicated"] => false,
            ["skip_packages", "dedicated"] => true,
            _ => panic!("half a change: {rules:?}"),
        }
    };
    assert!(!is_on(&1));
    member.post("/flags/skip?value=on");
    assert!(is_on(&1));
    member.post("/flags/skip?value=40%25");
    let chosen = Vec::from_iter((0..200).filter(is_on));
    assert!((40..120).contains(&chosen.len()), "{chosen:?}");
    member.post("/flags/skip?value=60%25");
    assert!(chosen.iter().all(is_on), "a larger share keeps them all");
    member.post("/flags/skip?value=default");
    assert!(!is_on(&1));
}

#[test]
fn tiers_hold_one_counter_to_other_limits() {
    let member = Member::start(POLICY);
    for (plan, code, most, left) in [
        ("free", OK, 2, 1),
        ("free", OK, 2, 0),
        ("free", OVER, 2, 0),
        ("gold", OK, 100, 97),
        ("unheard", OK, 20, 16),
        ("free", OVER, 2, 0),
    ] {
        let answer = member.hit(&format!("edge user=u,plan={plan}"));
        assert_eq!((answer.overall_code(), limit(&answer).0), (code, most));
        json!(headers(&answer)).assert_fields(&format!(
            "ratelimit-name=plan_cap x-ratelimit-limit=\"{most}\" x-ratelimit-remaining=\"{left}\""
        ));
    }
}

#[test]
fn unknown_groups_share_a_counter_and_a_last_rule_ends_the_list() {
    let member = Member::start(POLICY);
    let packages = "edge peer=192.0.2.1,path=/api/v4/virtual_registries/packages/npm";
    let code = |id| member.code(&format!("{packages}/{id}/x"));
    assert_eq!((100..110).map(code).position(|code| code == OVER), Some(8));
    assert_eq!([109, 43].map(code), [OVER, OK]);
    for status in ["health 2", "health 1", "health 0", "health 0 OVER"] {
        member.expect("edge path=/health", status);
    }
    member.expect("edge path=/other", "after_health 0");
}

#[test]
fn a_deferred_charge_is_checked_before_the_response_and_counted_after() {
    let member = Member::start(POLICY);
    let before = "login peer=192.0.2.9";
    let after = |status| member.code(&format!("{before},status={status}"));
    for status in [200, 200, 200, 401, 401] {
        assert_eq!([member.code(before), after(status)], [OK; 2]);
    }
    member.expect(before, "failed_logins 0 OVER");
    assert_eq!(after(403), OK, "never denied afterwards");
    member
        .counts("failed_logins")
        .assert_fields("hits=3 denied=1");
    assert_eq!(member.counts("logins")["hits"], 5);
}

#[test]
fn a_rule_that_was_skipped_before_the_response_is_not_charged_after_it() {
    let member = Member::start(
        "limits:
- {name: office, domain: d, match: request, descriptors: [], mode: unlimited,
   only_if: [{site: office}], replaces: [served]}
- {name: failed, domain: d, match: request, descriptors: [{key: user}], rate: 9r/y,
   only_if: [{path: /login}], last: true, charge: {after: response, status: [401]}}
- {name: served, domain: d, match: request, descriptors: [{key: user}], rate: 9r/y,
   charge: {after: response, status: [200]}}",
    );
    for (request, hits) in [("site=office", 0), ("path=/login", 0), ("path=/other", 1)] {
        assert_eq!(member.code(&format!("d user=ann,{request}")), OK);
        assert_eq!(member.code(&format!("d user=ann,{request},status=200")), OK);
        assert_eq!(member.counts("served")["hits"], hits, "{request}");
    }
}

#[test]
fn a_request_is_explained_rule_by_rule() {
    let member = Member::start(POLICY);
    let rules = explain(&member, "user=u,path=/health");
    rules[0]["why"].assert_contains("if_flag: the flag skip is off for this request");
    rules[1]["why"].assert_contains(r#"only_if does not hold: path=/api/* (path is \"/health\")"#);
    rules[2]["why"].assert_contains("only_if does not hold: plan=* (plan is absent)");
    assert_eq!(rules[5]["why"], "health is the last rule (last: true)");
    let rules = explain(&member, "path=/api/x?y,peer=10.1.1.1,plan=gold");
    assert_eq!(rules[1]["why"], "except_if holds: client_ip in 10.0.0.0/8");
    assert_eq!(rules[2]["why"], "the request has no user");
    let rules = explain(&member, "user=u,path=/api/x?y,peer=192.0.2.1");
    rules[1].assert_fields("rule=general applies=true");
    assert_eq!(member.snapshot()["decisions"]["descriptors"], 0);
}
