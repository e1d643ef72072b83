//! What the console learns from peers: their health, their busiest networks and their last day.

use gabion_testkit::wait::avoid_midnight;
use serde_json::{Value, json};

use crate::common::*;

const RULES: &str = "observe: {sample: 1}
limits:
- {name: user, domain: d, rate: 1r/d, burst: 2, descriptors: [{key: user}]}
- {name: key, domain: d, rate: 1r/d, burst: 1, descriptors: [{key: api_key}]}
- {name: tried, domain: d, rate: 1r/d, burst: 1, mode: dry_run, descriptors: [{key: t}]}
- {name: ip, domain: d, rate: 100r/d, match: request, descriptors: [{key: remote_address}]}
- {name: again, domain: d, rate: 200r/d, match: request, descriptors: [{key: remote_address}]}
";

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().unwrap().iter()
}

fn fields(rows: &Value, names: &[&str]) -> Value {
    let of_row = |row: &Value| Value::from_iter(names.iter().map(|name| row[name].clone()));
    items(rows).map(of_row).collect()
}

/// The history, once every peer has answered in time.
fn past(member: &Member, query: &str) -> Value {
    until("every answer", || {
        let past = member.json(&format!("GET /history?{query}"), 200);
        let is_whole = items(&past["gaps"]).all(|gap| gap["reason"] != "no_answer");
        is_whole.then_some(past)
    })
}

fn state(member: &Member) -> Value {
    until("every answer", || {
        let state = member.json("GET /ui/state", 200)[0].take();
        let is_whole = [&state["members"], &state["networks"]["members"]]
            .iter()
            .all(|members| members["no_answer"] == json!([]));
        is_whole.then_some(state)
    })
}

// spec: his-1, his-4, his-5
#[test]
fn any_member_tells_who_was_refused_where_through_a_reset_and_a_reload() {
    let [asked, one, other] = &cluster(RULES);
    one.hit_times("d*3 user=ann", 4);
    other.hit_times("d*3 user=ann", 3);
    other.hit("d*3 user=bob");
    other.hit_times("d*2 t=ann", 2);
    one.post("/reset?limiter=user");
    other.reload(&other.config().replace("burst: 2", "burst: 9"));
    let found = past(asked, "key=ann");
    let mut spells = fields(&found["keys"], &["rule", "key", "what", "count", "limit"]);
    spells.as_array_mut().unwrap().sort_by_key(Value::to_string);
    let expected = json!([
        ["tried", "t=ann", "would_deny", 2, 1],
        ["user", "user=ann", "denied", 7, 2]
    ]);
    assert_eq!(spells, expected);
    assert_eq!(
        fields(&found["gaps"], &["reason"]),
        json!(vec![["started"]; 3])
    );
    let all = past(asked, "");
    assert_eq!(fields(&all["keys"], &["count"]), json!([[7], [2], [1]]));
    let events = fields(&all["events"], &["type"]);
    assert_eq!(events, json!([["reloaded"], ["limiter_reset"]]));
    let at = asked.admin.to_string();
    wait_for("the table", || {
        let text = stdout(&["denied", "--key", "bob", "--member", &at]);
        text.contains("denied  user=bob") && !text.contains("ann")
    });
    asked.json("GET /history?key=", 400);
}

// spec: his-4
#[test]
fn a_credential_is_found_but_shown_only_with_the_token() {
    const SECRET: &str = "example_0000aaaa1111bbbb2222";
    let [asked, other] = &cluster(RULES);
    other.hit(&format!("d*2 api_key={SECRET}"));
    for member in [asked, other] {
        let found = past(member, &format!("key={SECRET}"));
        assert_eq!(
            fields(&found["keys"], &["rule", "count"]),
            json!([["key", 1]])
        );
        for page in [format!("/history?key={SECRET}"), "/history".to_owned()] {
            assert!(!member.without_token(&page).contains(SECRET));
        }
    }
}

#[test]
fn a_key_is_shown_by_the_rule_of_its_own_domain() {
    let [member] = &cluster(
        "observe: {sample: 1}
limits:
- {name: user, domain: c, rate: 1r/d, descriptors: [{key: user, value: 'a*', shared: true}]}
- {name: user, domain: d, rate: 1r/d, descriptors: [{key: user}]}
",
    );
    member.hit("d*2 user=ann");
    let found = fields(&past(member, "")["keys"], &["domain", "key"]);
    assert_eq!(found, json!([["d", "user=ann"]]));
}

// spec: his-2, his-5
#[test]
fn a_member_that_does_not_record_or_answer_is_named() {
    let asked = Member::start_gossiping(RULES);
    let mut other = Member::start_gossiping(&RULES.replace("sample: 1", "keys: false"));
    introduce(&[&asked, &other]);
    let has_gap = |reason: &str| {
        let past = asked.json("GET /history", 200);
        let mut gaps = items(&past["gaps"]);
        gaps.any(|gap| gap["reason"] == reason && gap["member"] != "this member")
    };
    wait_for("the reply", || has_gap("not_recorded"));
    asked.wait_state("/gossip/exports/peers_behind", json!([]));
    other.shut_down();
    wait_for("the silence", || has_gap("no_answer"));
    introduce(&[&asked]);
    wait_for("the departure", || has_gap("departed"));
}

