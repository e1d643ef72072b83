//! The admin API of a running member: its pages, writes and access control.

mod token_file;

use crate::common::*;

const RULES: &str = "limits:\n\
    - {name: ip, domain: edge, rate: 100r/h, descriptors: [{key: ip}]}\n\
    - {name: tight, domain: edge, rate: 2r/h, descriptors: [{key: user}]}\n";

#[test]
fn rules_are_listed_as_configured_with_counts_and_fill() {
    let member = Member::start(RULES);
    member.hit_times("edge user=a", 3);
    member.hit_times("edge user=b", 1);
    assert_eq!(member.json("GET /rules", 200).as_array().unwrap().len(), 2);
    let rules = member.json("GET /rules?rule=tight&domain=edge", 200);
    assert!(rules[1].is_null() && rules[0]["capacity_keys"].as_u64() > Some(1_000));
    rules[0].assert_fields("name=tight limit=2 live_keys=2 live_keys_exact=true");
    rules[0]["counts"].assert_fields("allowed=3 denied=1");
    member.json("GET /rules?rule=tigth", 404)["error"].assert_contains("did you mean `tight`?");
    member.json("GET /rules?name=tight", 400);
}

#[test]
fn errors_have_the_codes_of_the_manual() {
    let scratch = Scratch::new();
    let file = scratch.file("token", "0123456789abcdef");
    let guarded = Member::start(&format!("{RULES}admin_token_file: {file:?}\n"));
    let open = Member::start(RULES);
    let manual = source("docs/reference/admin-api.md");
    for (member, line, status, code) in [
        (&guarded, "POST /reset?limiter=ip", 401, "wrong_token"),
        (&guarded, "GET /usage", 401, "wrong_token"),
        (&open, "GET /rules?name=ip", 400, "invalid_request"),
        (&open, "GET /nothing", 404, "not_found"),
        (&open, "GET /keys?rule=a", 404, "unknown_rule"),
        (&open, "POST /reset?limiter=a", 404, "unknown_rule"),
        (
            &open,
            "POST /reset?limiter=ip&entry=a=b",
            404,
            "unknown_key",
        ),
        (&open, "GET /flags/a", 404, "unknown_flag"),
        (&open, "GET /usage?lookup=a", 404, "unknown_lookup"),
        (&open, "GET /reset", 405, "method_not_allowed"),
    ] {
        assert_eq!(member.json(line, status)["code"], code, "{line}");
        manual.assert_contains(&format!("| `{code}` |"));
    }
}

/// Asserts that `real` has every field of `shown`, which is a shortened reply from the manual.
fn assert_has_fields(real: &Value, shown: &Value, command: &str) {
    for (name, inner) in shown.as_object().into_iter().flatten() {
        let found = real.get(name);
        let found = found.unwrap_or_else(|| panic!("{command}: no {name} in {real}"));
        assert_has_fields(found, inner, command);
    }
    for (index, inner) in shown.as_array().into_iter().flatten().enumerate() {
        assert_has_fields(&real[index], inner, command);
    }
}

#[test]
fn replies_have_the_fields_that_the_manual_shows() {
    let files = directory(&[("plans", "acme pro")]);
    let member = Member::start(&format!(
        "attributes: {{plan: {{lookup: {{from: tenant, file: '{0}/plans', copy_dir: '{0}'}}}}}}\n\
         flags: {{strict: }}\n\
         observe: {{sample: 1}}\n\
         limits: [{{name: per_tenant, domain: edge, rate: 3r/d, \
         descriptors: [{{key: tenant}}]}}]\n",
        files.0.display()
    ));
    member.wait_state("/lookups/0/loaded", true);
    member.hit_times("edge tenant=acme", 8);
    wait_for("the denial is recorded", || {
        member.json("GET /history?key=acme", 200)["keys"][0].is_object()
    });
    let manual = source("docs/reference/exports.md") + &source("docs/reference/admin-api.md");
    let examples = Vec::from_iter(manual.split("```text\n$ curl ").skip(1));
    assert!(examples.len() >= 12, "{examples:?}");
    for example in examples {
        let (example, _) = example.split_once("```").unwrap();
        let (command, shown) = example.split_once('\n').unwrap();
        let (options, path) = command.split_once("127.0.0.1:9090").unwrap();
        let method = match options.contains("-X POST") {
            true => "POST",
            false => "GET",
        };
        let (_, _, body) = member.send(method, path.trim_end_matches('\''), "");
        if shown.starts_with(['{', '[']) {
            let real = serde_json::from_str(&body).expect(&body);
            assert_has_fields(&real, &serde_json::from_str(shown).expect(shown), command);
        } else {
            assert_eq!(body, shown, "{command}");
        }
    }
}

