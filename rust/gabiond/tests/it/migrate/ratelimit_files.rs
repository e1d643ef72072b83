//! Compatibility with envoyproxy/ratelimit: its files, rule semantics and JSON endpoint.

use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::common::*;
use gabion_server::config::{Reading, read_directory};

const NATIVE: &str = r#"
limits:
- {name: user, domain: d, rate: 2r/d, descriptors: [{key: user}]}
- {name: staff, domain: d, mode: unlimited, descriptors: [{key: user, value: "staff-*"}]}
- {name: robot, domain: d, rate: 1r/d, descriptors: [{key: user, value: staff-robot}]}
- {name: path, domain: d, rate: 1r/d, descriptors: [{key: path}]}
- {name: raised, domain: d, rate: 3r/d, replaces: [path], descriptors: [{key: plan, value: pro}]}
- {name: files, domain: d, rate: 3r/d, descriptors: [{key: f, value: "f/*", shared: true}]}
"#;

#[test]
fn an_unlimited_rule_exempts_the_request_and_reports_no_limit() {
    let member = Member::start(&format!("response_headers: always{NATIVE}"));
    for _ in 0..5 {
        assert!(headers(&member.expect("d user=staff-1", "- 4294967295")).is_empty());
    }
    assert_eq!(member.admits("d user=guest"), 2);
    assert_eq!(member.admits("d user=staff-robot"), 1, "a narrower rule");
}

#[test]
fn a_rule_that_replaces_others_spares_the_whole_request_and_charges_them_nothing() {
    let member = Member::start(NATIVE);
    for left in ["2", "1", "0", "0 OVER"] {
        member.expect("d path=/x plan=pro", &format!("- 0, raised {left}"));
    }
    assert_eq!(member.admits("d path=/x"), 1, "was not charged");
}

#[test]
fn shared_values_are_counted_together() {
    let member = Member::start(NATIVE);
    let codes = ["a", "b", "c", "d"].map(|name| member.code(&format!("d f=f/{name}")));
    assert_eq!(codes, [OK, OK, OK, OVER]);
}

/// A configuration in the format of envoyproxy/ratelimit.
const MAIL: &str = "
domain: mail
descriptors:
- key: kind
  value: promo
  descriptors:
  - {key: to, rate_limit: {unit: day, requests_per_unit: 2}}