// spec: srv-7
#[test]
fn the_faults_of_a_peer_are_reported_and_optional_keys_are_none() {
    avoid_midnight(120);
    let [asked, other] = &cluster(RULES);
    for _ in 0..10 {
        other.hit("d remote_address=192.0.2.1");
        other.hit_times("d t=a", 30);
    }
    let healthy = state(asked);
    for level in ["errors", "warnings"] {
        assert_eq!(healthy["findings"][level], json!([]));
    }
    assert_eq!(healthy["events"], json!({}));
    assert_ne!(healthy["run"], state(other)["run"]);
    let without_rules = other.config().replace(RULES, "limits: []\n");
    other.put("limits: [");
    other.json("POST /reload", 409);
    let warning = state(asked)["findings"]["warnings"][0].to_string();
    assert!(warning.starts_with("\"at 127.0.0.1:"), "{warning}");
    warning.assert_contains("the last reload was refused");
    other.reload(&without_rules);
    let errors = state(asked)["findings"]["errors"].to_string();
    errors.assert_contains(", there are no rules");
}

// spec: srv-7
#[test]
fn a_key_that_stops_arriving_is_missed_without_a_console_having_watched() {
    avoid_midnight(120);
    let [asked, other] = &cluster(RULES);
    other.hit_times("d remote_address=192.0.2.1", 20);
    other.hit_times("d t=a", 200);
    let warnings = || state(asked)["findings"]["warnings"].to_string();
    wait_for("the warning", || {
        warnings().contains("rule ip has stopped limiting")
    });
    other.hit("d remote_address=192.0.2.1");
    assert_eq!(warnings(), "[]");
}

// spec: srv-6
#[test]
fn networks_lead_although_none_of_their_addresses_does() {
    let started = std::time::Instant::now();
    let [asked, one, other] = &cluster(RULES);
    for n in 0..120 {
        let member = [asked, one, other][n % 3];
        member.hit(&format!("d remote_address=203.0.113.{n}"));
        member.hit(&format!("d remote_address=2001:db8:7:{n}::1"));
        member.hit(&format!("d remote_address=2001:db8:7:{n}::2"));
        member.hit(&format!("d remote_address=10.0.{}.1", n % 30));
    }
    let state = state(asked);
    // Counts halve every minute.
    let halvings = 1 + started.elapsed().as_secs() / 60;
    for (at, (network, sent)) in [("2001:db8:7::/48", 240_u64), ("203.0.113.0/24", 120)]
        .iter()
        .enumerate()
    {
        let row = &state["networks"]["busiest"][at];
        assert_eq!(row["network"], *network);
        let requests = row["requests"].as_u64().unwrap();
        assert!(
            ((sent >> halvings) / 2..=*sent).contains(&requests),
            "{row}"
        );
    }
    assert!(!state["keys"]["busiest"].to_string().contains("203.0.113"));
    let at = asked.admin.to_string();
    wait_for("top", || {
        let page = stdout(&["top", "-n", "1", "-d", "0.1", "--member", &at]);
        page.contains("%    gabiond ban 203.0.113.0/24 --for 1h")
    });
    asked.post("/ban?client=203.0.112.0/23&for=1h");
    wait_for("the ban in top", || {
        let page = stdout(&["top", "-n", "1", "-d", "0.1", "--member", &at]);
        page.contains("25%    banned as 203.0.112.0/23 for ")
    });
}

// spec: his-1, his-4
#[test]
fn a_refusal_under_the_ban_of_a_network_has_its_reason() {
    let [asked, other] = &cluster(RULES);
    let search = || asked.json("GET /ui/search?key=203.0.113.9", 200);
    assert_eq!(
        search()["client"],
        json!({"client": "203.0.113.9", "held": null})
    );
    other.post("/ban?client=203.0.113.0/24&for=1h&reason=%3Cb%3Escraper");
    assert_eq!(other.code("d remote_address=203.0.113.9"), OVER);
    let spell = &past(asked, "key=203.0.113.9&rule=ip")["keys"][0];
    assert_eq!(
        [&spell["what"], &spell["ban"]["reason"]],
        ["banned", "<b>scraper"]
    );
    wait_for("the ban", || {
        search()["client"]["held"]["network"] == "203.0.113.0/24"
    });
    assert_eq!(state(asked)["clients"][0]["held"]["reason"], "<b>scraper");
}

// spec: his-4
#[test]
fn a_user_who_was_refused_for_her_address_is_not_taken_for_banned_herself() {
    let member = Member::start(&RULES.replace("burst: 2,", "burst: 2, match: request,"));
    member.post("/ban?client=203.0.113.0/24&for=1h");
    assert_eq!(member.code("d user=carol,remote_address=203.0.113.9"), OVER);
    let at = member.admin.to_string();
    stdout(&["denied", "--key", "carol", "--member", &at])
        .assert_contains("banned as 203.0.113.0/24  user=carol");
}

