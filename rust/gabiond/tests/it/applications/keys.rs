//! `POST /usage` and `POST /reset`.

use super::*;

const USER: &str = "- {name: user, by: user, rate: 10r/h}\n";

fn key(rule: &str, attributes: &Value) -> Value {
    json!({"rule": rule, "attributes": attributes})
}

fn reset(member: &Member, rule: &str, attributes: &Value) -> (u16, Value) {
    let body = key(rule, attributes).to_string();
    member.exchange(&request_text("/reset", &token::header_line(), &body))
}

#[test]
fn usage_is_open_and_a_reset_needs_the_token() {
    let member = with_limits(&format!("{USER}- {{name: other, by: user, rate: 10r/h}}"));
    member.ok("/check", &json!({"attributes": ann(), "cost": 3}));
    let mut usage = member.ok("/usage", &key("user", &ann()));
    assert!((1..=3_600).contains(&usage["reset"].take().as_u64().unwrap()));
    assert_eq!(
        usage,
        json!({"used": 3, "limit": 10, "remaining": 7, "reset": null})
    );
    for header in ["", "Authorization: Bearer wrong\r\n"] {
        let request = request_text("/reset", header, &key("user", &ann()).to_string());
        let (status, reply) = member.exchange(&request);
        assert!(status == 401 && reply["code"].is_string(), "{reply}");
    }
    for found in [true, false] {
        assert_eq!(
            reset(&member, "user", &ann()),
            (200, json!({"found": found}))
        );
    }
    assert_eq!(
        ["user", "other"].map(|rule| member.used(rule, &ann())),
        [0, 3]
    );
    assert_eq!(
        member.ask("/usage", &key("usr", &ann())).1["code"],
        "unknown_rule"
    );
}

#[test]
fn the_attributes_of_a_check_name_its_key_under_any_rule() {
    let member = with_limits(
        "- {name: account, by: name, rate: 10r/h, tiers: {by: plan, rates: {pro: 500r/h}}}
- {name: client, by: client_ip, rate: 10r/h}
- {name: address, by: peer, rate: 10r/h}
- {name: path, by: path, rate: 10r/h}
- {name: implied, domain: api, descriptors: [{key: path}], rate: 10r/h}
- {name: fallback, match: request, descriptors: [{key: org, fallback: none}], rate: 10r/h}
- {name: all, match: request, rate: 10r/h}
attributes:
  name: {normalize: {from: user}}
  plan: {lookup: {from: name, values: {ann: pro}}}
  client_ip: {client_address: {trusted_proxies: [10.0.0.0/8]}}",
    );
    let request = json!({"user": " Ann", "peer": "2a00:1:2:3::4", "path": "/a//%62"});
    member.ok("/check", &json!({"attributes": request}));
    assert_eq!(member.ok("/usage", &key("account", &request))["limit"], 500);
    let rules = [
        "account", "client", "address", "path", "implied", "fallback", "all",
    ];
    assert_eq!(rules.map(|rule| member.used(rule, &request)), [1; 7]);
    assert_eq!(member.used("all", &json!({})), 1);
    for rule in rules {
        assert_eq!(reset(&member, rule, &request).1["found"], true, "{rule}");
        assert_eq!(member.used(rule, &request), 0, "{rule}");
    }
}

#[test]
fn a_value_reaches_only_its_own_key() {
    let member = with_limits(USER);
    member.ok("/check", &json!({"attributes": ann(), "cost": 10}));
    assert_eq!(
        member.verdict(&json!({"attributes": ann()})),
        "denied user 0"
    );
    let listed: Value = serde_json::from_str(&member.without_token("/keys?rule=user")).unwrap();
    let listed = listed.to_string();
    let (_, id) = listed.split_once('#').expect(&listed);
    let id = id.split('"').next().unwrap();
    for value in [
        &format!("ann#{id}"),
        &format!("***#{id}"),
        &format!("#{id}"),
        "***",
        "\\x61nn",
        "%61nn",
        "user=ann",
        "ann,user=ann",
        "ann&entry=user=ann",
        "==",
    ] {
        let own = json!({"user": value});
        assert_eq!(member.used("user", &own), 0, "{value}");
        assert_eq!(reset(&member, "user", &own).1["found"], false, "{value}");
        member.ok("/check", &json!({"attributes": own}));
        assert_eq!(member.used("user", &own), 1, "{value}");
        assert_eq!(reset(&member, "user", &own).1["found"], true, "{value}");
        assert_eq!(member.used("user", &ann()), 10, "{value}");
    }
}

#[test]
fn a_missing_key_does_not_reset_the_whole_rule() {
    let member = with_limits(USER);
    member.ok("/check", &json!({"attributes": ann()}));
    for attributes in [json!({}), json!({"user": null}), json!({"usr": "ann"})] {
        let (status, reply) = reset(&member, "user", &attributes);
        assert_eq!(
            (status, &reply["code"]),
            (404, &json!("unknown_key")),
            "{attributes}"
        );
    }
    member.json("POST /reset?limiter=user&literal=true", 404);
    member.json("POST /reset?limiter=user&literal=1", 400);
    assert_eq!(member.used("user", &ann()), 1);
}