#[test]
fn the_most_used_keys_come_first_with_their_counters() {
    let member = Member::start(&format!("{RULES}observe: {{sample: 1}}\n"));
    member.hit_times("edge ip=10.0.0.1", 30);
    member.hit_times("edge ip=10.0.0.2", 50);
    member.hit_times("edge ip=10.0.0.3", 5);
    member.hit_times("edge user=x", 5);
    let ip = &member.json("GET /keys?rule=ip&top=2", 200)["rules"][0];
    ip.assert_fields("rule=ip keys_held=3 keys/1/key=ip=10.0.0.1");
    ip["keys"][0].assert_fields("key=ip=10.0.0.2 hits=50 used=50 limit=100");
    assert!(ip["keys"][2].is_null());
    let keys = member.json("GET /keys?rule=tight", 200);
    let key = &keys["rules"][0]["keys"][0];
    assert_eq!((&key["over_limit"], &key["used"]), (&3.into(), &2.into()));
    let all = member.json("GET /keys", 200);
    assert_eq!(all["rules"][1], keys["rules"][0]);
    member.json("GET /keys?rule=nobody", 404);
}

#[test]
fn keys_can_be_hidden_or_not_kept_at_all() {
    let hashed = Member::start(&format!("{RULES}observe: {{sample: 1, values: hashed}}\n"));
    hashed.hit_times("edge user=alice@example.com", 4);
    let keys = hashed.json("GET /keys?rule=tight", 200);
    assert_eq!(keys["values"], "hashed");
    let key = keys["rules"][0]["keys"][0]["key"].as_str().unwrap();
    assert!(key.starts_with("user=#"), "{key}");
    hashed.log_line("denied rule=\"tight\"");
    let log = hashed.log();
    assert!(
        log.contains("key=\"user=#") && !log.contains("alice"),
        "{log}"
    );
    let off = Member::start(&format!("{RULES}observe: {{keys: false}}\n"));
    off.json("GET /keys?rule=ip", 404);
}

#[test]
fn denials_are_logged_throttled_in_the_configured_format() {
    let settings = "log: {format: json, denials: 2}\n";
    let member = Member::start(&format!("{RULES}{settings}"));
    member.hit_times("edge user=a\nb", 50);
    let line: Value = member.log_line("gabion::denials").parse().unwrap();
    assert!(member.log().lines().all(|l| l.parse::<Value>().is_ok()));
    line.assert_fields(
        "target=gabion::denials message=denied rule=tight domain=edge limit=2 used=2",
    );
    assert_eq!(line["key"], "user=a\\x0ab", "no line can be forged");
    assert!((1..=3_600).contains(&line["reset_s"].as_u64().unwrap()));
    // Two of the 48 denials are logged per second, and the rest are counted.
    let of = |log| member.metric(&format!("gabion_denials_total log={log}"));
    assert_eq!(of("written") + of("thinned"), 48.0);
    assert!(of("thinned") > 0.0 && of("written") >= 2.0);
}

#[test]
fn the_log_format_can_be_set_by_variable_and_by_flag() {
    let config = format!("{}{RULES}", PORTS);
    let member = Member::start_with(&config, &[("GABION_LOG_FORMAT", "logfmt")]);
    let log = member.log();
    assert!(log.contains(" level=info msg="), "{log}");
    assert!(log.contains(" target=gabion_server::server\n"), "{log}");
    let output = run(&["--log-format", "xml", "x.yaml"]);
    assert!(ended_with(&output, 2).contains("text, json, logfmt"));
}

#[test]
fn unknown_paths_and_wrong_methods_are_rejected() {
    let member = Member::start(RULES);
    let (status, _, body) = member.send("GET", "/", "");
    assert_eq!(status, 200);
    for page in body.lines().filter_map(|line| line.strip_prefix("GET  ")) {
        let page = page.split(' ').next().unwrap();
        let (status, _, body) = member.send("GET", page, "");
        assert!([200, 400].contains(&status), "{page}: {status} {body}");
    }
    let written = body.lines().filter_map(|line| line.strip_prefix("POST "));
    for page in written.map(|page| page.split(['?', ' ']).next().unwrap()) {
        assert_eq!(member.send("PUT", page, "").0, 405, "{page}");
    }
    assert_eq!(member.send("GET", "/nothing", "").0, 404);
    assert_eq!(
        member.send("POST", "/metrics", "Content-Length: 0\r\n").0,
        405
    );
}

