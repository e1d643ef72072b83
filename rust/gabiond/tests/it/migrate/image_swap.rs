//! Containers that were written for envoyproxy/ratelimit, and members that limit nothing.

use std::os::unix::process::CommandExt as _;

use crate::common::*;
use crate::migrate::ratelimit_environment::command;

const RULE: &str = "limits: [{name: k, domain: d, rate: 5r/h, descriptors: [{key: k}]}]\n";

/// Starts `words`, with the service's variables and a limit of 3 in its directory.
fn container(words: &str, env: &str) -> Member {
    let dir = Scratch::new();
    dir.file("image.yaml", &source("images/gabiond.yaml"));
    dir.file("own.yaml", &format!("{PORTS}{RULE}"));
    dir.file("empty.yaml", &format!("{PORTS}limits: []"));
    let mut words = words.split(' ');
    let mut command = command(&dir, "ratelimit", env);
    std::os::unix::fs::symlink(command.get_program(), dir.0.join("ratelimit")).unwrap();
    command.arg0(words.next().unwrap()).args(words);
    Member::spawn(command, dir)
}

#[test]
fn every_way_to_start_the_service_serves_its_rules() {
    for (words, ignored) in [
        ("/usr/bin/gabiond image.yaml", ""),
        ("/usr/bin/gabiond ./ratelimit", ""),
        ("/usr/bin/gabiond --peerAddress=secret", "--peerAddress"),
        ("/bin/ratelimit image.yaml", ""),
        (
            "/bin/ratelimit serve -id secret --x --log warn",
            "serve -id --x",
        ),
    ] {
        let member = container(words, "");
        assert_eq!(member.admits("d k=x"), 3, "{words}");
        let log = member.log();
        let output = log.split_once("these arguments have no effect: ");
        let output = output.and_then(|output| output.1.lines().next());
        let output = output.and_then(|line| line.split(" event=").next());
        assert_eq!(output.unwrap_or_default(), ignored, "{log}");
    }
}

#[test]
fn an_own_configuration_is_served_whatever_variables_are_left() {
    assert_eq!(container("gabiond own.yaml", "").admits("d k=x"), 5);
    let env = "GABION_RULES_FILE=rules.yaml GABION_ENVOY_BIND=127.0.0.1:0";
    let dir = directory(&[
        ("g.yaml", &source("images/gabiond.yaml")),
        ("rules.yaml", RULE),
    ]);
    let mut command = command(&dir, "ratelimit", env);
    command.arg0("gabiond").arg("g.yaml");
    assert_eq!(Member::spawn(command, dir).admits("d k=x"), 5);
}

#[test]
fn a_member_without_rules_warns_at_start_and_after_a_reload() {
    const WARNING: &str = "there are no rules, so every request is admitted";
    let line = container("gabiond empty.yaml", "").log_line(WARNING);
    line.assert_contains_all(&["WARN", "RUNTIME_ROOT is read only by /bin/ratelimit"]);

    let member = container("ratelimit", "");
    assert!(!member.log().contains(WARNING));
    std::fs::remove_file(member.scratch.0.join("config/limits")).unwrap();
    member
        .log_line(WARNING)
        .assert_contains_all(&["WARN", "reload"]);

    check("limits: []")
        .unwrap()
        .assert_contains(&format!("warning: {WARNING}"));
}

#[test]
fn a_pattern_that_cannot_match_is_a_warning_in_check_and_in_the_log() {
    let rule = "limits:\n- name: a\n  domain: d\n  match: request\n  rate: 1r/h\n  \
                only_if: [{method: 'POST|PUT'}]\n";
    let output = "rule a: method: \"POST|PUT\" looks like a list and may never match; \
                write [\"POST\", \"PUT\"]";
    let checked = check(rule).unwrap();
    assert!(checked.starts_with("warning: "), "{checked}");
    checked.assert_contains(&format!("g.yaml:6:22: {output}"));
    Member::start(rule)
        .log_line("may never match")
        .assert_contains("WARN");
}
