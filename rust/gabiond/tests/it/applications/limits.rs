//! `POST /limits`.

use super::*;
use crate::migrate::ratelimit_environment;

const CONFIGURED: &str = "limits: [{name: own, by: user, rate: 10r/h}]";

pub(super) fn declaration(rate: &str) -> Value {
    json!({"application": "shop", "limits": [{"name": "app.cart:2", "by": "key", "rate": rate}]})
}

pub(super) fn cart(key: &str) -> Value {
    json!({"domain": "code:shop", "attributes": {"key": key}, "rules": ["app.cart:2"]})
}

#[test]
fn a_declaration_adds_or_replaces_and_outlasts_a_reload() {
    let member = Member::start(&format!("{JSON}{CONFIGURED}"));
    assert_eq!(member.ask("/check", &cart("a")).1["code"], "unknown_rule");
    for remaining in [4, 3] {
        member.ok("/limits", &declaration("5r/h"));
        assert_eq!(
            member.verdict(&cart("a")),
            format!("app.cart:2 {remaining}")
        );
    }
    assert_eq!(
        member.reloads("done"),
        1,
        "an equal declaration changes nothing"
    );
    let limits = json!([
        {"name": "slots", "by": "key", "concurrency": 2},
        {"name": "login", "by": "key", "rate": "3r/2h", "burst": 3, "statuses": [401, 499]},
    ]);
    member.ok("/limits", &json!({"application": "shop", "limits": limits}));
    member.ok("/limits", &declaration("9r/h"));
    member.reload(&format!("{JSON}{CONFIGURED}"));
    assert_eq!(member.verdict(&cart("a")), "app.cart:2 6");
    let reply = member.ok(
        "/check",
        &json!({"domain": "code:shop", "attributes": {"key": "a"}}),
    );
    assert!(
        reply["slot"].is_string() && reply["awaits_status"] == true,
        "{reply}"
    );
    assert_eq!(member.verdict(&json!({"attributes": ann()})), "own 9");
}

#[test]
fn an_invalid_or_excessive_declaration_changes_nothing() {
    let member = Member::start(&format!("{JSON}{CONFIGURED}"));
    member.ok("/limits", &declaration("5r/h"));
    let mut excessive = declaration("9r/h");
    let more = (0..2_000).map(|n| json!({"name": format!("n{n}"), "by": "key", "rate": "1r/s"}));
    excessive["limits"].as_array_mut().unwrap().extend(more);
    for (body, why) in [
        (declaration("often"), "app.cart:2"),
        (excessive, "at most 2000"),
    ] {
        let (status, reply) = member.ask("/limits", &body);
        assert_eq!((status, &reply["code"]), (409, &json!("refused")));
        reply.to_string().assert_contains(why);
    }
    let mut other_option = declaration("9r/h");
    other_option["limits"][0]["replaces"] = json!(["own"]);
    assert_eq!(member.ask("/limits", &other_option).0, 400);
    assert_eq!(member.verdict(&cart("a")), "app.cart:2 4");
}

#[test]
fn a_declaration_leaves_forward_auth_its_only_domain() {
    let forward_auth = "forward_auth_bind: 127.0.0.1:0
forward_auth: {trusted_proxies: [127.0.0.1], headers: {user: x-user}}";
    let member = Member::start(&format!("{JSON}{forward_auth}\n{CONFIGURED}"));
    member.ok("/limits", &declaration("5r/h"));
    let headers = "x-forwarded-for: 192.0.2.1\r\nx-forwarded-method: GET\r\n\
                   x-forwarded-uri: /\r\nx-user: ann\r\n";
    http(
        member.ports.get("forward_auth").unwrap(),
        "GET",
        "/",
        headers,
    );
    assert_eq!(member.used("own", &ann()), 1);
}

#[test]
fn counts_outlast_restarts_with_or_without_a_declaration_between() {
    for configured in ["limits: []", CONFIGURED] {
        for gossip in ["", GOSSIP] {
            let state = Scratch::new();
            let storage = format!("storage: {{state_file: '{}/state'}}", state.0.display());
            let config = format!("{JSON}{gossip}{storage}\n{configured}");
            for remaining in [Some(4), Some(3), None, Some(2)] {
                let mut member = Member::start(&config);
                member.ok("/check", &json!({"attributes": ann()}));
                if let Some(remaining) = remaining {
                    member.ok("/limits", &declaration("5r/h"));
                    let expected = format!("app.cart:2 {remaining}");
                    assert_eq!(member.verdict(&cart("a")), expected, "{config}");
                }
                member.shut_down();
            }
        }
    }
}

#[test]
fn two_members_share_a_declared_limit_exactly() {
    let members = cluster::<2>(&format!("{JSON}{CONFIGURED}"));
    for member in &members {
        member.ok("/limits", &declaration("3r/h"));
    }
    for key in ["a", "b", "c", "d", "e", "f"] {
        let statuses = [0, 1, 0, 1, 0].map(|at| members[at].ask("/check", &cart(key)).0);
        assert_eq!(statuses, [200, 200, 200, 429, 429], "{key}");
    }
}

#[test]
fn a_member_that_is_told_later_learns_the_counts_of_its_peer() {
    let [first, second] = &cluster(&format!("{JSON}{CONFIGURED}"));
    first.ok("/limits", &declaration("3r/h"));
    let keys = ["a", "b", "c", "d", "e", "f"];
    for key in keys {
        assert_eq!(
            [(); 4].map(|()| first.ask("/check", &cart(key)).0),
            [200, 200, 200, 429]
        );
    }
    second.ok("/limits", &declaration("3r/h"));
    for key in keys {
        assert_eq!(second.verdict(&cart(key)), "denied app.cart:2 0", "{key}");
    }
}

#[tokio::test]
async fn the_drop_in_for_envoyproxy_ratelimit_takes_no_limits() {
    let directory = Scratch::new();
    let (_process, ports) = ratelimit_environment::start(&directory, "gabiond", "").await;
    let body = declaration("5r/h").to_string();
    let (status, reply) = http_post(ports.get("json").unwrap(), "/limits", &body);
    assert_eq!(status, 409);
    reply.assert_contains("takes no limits from code");
}