#[test]
fn a_limiter_or_one_key_is_reset() {
    let [member, peer] = cluster(RULES);
    assert_eq!(member.admits("edge user=a user=b"), 2);
    let answer = member.post("/reset?limiter=tight&entry=user=a");
    answer.assert_fields("reach=cluster counters/0/result=forgotten");
    answer["message"].assert_contains("every member");
    assert_eq!(member.code("edge user=a"), OK);
    assert_eq!(member.code("edge user=b"), OVER);
    let answer = member.post("/reset?limiter=tight&entry=user=nobody");
    assert_eq!(answer["counters"][0]["result"], "nothing was counted here");
    answer["message"].assert_contains("check the value");

    peer.post("/reset?limiter=tight")["resets"][0].assert_fields("reach=cluster domain=edge");
    wait_for("the reset", || member.code("edge user=b") == OK);

    for (query, status, says) in [
        ("", 400, "which limiter?"),
        ("limiter=tigth", 404, "did you mean tight?"),
        ("limiter=tight&domain=other", 404, "no rule of domain other"),
        ("limiter=tight&limiter=ip", 400, "twice"),
        ("limiter=tight&key=a", 400, "`key` is not known"),
        ("limiter=tight&entry=user", 400, "no `=`"),
        ("limiter=tight&entry=ip=1", 404, "no rule of that limiter"),
    ] {
        member.json(&format!("POST /reset?{query}"), status)["error"].assert_contains(says);
    }
}

#[test]
fn a_standalone_member_reports_that_a_reset_is_local() {
    let member = Member::start(&format!("{RULES}observe: {{sample: 1}}\n"));
    member.admits("edge user=a");
    let answer = member.post("/reset?limiter=tight&domain=edge");
    assert_eq!(answer["resets"][0]["reach"], "local");
    let keys = member.json("GET /keys?rule=tight", 200);
    assert_eq!(
        keys["rules"][0]["keys_held"], 0,
        "keys of the old generation are gone: {keys}"
    );
    assert_eq!(member.code("edge user=a"), Code::Ok);
    let keys = member.json("GET /keys?rule=tight", 200);
    assert_eq!(keys["rules"][0]["keys"][0]["used"], 1);
}

#[test]
fn a_flag_is_shown_and_set() {
    let config = "flags: {trial: {default: off}}\nlimits:\n\
        - {name: t, domain: edge, rate: 1r/h, descriptors: [{key: user}], if_flag: trial}\n";
    let member = Member::start(config);
    assert!((0..5).all(|_| member.code("edge user=a") == OK));
    let flag = || member.json("GET /flags/trial", 200);
    flag().assert_fields("value=off set=null");
    let answer = member.post("/flags/trial?value=on");
    assert_eq!(answer["reach"], "local");
    answer["message"].assert_contains("this member only");
    assert_eq!(member.admits("edge user=a"), 1);
    assert_eq!(member.json("GET /flags", 200)[0]["value"], "on");
    member.post("/flags/trial?value=25%25");
    assert_eq!(flag()["set"], "25%");
    member.post("/flags/trial?value=default");
    assert_eq!(flag()["set"], Value::Null);
    for (path, status) in [
        ("/flags/trial", 400),
        ("/flags/trial?value=maybe", 400),
        ("/flags/trial?value=101%25", 400),
        ("/flags/trail?value=on", 404),
    ] {
        member.json(&format!("POST {path}"), status);
    }
    member.json("GET /flags/trail", 404);
}

#[test]
fn writes_require_the_token() {
    let scratch = Scratch::new();
    let file = scratch.file("token", "0123456789abcdef\nsecond line\n");
    let config = format!("{RULES}admin_token_file: {file:?}\n");
    let member = Member::start(&config);
    let (status, head, body) = member.send("POST", "/reset?limiter=tight", "");
    assert_eq!(status, 401);
    assert!(head.contains("www-authenticate: Bearer"), "{head}");
    assert!(body.contains("admin_token_file"), "{body}");
    let with = |token: &str| {
        let header = format!("Authorization: Bearer {token}\r\n");
        member.send("POST", "/reset?limiter=tight", &header).0
    };
    assert_eq!(with("0123456789abcdeg"), 401);
    assert_eq!(with("0123456789abcdef"), 200);
    // A changed token file is reloaded automatically.
    scratch.replace("token", "fedcba9876543210\n");
    wait_for("the new token", || with("fedcba9876543210") == 200);
    assert_eq!(with("0123456789abcdef"), 401);
    assert!(
        !member.log().contains("0123456789"),
        "the token is never logged"
    );
    scratch.file("token", "abc\n");
    let message = check(&config).unwrap_err();
    message.assert_contains_all(&["admin_token_file", "16 visible"]);
}