- {key: to, rate_limit: {unit: day, requests_per_unit: 3}}
- {key: file, value: pub/*, share_threshold: true, rate_limit: {unit: day, requests_per_unit: 2}}
- {key: seen, rate_limit: {unit: day, requests_per_unit: 1}, shadow_mode: true}
- {key: shut, rate_limit: {unit: minute, requests_per_unit: 0}}
- {key: free, rate_limit: {unlimited: true}}
";

fn serving(directory: &Path) -> Member {
    let directory = directory.display();
    let json = "json_bind: 127.0.0.1:0\n";
    Member::start(&format!("{json}reference: {{directory: '{directory}'}}\n"))
}

#[test]
fn a_directory_of_the_reference_service_is_served_as_it_is() {
    let files = directory(&[("mail.yaml", MAIL)]);
    let member = serving(&files.0);
    for left in ["1", "0", "0 OVER"] {
        let answer = member.expect("mail kind=promo,to=1", &format!("kind_promo.to {left}"));
        assert_eq!(limit(&answer), (2, Unit::Day));
        assert_eq!(member.code("mail seen=x"), OK);
        member.expect("mail free=x", "- 4294967295");
        let answer = member.expect("mail shut=x", "shut 0 OVER");
        assert_eq!(limit(&answer), (0, Unit::Minute));
    }
    member.expect("mail to=1", "to 2");
    let codes = ["a", "b", "c"].map(|name| member.code(&format!("mail file=pub/{name}")));
    assert_eq!(codes, [OK, OK, OVER]);
    member.expect("mail other=x", "- 0");
}

#[test]
fn the_json_endpoint_answers_with_its_status_codes() {
    let files = directory(&[("mail.yaml", MAIL)]);
    let member = serving(&files.0);
    let json = member.ports.get("json").unwrap();
    let body = r#"{"domain": "mail", "hitsAddend": 2, "descriptors":
        [{"entries": [{"key": "to", "value": "9"}]}, {"entries": [{"key": "free"}]}]}"#;
    let (status, answer) = http_post(json, "/json", body);
    assert_eq!(status, 200, "{answer}");
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
    assert_eq!(answer["overallCode"], "OK");
    let first = &answer["statuses"][0];
    assert_eq!(first["code"], "OK");
    assert_eq!(first["limitRemaining"], 1);
    assert_eq!(first["currentLimit"]["requestsPerUnit"], 3);
    assert_eq!(first["currentLimit"]["unit"], "DAY");
    let reset = first["durationUntilReset"].as_str().unwrap();
    assert!(reset.ends_with('s'), "{reset}");
    assert_eq!(answer["statuses"][1]["limitRemaining"], u32::MAX);
    let (status, answer) = http_post(json, "/json", &body.replace("hitsAddend", "hits_addend"));
    assert_eq!(status, 429, "{answer}");
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
    assert_eq!(answer["overallCode"], "OVER_LIMIT");
    assert_eq!(answer["statuses"][0]["code"], "OVER_LIMIT");
    for wrong in [
        "",
        "{",
        "{\"domain\": \"mail\"}",
        "{\"descriptors\": [{}]}",
        "{\"x\": 1}",
    ] {
        let (status, answer) = http_post(json, "/json", wrong);
        assert_eq!(status, 400, "{wrong}: {answer}");
        assert!(answer.starts_with("Bad Request: "), "{answer}");
    }
    wait_for("it is ready", || {
        http_get(json, "/healthcheck") == (200, "OK".to_owned())
    });
    assert_eq!(http_get(json, "/json").0, 405);
}

#[test]
fn each_file_of_a_mounted_config_map_is_read_once() {
    let other = MAIL.replace("domain: mail", "domain: other");
    let files = mounted(&[("mail.yaml", MAIL), ("other.yml", &other)], "1");
    // Add a second link to a file, a file that is not YAML and, below, a hidden one.
    symlink(files.0.join("mail.yaml"), files.0.join("again.yaml")).unwrap();
    files.file("README", "not read");
    let mut reading = Reading::default();
    let found = read_directory(&files.0, reading).unwrap();
    assert_eq!(found.policy.rules.len(), 12, "{:#?}", found.policy.rules);
    assert_eq!(found.watched, std::slice::from_ref(&files.0));
    assert!(
        found.notices[0].contains("README: not read"),
        "{:?}",
        found.notices
    );
    files.file(
        ".hidden.yaml",
        &MAIL.replace("domain: mail", "domain: hidden"),
    );
    for (ignore_dot_files, rules) in [(false, 18), (true, 12)] {
        reading.ignore_dot_files = ignore_dot_files;
        let found = read_directory(&files.0, reading).unwrap();
        assert_eq!(found.policy.rules.len(), rules);
    }
}

#[test]
fn an_unreadable_or_malformed_directory_gets_a_clear_error() {
    let wrong = |files: &[(&str, &str)]| {
        let files = directory(files);
        let path = files.0.display().to_string();
        let output = run(&["import", &path]);
        ended_with(&output, 1).replace(&path, "DIR")
    };
    let message = wrong(&[("a.yaml", ""), ("sub/b.yaml", "domain: d\nx: 1\n")]);
    assert!(
        message.contains("DIR/a.yaml:1:1: the file is empty"),
        "{message}"
    );
    message.assert_contains("DIR/sub/b.yaml:2:1: x: unknown key");
    let message = failure(&["import", "/no/such/directory"]);
    message.assert_contains("/no/such/directory: the directory cannot be read");
    let files = directory(&[("a.yaml", MAIL)]);
    let message = failure(&["import", text(&files.0.join("a.yaml"))]);
    message.assert_contains("a.yaml: the directory cannot be read");
    std::fs::write(files.0.join("b.yaml"), b"domain: \xFF\n").unwrap();
    let message = failure(&["import", &files.0.display().to_string()]);
    assert!(
        message.contains("b.yaml:1:9: the file is not UTF-8"),
        "{message}"
    );
    std::fs::remove_file(files.0.join("b.yaml")).unwrap();
    symlink("nowhere", files.0.join("c.yaml")).unwrap();
    let message = failure(&["import", &files.0.display().to_string()]);
    assert!(message.contains("c.yaml: it cannot be read"), "{message}");
}

#[test]
fn the_imported_file_answers_as_the_directory_does() {
    let files = directory(&[("mail.yaml", MAIL)]);
    let native = stdout(&["import", text(&files.0)]);
    let [read, imported] = [serving(&files.0), Member::start(&native)].map(|member| {
        let all = "kind=promo,to=1 to=1,kind=promo file=pub/1 file=pub/2 shut=1 free=1 ".repeat(3);
        let statuses = all.split_whitespace().map(|entries| {
            let status = member.hit(&format!("mail {entries}")).statuses.remove(0);
            (status.code, status.current_limit)
        });
        let rules = member.snapshot()["rules"].as_array().unwrap().clone();
        let identities = rules.iter().map(|rule| rule["identity"].clone());
        (Vec::from_iter(statuses), Vec::from_iter(identities))
    });
    assert_eq!(read, imported);
}

fn launch(arguments: &[&str], variables: &[(&str, &str)]) -> Member {
    let mut command = gabiond();
    command.args(arguments).envs(variables.iter().copied());
    Member::spawn(command, Scratch::new())
}

#[test]
fn a_directory_or_the_reference_services_environment_is_enough() {
    let files = directory(&[("ratelimit/config/mail.yaml", MAIL)]);
    let root = files.0.to_str().unwrap();
    let loopback = [
        ("GABION_ENVOY_BIND", "127.0.0.1:0"),
        ("GABION_ADMIN_BIND", "127.0.0.1:0"),
        ("GABION_JSON_BIND", "127.0.0.1:0"),
    ];
    let member = launch(&["--reference", root], &loopback);
    let ask = |member: &Member| {
        let body = r#"{"domain":"mail","descriptors":[{"entries":[{"key":"shut"}]}]}"#;
        http_post(member.ports.get("json").unwrap(), "/json", body).0
    };
    assert_eq!(ask(&member), 429);
    let environment = [
        ("RUNTIME_ROOT", root),
        ("RUNTIME_SUBDIRECTORY", "ratelimit"),
        ("GRPC_HOST", "127.0.0.1"),
        ("GRPC_PORT", "0"),
        ("HOST", "127.0.0.1"),
        ("PORT", "0"),
        ("GABION_ADMIN_BIND", "off"),
        ("REDIS_URL", "localhost:6379"),
    ];
    let member = launch(&["--reference-env"], &environment);
    assert_eq!(ask(&member), 429);
    let log = member.log();
    log.assert_contains("these variables have no effect: REDIS_URL");
}

/// The current limit on the key `k` in `domain`, or 0 if there is none.
fn limit_of(member: &Member, domain: &str) -> u32 {
    let answer = member.hit(&format!("{domain} k=x"));
    let limit = answer.statuses[0].current_limit.clone();
    limit.map_or(0, |limit| limit.requests_per_unit)
}

fn daily(domain: &str, requests: u32) -> String {
    let limit = format!("{{unit: day, requests_per_unit: {requests}}}");
    format!("domain: {domain}\ndescriptors:\n- {{key: k, rate_limit: {limit}}}\n")
}

/// Makes a change and waits for the reload.
fn change(member: &Member, make: impl FnOnce()) {
    let before = member.reloads("done");
    make();
    wait_for("the change is applied", || member.reloads("done") > before);
}

#[test]
fn every_kind_of_file_change_causes_one_complete_reload() {
    let files = directory(&[
        ("a.yaml", &daily("a", 1_001)),
        ("sub/b.yaml", &daily("b", 2_001)),
    ]);
    let member = serving(&files.0);
    assert_eq!(limit_of(&member, "b"), 2_001);
    let a = files.0.join("a.yaml");
    let b = files.0.join("sub/b.yaml");
    change(&member, || files.replace("a.yaml", &daily("a", 1_002)));
    assert_eq!(limit_of(&member, "a"), 1_002, "by rename");
    change(&member, || {
        // Truncate, then write in two parts. The first part alone is not a valid file.
        let text = daily("b", 2_002);
        let (head, tail) = text.split_at(text.len() - 4);
        let mut file = std::fs::File::create(&b).unwrap();
        file.write_all(head.as_bytes()).unwrap();
        file.write_all(tail.as_bytes()).unwrap();
    });
    assert_eq!(
        limit_of(&member, "b"),
        2_002,
        "in place, below the directory"
    );
    change(&member, || {
        std::fs::write(files.0.join("c.yaml"), daily("c", 3_001)).unwrap()
    });
    assert_eq!(limit_of(&member, "c"), 3_001, "a new file");
    change(&member, || std::fs::remove_file(&a).unwrap());
    assert_eq!(limit_of(&member, "a"), 0, "a file that is gone");
    // On a stalled machine, the half-written file may have been read and rejected.
    let [done, refused] = ["done", "refused"].map(|result| member.reloads(result));
    assert_eq!(done, 4, "each change once");
    std::fs::write(&b, "domain: c\n").unwrap();
    wait_for("the second domain c is refused", || {
        member.reloads("refused") == refused + 1
    });
    assert_eq!(limit_of(&member, "b"), 2_002, "the old limit remains");
    let log = member.log();
    assert!(log.contains("domain c is already given at"), "{log}");
    assert_eq!(
        log.matches("domain c is already").count(),
        1,
        "one line: {log}"
    );
}

#[test]
fn a_swapped_config_map_or_root_is_reloaded_atomically() {
    let files = mounted(
        &[("a.yaml", &daily("a", 1)), ("b.yaml", &daily("b", 2))],
        "1",
    );
    let member = serving(&files.0);
    assert_eq!(limit_of(&member, "a"), 1);
    let next = [("a.yaml", &*daily("a", 11)), ("b.yaml", &*daily("b", 12))];
    change(&member, || remount(&files, &next, "2"));
    assert_eq!((limit_of(&member, "a"), limit_of(&member, "b")), (11, 12));
    member.snapshot()["config"]["reloads"].assert_fields("done=1 refused=0");
    // envoyproxy/ratelimit's convention: the root is a symlink to one of several versions.
    let one = directory(&[("config/a.yaml", &daily("a", 1))]);
    let two = directory(&[("config/a.yaml", &daily("a", 2))]);
    let root = Scratch::new();
    let current = root.0.join("current");
    symlink(&one.0, &current).unwrap();
    let member = serving(&current.join("config"));
    assert_eq!(limit_of(&member, "a"), 1);
    change(&member, || {
        let next = root.0.join("next");
        symlink(&two.0, &next).unwrap();
        std::fs::rename(next, &current).unwrap();
    });
    assert_eq!(limit_of(&member, "a"), 2);
}
