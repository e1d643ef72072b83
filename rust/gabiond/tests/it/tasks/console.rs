//! The cluster's busiest keys, and the data behind the console. The page is tested in a browser.

use gabion_testkit::wait::avoid_midnight;
use serde_json::{Value, json};

use crate::common::*;

const RULES: &str = "observe: {sample: 1}
limits:
- {name: user, domain: d, rate: 1r/d, burst: 40, descriptors: [{key: user}]}
- {name: tried, domain: d, rate: 2r/d, mode: dry_run, descriptors: [{key: t}]}
- {name: slots, domain: d, concurrency: 4, descriptors: [{key: s}]}
";

fn page(member: &Member, path: &str) -> Value {
    member.json(&format!("GET {path}"), 200)
}

/// A page, once every peer has answered in time.
fn surveyed(member: &Member, path: &str, members: &str) -> Value {
    let mut last = Value::Null;
    wait_for("every answer", || {
        last = page(member, path);
        last.pointer(members).unwrap()["no_answer"] == json!([])
    });
    last
}

fn busiest(member: &Member) -> Value {
    surveyed(member, "/keys?rule=user", "/members")
}

fn state(member: &Member) -> Value {
    surveyed(member, "/ui/state", "/0/members")[0].take()
}

fn encoded(text: &Value) -> String {
    let bytes = text.as_str().unwrap().bytes();
    bytes.map(|byte| format!("%{byte:02x}")).collect()
}

fn column<'v>(rows: &'v Value, field: &str) -> Vec<&'v Value> {
    Vec::from_iter(rows.as_array().unwrap().iter().map(|row| &row[field]))
}

// spec: srv-1
#[test]
fn the_busiest_keys_are_those_of_all_members_together() {
    let [asked, one, other] = &cluster(RULES);
    one.hit_times("d user=spread", 7);
    other.hit_times("d user=spread", 7);
    asked.hit_times("d user=spread", 1);
    other.hit_times("d user=elsewhere", 9);
    asked.hit_times("d user=here", 8);
    let names = ["user=spread", "user=elsewhere", "user=here"];
    let keys = busiest(asked);
    assert_eq!(keys["members"]["count"], 3);
    assert_eq!(column(&keys["rules"][0]["keys"], "key"), names);
    assert_eq!(column(&keys["rules"][0]["keys"], "hits"), [15, 9, 8]);
    assert_eq!(column(&state(asked)["keys"]["busiest"], "entry"), names);
    wait_for("top", || {
        let at = asked.admin.to_string();
        stdout(&["top", "-n", "1", "-d", "0.1", "--member", &at]).contains("of 40  user=elsewhere")
    });
}

#[test]
fn the_scope_member_lists_its_own_busiest_keys_and_all_denied_ones() {
    let [asked, other] = &cluster(RULES);
    other.hit_times("d user=spread", 7);
    other.hit_times("d user=elsewhere", 9);
    other.hit("d*41 user=denied");
    asked.hit_times("d user=spread", 2);
    asked.hit_times("d user=here", 8);
    let own = until("the denial has arrived", || {
        let own = page(asked, "/keys?rule=user&scope=member");
        (own["rules"][0]["keys_denied"] == 1).then_some(own)
    });
    let keys = &own["rules"][0]["keys"];
    let names = ["user=here", "user=spread", "user=denied"];
    assert_eq!(column(keys, "key"), names);
    assert_eq!(column(keys, "hits"), [8, 2, 1]);
    assert_eq!(own.get("members"), None);
    assert_eq!(page(asked, "/keys?scope=cluster")["members"]["count"], 2);
    asked.json("GET /keys?scope=members", 400);
    asked.json("GET /denied?scope=member", 400);
}