const PROVIDERS: &str = "attributes:
  client: {client_address: {trusted_proxies: [10.0.0.1], ipv6_prefix: 64}}
  asn: {lookup: {from: client, networks: true,
                 values: {198.51.100.0/24: '64496', '2001:db8::/32': '64496'}}}
limits:
- {name: per_client, domain: d, match: request, descriptors: [{key: client}], rate: 500r/d}
- {name: per_asn, domain: d, match: request, descriptors: [{key: asn}], rate: 1r/d, burst: 1}
";

// spec: his-4, srv-7
#[test]
fn a_search_follows_a_lookup_of_networks_and_unlisted_clients_are_no_fault() {
    let [asked, other] = &cluster(PROVIDERS);
    other.hit_times("d peer=192.0.2.1", 150);
    assert_eq!(state(other)["findings"]["warnings"], json!([]));
    assert_eq!(other.code("d*2 peer=198.51.100.1"), OVER);
    for key in ["198.51.100.1", "client=198.51.100.1", "2001:db8::1"] {
        let spells = fields(
            &past(asked, &format!("key={key}"))["keys"],
            &["key", "what"],
        );
        assert_eq!(spells, json!([["asn=64496", "denied"]]), "{key}");
        wait_for("the provider's counter", || {
            let found = other.json(&format!("GET /ui/search?key={key}"), 200);
            found["keys"].to_string().contains("asn=64496")
        });
    }
    assert_eq!(past(asked, "key=192.0.2.1")["keys"], json!([]));
    let line = "GET /explain?domain=d&descriptor=client=198.51.100.1&hits=2";
    assert_eq!(other.json(line, 200)["answer"]["code"], "OVER_LIMIT");
}

// spec: his-4
#[test]
fn a_long_key_is_found_under_any_number_of_rules_or_the_answer_is_cut_short() {
    for count in [25, 60] {
        let rule = |at| {
            let key = format!("descriptors: [{{key: k{at}}}]");
            format!("- {{name: r{at}, domain: d, rate: 1r/y, burst: 1, {key}}}\n")
        };
        let rules = format!("limits:\n{}", String::from_iter((0..count).map(rule)));
        let [asked, denier] = &cluster(&rules);
        let key = "long".repeat(50);
        for at in 0..count {
            denier.hit(&format!("d*2 k{at}={key}"));
        }
        let query = format!("key={key}");
        assert_eq!(items(&past(denier, &query)["keys"]).count(), count);
        let found = past(asked, &query);
        let is_cut = items(&found["gaps"]).any(|gap| gap["reason"] == "cut_short");
        assert_eq!(is_cut, count > 30);
        assert_eq!(items(&found["keys"]).count(), count.min(30));
    }
}

// spec: his-1, his-5
#[test]
fn each_denial_has_the_reason_of_its_own_ban_and_a_search_says_what_a_reset_hides() {
    let member = Member::start(
        "limits:
- {name: user, domain: d, match: request, rate: 99r/d, descriptors: [{key: user}]}",
    );
    member.post("/ban?limiter=user&entry=ann&for=1h&reason=unpaid");
    member.hit("d user=ann,remote_address=198.51.100.7");
    member.post("/ban?limiter=user&entry=ann&for=0");
    member.post("/ban?client=192.0.2.0/24&for=1h&reason=scraper&confirm=true");
    member.hit_times("d user=ann,remote_address=192.0.2.1", 3);
    let found = past(&member, "key=ann");
    let reasons =
        items(&found["keys"]).map(|row| (row["count"].as_u64(), row["ban"]["reason"].as_str()));
    let expected = [(Some(1), Some("unpaid")), (Some(3), Some("scraper"))];
    assert_eq!(
        std::collections::BTreeSet::from_iter(reasons),
        expected.into()
    );

    let has_reset = |key: &str| {
        let found = past(&member, &format!("key={key}"));
        let reasons = fields(&found["gaps"], &["reason"]);
        reasons.to_string().contains("reset")
    };
    let long = "long".repeat(50);
    assert!(!has_reset(&long));
    member.post("/reset?limiter=user");
    assert!(has_reset(&long) && !has_reset("ann"));
}

#[test]
fn long_keys_that_start_alike_are_told_apart_and_a_mistyped_rule_is_named() {
    let member = Member::start(
        "limits: [{name: user, domain: d, rate: 1r/y, burst: 1, descriptors: [{key: user}]}]",
    );
    for end in ["a", "b"] {
        member.hit(&format!("d*2 user={}{end}", "long".repeat(50)));
    }
    let found = past(&member, "rule=user");
    let keys = Vec::from_iter(items(&found["keys"]).map(|row| &row["key"]));
    assert!(keys.len() == 2 && keys[0] != keys[1], "{keys:?}");
    let is_unknown =
        |query| items(&past(&member, query)["gaps"]).any(|gap| gap["reason"] == "unknown_rule");
    assert_eq!(
        ["rule=user&key=x", "rule=usr"].map(is_unknown),
        [false, true]
    );
}
