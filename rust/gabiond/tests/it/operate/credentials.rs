//! Keys that look like credentials: masked in the log, in metrics and in the rules.

use gabion_server::cli::client::escaped;

use crate::common::*;

const SECRET: &str = "example_live_9f8e7d6c5b4a39281706";
const TOKEN: &str = "0123456789abcdef";
const WITH_TOKEN: &str = "Gabion-Token: 0123456789abcdef\r\n";
const RULES: &str = "limits:\n\
    - {name: api, domain: d, rate: 1r/d, ban: 1h, metric_values: [api_key], \
       log: {fields: [api_key]}, descriptors: [{key: plan}, {key: api_key}]}\n\
    - {name: vip, domain: v, rate: 1r/d, \
       descriptors: [{key: api_key, value: example_live_9f8e7d6c5b4a39281706}]}\n";

fn call_with_secret() -> String {
    format!("d plan=pro,api_key={SECRET}")
}

fn config(scratch: &Scratch, more: &str) -> String {
    let file = scratch.file("token", TOKEN);
    format!("{RULES}admin_token_file: {file:?}\n{more}")
}

/// Every page that can name the key.
fn pages() -> [String; 6] {
    [
        "/keys".to_owned(),
        "/denied".to_owned(),
        "/bans".to_owned(),
        "/ui/state".to_owned(),
        "/ui/search?key=pro".to_owned(),
        format!("/explain?domain=d&descriptor=plan=pro,api_key={SECRET}"),
    ]
}

fn banned_key(member: &Member) -> String {
    let page = member.json("GET /bans", 200);
    let key = page["rules"][0]["keys"][0]["key"].as_str();
    key.unwrap_or_default().to_owned()
}

/// The first key of a list as a log shows it: these entries, and the key's id.
fn as_logged(member: &Member, page: &str, entries: &str) -> String {
    let page: Value = member.without_token(page).parse().unwrap();
    let id = page["rules"][0]["keys"][0]["key"].as_str().unwrap();
    id.replace("id=", entries)
}