// spec: srv-4
#[test]
fn a_key_that_only_a_peer_has_seen_is_banned_as_listed_whatever_its_text() {
    let [asked, other] = &cluster(RULES);
    other.hit("d user=victim");
    let explained = page(other, "/explain?domain=d&descriptor=user=victim");
    let victim = &explained["descriptors"][0]["rules"][0]["key"];
    let long = "x".repeat(200);
    for value in [
        "ordinary".to_owned(),
        format!("{long}1"),
        format!("{long}2"),
        "Zx81Credential0000aaaa".to_owned(),
        format!("mallory#{}", victim.as_str().unwrap()),
    ] {
        let call = format!("d user={value}");
        other.hit_times(&call, 5);
        let keys = busiest(asked);
        let keys = keys["rules"][0]["keys"].as_array().unwrap().iter();
        let mut unbanned = keys.filter(|key| key["banned_s"].is_null());
        let text = &unbanned.next().unwrap()["key"];
        assert!(!text.to_string().contains("Credential"), "{text}");
        all_see([asked], &call, 35);
        asked.post(&format!("/ban?rule=user&for=1h&entry={}", encoded(text)));
        assert_eq!(asked.code(&call), OVER, "{text}");
    }
    assert_eq!(asked.code("d user=victim"), OK);
    let banned = &state(asked)["keys"]["banned"];
    assert_eq!(banned.as_array().unwrap().len(), 5);
    for entry in column(banned, "entry") {
        let lifted = asked.post(&format!("/ban?rule=user&for=0&entry={}", encoded(entry)));
        assert_eq!(lifted["found"], true, "{entry}");
    }
    assert_eq!(state(asked)["keys"]["banned_total"], 0);
}

// spec: link-5
#[test]
fn an_unlisted_member_is_named_in_the_verdict_and_a_metric() {
    let member = Member::start(&format!("{GOSSIP}{RULES}"));
    let own = until("its address", || {
        member.snapshot()["gossip"]["bound"]
            .as_str()
            .map(str::to_owned)
    });
    let gossip = GOSSIP.replace("127.0.0.1", "127.0.0.9");
    let _unlisted = Member::start(&format!(
        "{gossip}discovery: {{static: ['{own}']}}\n{RULES}"
    ));
    wait_for("the warning", || {
        let warnings = page(&member, "/ui/state")[0]["findings"]["warnings"].to_string();
        warnings.contains("gossip from 127.0.0.9:")
    });
    let (_, metrics) = member.get("/metrics");
    metrics.assert_contains("gabion_gossip_unlisted_senders 1\n");
    assert_eq!(member.snapshot()["gossip"]["peers"], json!([]));
}

// spec: srv-3
#[test]
fn peers_whose_keys_are_missing_are_named() {
    let asked = Member::start_gossiping(RULES);
    let unsampled = Member::start_gossiping(&RULES.replace("sample: 1", "keys: false"));
    introduce(&[&asked, &unsampled]);
    asked.hit("d user=a");
    let address = unsampled.snapshot()["gossip"]["bound"].take();
    assert_eq!(busiest(&asked)["members"]["no_samples"], json!([address]));
    assert_eq!(busiest(&unsampled)["rules"][0]["keys"][0]["key"], "user=a");
    unsampled.freeze();
    let state = &page(&asked, "/ui/state")[0];
    assert_eq!(state["members"]["no_answer"], json!([address]));
    (state["findings"].to_string()).assert_contains(address.as_str().unwrap());
    wait_for("an error", || {
        let problem = asked.snapshot()["gossip"]["problem"].take();
        page(&asked, "/ui/state")[0]["findings"]["errors"] == json!([problem])
    });
}

#[test]
fn the_histogram_counts_the_keys_of_the_cluster_by_their_share() {
    avoid_midnight(120);
    let [asked, other] = &cluster(RULES);
    for (user, hits) in [("a", 1), ("b", 1), ("c", 10), ("d", 39), ("e", 50)] {
        other.hit_times(&format!("d user={user}"), hits);
    }
    for (key, hits) in [("a", 1), ("b", 3), ("c", 9)] {
        asked.hit_times(&format!("d t={key}"), hits);
    }
    asked.hit("d s=a");
    other.hit_times("d s=a", 2);
    for (rule, shares) in [
        ("user", json!([[25, 2], [250, 1], [975, 1], [1_000, 1]])),
        ("tried", json!([[500, 1], [1_500, 1], [2_000, 1]])),
        ("slots", json!([[750, 1]])),
    ] {
        wait_for(rule, || {
            page(asked, &format!("/ui/shares?rule={rule}"))["shares"] == shares
        });
    }
}