// spec: ban-15
#[test]
fn only_a_reader_with_the_token_sees_a_credential() {
    let scratch = Scratch::new();
    let member = Member::start(&config(&scratch, "observe: {sample: 1}\n"));
    member.hit_times(&call_with_secret(), 3);
    for page in pages() {
        let (_, open) = member.get(&page);
        assert!(!open.contains(SECRET), "{page}: {open}");
        member
            .send("GET", &page, WITH_TOKEN)
            .2
            .assert_contains(SECRET);
    }
    let missed = member.get("/explain?domain=v&descriptor=api_key=other").1;
    missed.assert_contains(r#"requires \"***\", not \"***\""#);
    for page in ["/metrics", "/rules", "/snapshot"] {
        let (_, open) = member.get(page);
        assert!(!open.contains(SECRET), "{page}: {open}");
        open.assert_contains("api_key=***");
    }
    member
        .log_line("event=\"banned\"")
        .assert_contains("api_key=***#");
    let denied = member.log_line("event=\"denied\"");
    let logged = denied
        .split(" key=\"")
        .nth(1)
        .unwrap()
        .split('"')
        .next()
        .unwrap();
    let reset = format!("/reset?rule=api&entry={}", escaped(logged));
    assert_eq!(member.send("POST", &reset, WITH_TOKEN).0, 200);
    assert_eq!(member.code(&call_with_secret()), OK);
    assert!(!member.log().contains(SECRET), "{}", member.log());
}

// spec: ban-15
#[test]
fn a_masked_key_is_banned_even_if_a_client_sends_its_text() {
    let member = Member::start(&format!("{RULES}observe: {{sample: 1}}\n"));
    assert_eq!(member.code(&call_with_secret()), OK);
    let masked = &*as_logged(&member, "/keys", "plan=pro,api_key=***");
    let value = masked.strip_prefix("plan=pro,api_key=").unwrap();
    let decoy = descriptor(&[("plan", "pro"), ("api_key", value)]);
    let answer = block_on(member.evaluate(request("d", vec![decoy])));
    assert_eq!(answer.overall_code(), OK);
    let done = member.post(&format!("/ban?rule=api&for=1h&entry={}", escaped(masked)));
    assert_eq!(done["counters"][0]["key"], masked);
    let usage = format!("GET /usage?rule=api&entry=plan=pro&entry=api_key={SECRET}");
    let usage = member.json(&usage, 200);
    assert_eq!(usage["usage"][0]["state"], "banned");
    let whole = format!("plan=pro,api_key={SECRET}");
    assert_eq!(usage["usage"][0]["key"], whole, "an export is not masked");
    member.log_line("banned_by_hand").assert_contains(masked);
}

// spec: ban-15
#[test]
fn a_masked_key_means_the_same_client_under_another_rule() {
    let member = Member::start(
        "limits:
- {name: burst, domain: d, rate: 2r/d, descriptors: [{key: api_key}]}
- {name: daily, domain: d, rate: 9r/d, descriptors: [{key: api_key}]}",
    );
    let call = format!("d api_key={SECRET}");
    assert_eq!(member.admits(&call), 2);
    let masked = escaped(&as_logged(&member, "/denied?rule=burst", "api_key=***"));
    let usage = |rule: &str| {
        let page = member.json(&format!("GET /usage?rule={rule}&entry={masked}"), 200);
        page["usage"][0].clone()
    };
    assert_eq!(usage("daily")["used"], 2);
    for page in ["/explain?domain=d&descriptor=", "/ui/search?key="] {
        let page = format!("{page}{masked}");
        member.get(&page).1.assert_contains("daily");
        assert!(!member.without_token(&page).contains(SECRET));
    }
    member.post(&format!("/exempt?rule=daily&for=1h&entry={masked}"));
    assert_eq!(member.admits(&call), 0);
    assert_eq!(usage("daily")["state"], "exempt");
    let label = "POST /ban?rule=burst&for=1h&entry=api_key=***5c6ec9d5";
    member.json(label, 404);
    let id = escaped(&as_logged(&member, "/denied?rule=burst", "id="));
    member.json(&format!("POST /ban?rule=daily&for=1h&entry={id}"), 404);
}

// spec: ban-15
#[test]
fn the_clients_and_credentials_that_a_rule_names_need_the_token() {
    let member = Member::start(&format!(
        "observe: {{values: shown}}
limits:
- {{name: tiered, domain: d, match: request, rate: 1r/d, descriptors: [{{key: client}}],
   tiers: {{by: client, rates: {{bob@example.com: 2r/d, {SECRET}: 3r/d}}}}}}
- {{name: spared, domain: d, match: request, rate: 1r/d, descriptors: [{{key: client}}],
   except_if: [{{client: [bob@example.com]}}, {{team: [ops, {SECRET}]}}]}}
"
    ));
    for page in [
        "/rules",
        "/snapshot",
        "/explain?domain=d&descriptor=client=ann",
    ] {
        let open = member.without_token(page);
        assert!(!open.contains(SECRET) && !open.contains("bob@"), "{open}");
        open.assert_contains_all(&["***=2r/d", "***=3r/d", "client=***", "team=ops|***"]);
        let (_, whole) = member.get(page);
        assert!(whole.contains(SECRET) && !whole.contains("***"), "{whole}");
    }
}

// spec: ban-15
#[test]
fn a_reference_rule_is_not_named_after_a_credential() {
    let limit = "rate_limit: {unit: day, requests_per_unit: 1}";
    let text = format!(
        "domain: d\ndescriptors:\n- {{key: k, value: {SECRET}, {limit}}}\n\
         - {{key: api_key, value: trial, {limit}}}\n"
    );
    let files = directory(&[("d.yaml", &text)]);
    let config = format!("reference: {{directory: {:?}}}\n", files.0);
    let member = Member::start(&config);
    let call = format!("d k={SECRET}");
    assert_eq!(member.admits(&call), 1);
    for page in ["/metrics", "/rules", "/snapshot", "/denied", "/ui/state"] {
        let open = member.without_token(page);
        assert!(open.contains("k_***") && !open.contains(SECRET), "{open}");
    }
    member.get("/metrics").1.assert_contains("api_key_trial");

    let whole = format!("/rules?rule=k_{SECRET}");
    let rule = member.without_token(&whole).parse::<Value>().unwrap()[0].take();
    let showing = Member::start(&format!("{config}observe: {{values: shown}}\n"));
    let shown = showing.json(&format!("GET {whole}"), 200)[0].take();
    assert_eq!(shown["name"], format!("k_{SECRET}"));
    assert_eq!(rule["identity"], shown["identity"]);
    assert_eq!(rule["digest"], shown["digest"]);

    let limiter = escaped(rule["limiter"].as_str().unwrap());
    member.post(&format!("/reset?limiter={limiter}"));
    assert_eq!(member.admits(&call), 1);
    member.log_line("limiter_reset");
    member.post(&format!("/reset?limiter=k_{SECRET}"));
    member.post(&format!("/reset?limiter=k_{SECRET}&entry={SECRET}"));
    member.log_line("key_reset");
    assert!(!member.log().contains(SECRET), "{}", member.log());
}

// spec: ban-15
#[test]
fn a_mask_without_its_whole_text_is_not_taken_for_an_unused_key() {
    let member = Member::start(
        "limits:
- {name: burst, domain: d, rate: 2r/d, descriptors: [{key: api_key}]}
- {name: daily, domain: d, rate: 9r/d, descriptors: [{key: api_key}]}",
    );
    assert_eq!(member.admits(&format!("d api_key={}", SECRET.repeat(5))), 2);
    let masked = escaped(&as_logged(&member, "/denied?rule=burst", "api_key=***"));
    let page = member.json(&format!("GET /explain?domain=d&descriptor={masked}"), 200);
    let rules = &page["descriptors"][0]["rules"];
    rules[0].assert_fields("rule=burst applies=true used=2");
    rules[1].assert_fields("rule=daily applies=false unknown=true");
    assert_eq!(page["answer"]["code"], "OVER_LIMIT");
    let label = member.json("GET /ui/search?key=***5c6ec9d5", 200);
    assert_eq!(label["total"], 0);
}

// spec: ban-15
#[test]
fn the_setting_shows_credentials_in_logs_and_metrics_only() {
    let scratch = Scratch::new();
    let secret = scratch.file("secret", "000102030405060708090a0b0c0d0e0f");
    let gossip =
        format!("gossip: {{bind: '127.0.0.1:0', cluster_id: c, key_secret_file: {secret:?}}}\n");
    let masking = Member::start(&format!("{RULES}{gossip}"));
    let peer = masking.snapshot()["gossip"]["bound"].take();
    let own = format!("observe: {{values: shown}}\ndiscovery: {{static: [{peer}]}}\n");
    let showing = Member::start(&format!("{RULES}{gossip}{own}"));
    showing.hit_times(&call_with_secret(), 3);
    showing.get("/metrics").1.assert_contains(SECRET);
    showing.log_line("event=\"banned\"").assert_contains(SECRET);
    showing.log_line("event=\"denied\"").assert_contains(SECRET);
    wait_for("the peer's key", || banned_key(&masking).contains(SECRET));
    for member in [&masking, &showing] {
        assert!(!member.without_token("/bans").contains(SECRET));
    }
}

// spec: ban-23
#[test]
fn a_query_can_come_in_a_header_and_is_refused_if_that_is_lost() {
    let member = Member::start(RULES);
    let other = "d plan=pro,api_key=other";
    for call in [&call_with_secret(), other] {
        assert_eq!(member.admits(call), 1);
    }
    let header = format!("Gabion-Query: entry=plan=pro&entry=api_key={SECRET}\r\n");
    let path = "/reset?limiter=api&query=header";
    assert_eq!(member.send("POST", path, "").0, 400);
    assert_eq!(member.code(&call_with_secret()), OVER);
    assert_eq!(member.send("POST", path, &header).0, 200);
    assert_eq!(member.code(&call_with_secret()), OK);
    assert_eq!(member.code(other), OVER);
}