#[test]
fn a_search_finds_the_rules_that_have_counted_a_value() {
    let member = Member::start(RULES);
    member.hit_times("d user=ann", 41);
    let found = &page(&member, "/ui/search?key=ann")["keys"];
    assert_eq!(column(found, "entry"), ["user=ann", "t=ann", "s=ann"]);
    assert_eq!(column(found, "is_known"), [true, false, false]);
    assert_eq!(column(found, "used"), [40, 0, 0]);
    assert_eq!(column(found, "limit"), [40, 2, 4]);
    assert_eq!(found[0]["over_limit"], 1);
    assert_eq!(page(&member, "/ui/search?key=no=ann")["keys"], json!([]));
}

#[test]
fn a_search_finds_a_client_by_one_entry_of_its_key_or_by_an_address_in_its_network() {
    let pair = "- {name: pair, domain: d, rate: 1r/d, burst: 1, descriptors: [{key: a}, {key: b}]}";
    let member = Member::start(&format!("{RULES}{pair}\n"));
    member.hit_times("d a=ann,b=/x", 2);
    member.hit("d user=2001:db8:5::/64");
    for (sought, entry) in [
        ("ann", "a=ann,b=/x"),
        ("b=/x", "a=ann,b=/x"),
        ("2001:DB8:5::1", "user=2001:db8:5::/64"),
    ] {
        let found = &page(&member, &format!("/ui/search?key={sought}"))["keys"][0];
        assert_eq!(
            [&found["entry"], &found["used"]],
            [&json!(entry), &json!(1)]
        );
    }
    let answer = member.post("/ban?rule=tried&entry=ann&for=1h");
    (answer["message"].to_string()).assert_contains("its rule is a dry run");
}

#[test]
fn keys_with_their_own_limits_are_not_taken_for_exhausted() {
    avoid_midnight(120);
    let [asked, other] = &cluster(
        "observe: {sample: 1}
limits:
- {name: calls, domain: d, match: request, rate: 4r/d, descriptors: [{key: user}],
   tiers: {by: plan, rates: {small: 2r/d, pro: 100r/d, staff: unlimited}}}
",
    );
    for (user, plan) in [("a", "none"), ("b", "small"), ("c", "pro"), ("d", "staff")] {
        other.hit_times(&format!("d user={user},plan={plan}"), 10);
    }
    let shares = |member| page(member, "/ui/shares?rule=calls")["shares"].take();
    wait_for("the two that are full", || {
        shares(asked) == json!([[1_000, 2]])
    });
    assert_eq!(shares(other), json!([[100, 1], [1_000, 2]]));
    let mut rows = state(asked)["keys"]["busiest"].as_array().unwrap().clone();
    rows.sort_by_key(|row| row["key"].to_string());
    let limits = json!(column(&json!(rows), "limit"));
    assert_eq!(limits, json!([4, 2, 100, null]));
}

/// The chart of the last hour, once every peer has answered in time.
fn traffic(member: &Member, query: &str) -> Value {
    until("every answer", || {
        let page = page(member, &format!("/ui/traffic?range=1h{query}"));
        let missing = column(&page["members"], "missing");
        missing.iter().all(|why| why.is_null()).then_some(page)
    })
}

/// The allowed, delayed, denied and would-be denied requests of a whole chart.
fn totals(traffic: &Value) -> [u64; 4] {
    let steps = traffic["steps"].as_array().unwrap();
    std::array::from_fn(|series| {
        steps
            .iter()
            .map(|step| step[series].as_u64().unwrap())
            .sum()
    })
}

// spec: srv-9
#[test]
fn the_chart_has_the_requests_of_all_members_through_a_reload() {
    avoid_midnight(120);
    let [asked, other] = &cluster(RULES);
    asked.hit_times("d user=ann", 45);
    other.hit_times("d user=bob", 7);
    other.hit_times("d t=cy", 5);
    // The new limit gives the rule new counters.
    other.reload(&other.config().replace("2r/d", "3r/h"));
    other.hit_times("d t=dee", 1);
    asked.post("/ban?rule=user&for=1h&entry=eve");
    for member in [asked, other] {
        let all = traffic(member, "");
        assert_eq!(totals(&all), [53, 0, 5, 3]);
        assert_eq!(column(&all["members"], "program"), ["gabiond"; 2]);
        assert_eq!(all["rules"][0], json!(["d", "user", [47, 0, 5, 0]]));
        assert_eq!(totals(&traffic(member, "&rule=user")), [47, 0, 5, 0]);
        assert_eq!(totals(&traffic(member, "&rule=slots")), [0; 4]);
    }
    let has_mark = |query, kind: usize| {
        let marks = traffic(other, query)["marks"].take();
        marks
            .as_object()
            .unwrap()
            .values()
            .any(|mark| mark[kind] != 0)
    };
    wait_for("the marks", || has_mark("", 0) && has_mark("", 1));
    assert!(has_mark("&rule=user", 0) && !has_mark("&rule=tried", 0));
    asked.json("GET /ui/traffic?range=1y", 400);
    asked.json("GET /ui/traffic?rule=other", 404);

    other.freeze();
    // Another range, since callers with the same question share a survey.
    let alone = page(asked, "/ui/traffic?range=1d");
    assert_eq!(totals(&alone), [40, 0, 5, 0]);
    assert_eq!(alone["members"][1]["missing"], "no_answer");
}

#[test]
fn a_key_has_one_tag_under_all_rules_and_its_plan_needs_the_token() {
    let keys = ["Zx81Credential0000aaaa", "Zx81Credential0000bbbb"];
    let plans = format!("{},pro\n{},a-private-note\n", keys[0], keys[1]);
    let scratch = directory(&[("plans.csv", &plans)]);
    let member = Member::start(&format!(
        "observe: {{sample: 1}}
attributes:
  plan: {{lookup: {{from: api_key, file: {}}}}}
limits:
- {{name: calls, domain: d, match: request, rate: 4r/d, descriptors: [{{key: api_key}}],
   tiers: {{by: plan, rates: {{pro: 100r/d}}}}}}
- {{name: peaks, domain: d, match: request, rate: 50r/h, descriptors: [{{key: api_key}}]}}
",
        text(&scratch.0.join("plans.csv"))
    ));
    member.hit_times(&format!("d api_key={}", keys[0]), 3);
    member.hit(&format!("d api_key={}", keys[1]));
    let state = state(&member);
    let open = member.without_token("/ui/state");
    assert!(!open.contains("Credential") && !open.contains("private-note"));
    let rows = &state["keys"]["busiest"];
    let tags = column(rows, "tag");
    assert!(tags[0] == tags[1] && tags[1] != tags[2] && tags[2] == tags[3]);
    let plans = column(rows, "plan").into_iter().filter_map(Value::as_str);
    assert_eq!(Vec::from_iter(plans), ["pro", "a-private-note"]);
    // The address of a key's page has only an id, which finds the key under every rule.
    let id = rows[0]["id"].as_str().unwrap();
    let found = page(&member, &format!("/ui/search?key=***%23{id}"));
    assert_eq!(column(&found["keys"], "used"), [3, 3]);
    let open = member.without_token(&format!("/ui/search?key=id=%23{id}"));
    assert!(!open.contains("Credential"), "{open}");
}

#[test]
fn what_keeps_limits_from_working_is_found() {
    avoid_midnight(120);
    let findings = |member: &Member, level: &str| state(member)["findings"][level].to_string();
    findings(&Member::start("limits: []\n"), "errors").assert_contains("there are no rules");
    let one = Member::start_gossiping(RULES);
    let other = Member::start_gossiping(&RULES.replace("burst: 40", "burst: 41"));
    introduce(&[&one, &other]);
    wait_for("the difference", || {
        findings(&one, "warnings").contains("the configuration differs at 127.0.0.1")
    });
    other.reload(&other.config().replace("{key: user}", "{key: usr}"));
    wait_for("the split", || {
        findings(&one, "warnings").contains("counts and bans of user are not shared with 127.")
    });
    other.hit("d t=a");
    all_see([&one], "d t=a", 1);
    findings(&one, "notes").assert_contains("no request has matched slots, user at this member");
    one.hit_times("d usr=a", 100);
    findings(&one, "warnings").assert_contains("and none has matched slots, user");
    one.put("limits: [");
    one.json("POST /reload", 409);
    findings(&one, "warnings").assert_contains("the last reload was refused");
    assert_eq!(findings(&one, "errors"), "[]");
}
