//! Listeners that are off, the demand for `envoy_bind`, and `false` for `off`.

use gabion_server::config::{Config, Variables};

use crate::common::*;

const RULES: &str = "limits: [{name: a, domain: d, descriptors: [{key: k}], rate: 2r/h}]\n";
const CALL: &str = r#"{"domain": "d", "descriptors": [{"entries": [{"key": "k", "value": "v"}]}]}"#;

#[test]
fn without_the_grpc_port_a_member_gets_ready_reloads_and_drains() {
    let config = format!("admin_bind: 127.0.0.1:0\njson_bind: 127.0.0.1:0\n{RULES}");
    let by_file = Member::start_with(&format!("envoy_bind: off\n{config}"), &[]);
    let config = format!("envoy_bind: 127.0.0.1:0\n{config}");
    let by_variable = Member::start_with(&config, &[("GABION_ENVOY_BIND", "off")]);
    for mut member in [by_file, by_variable] {
        assert_eq!(member.ports.0["envoy"], Value::Null);
        let json = member.ports.get("json").unwrap();
        let started = member.log_line("serves: envoy=off");
        started.assert_contains(&format!("json={json} forward_auth=off"));
        wait_for("it is ready", || member.get("/readyz").0 == 200);
        let status = || http_post(json, "/json", CALL).0;
        assert_eq!([status(), status(), status()], [200, 200, 429]);
        member.reload(&member.config().replace("2r/h", "3r/h"));
        assert_eq!([status(), status()], [200, 429]);
        assert!(!member.get("/metrics").1.contains("port=\"envoy\""));
        member.shut_down();
        assert!(!member.log().contains("WARN"), "{}", member.log());
    }
}

#[test]
fn turning_the_grpc_port_on_needs_a_restart() {
    let config = format!("envoy_bind: off\nadmin_bind: 127.0.0.1:0\n{RULES}");
    let member = Member::start_with(&config, &[]);
    let warning = member.log_line("this member decides no request");
    warning.assert_contains("WARN");
    member.reload(&config.replace("off", "127.0.0.1:0"));
    member.log_line("takes effect at the next start only: envoy_bind");
}

/// What an operator is told to add to a configuration without `envoy_bind`.
const LINES_TO_ADD: [&str; 3] = [
    "`envoy_bind: off`",
    "`envoy_bind: 127.0.0.1:8081`",
    "`envoy_bind: 0.0.0.0:8081`",
];

#[test]
fn a_configuration_without_envoy_bind_is_refused_with_the_line_to_add() {
    let scratch = Scratch::new();
    for settings in ["admin_bind: off\n", "admin_bind: off\nenvoy_bind:\n"] {
        let file = scratch.file("g.yaml", &format!("{settings}{RULES}"));
        let file = text(&file);
        let with_directory = [file, "--reference", text(&scratch.0)];
        for arguments in [&["check", file][..], &[file], &with_directory] {
            let error = failure(arguments);
            error.assert_contains_all(&["g.yaml:", "envoy_bind: this key is required"]);
            error.assert_contains_all(&LINES_TO_ADD);
        }
    }
}

#[test]
fn a_policy_can_be_checked_and_explained_but_not_served() {
    let scratch = Scratch::new();
    let file = scratch.file("policy.yaml", RULES);
    let file = text(&file);
    let report = stdout(&["check", file]);
    report.assert_contains_all(&["note: this file is only a policy", "ok, 1 rule"]);
    report.assert_contains_all(&LINES_TO_ADD);
    stdout(&["explain", "--config", file, "d", "k=v"]);
    failure(&[file]).assert_contains("envoy_bind: this key is required");
}

#[test]
fn a_reload_that_drops_envoy_bind_is_refused() {
    let member = Member::start(RULES);
    member.put(&member.config().replace("envoy_bind: 127.0.0.1:0\n", ""));
    member.log_line("envoy_bind: this key is required");
    assert_eq!(member.reloads("done"), 0);
}

#[test]
fn reference_alone_listens_on_loopback_and_says_so() {
    let files = directory(&[("d.yaml", "domain: d\n")]);
    let check_with = |name: &str, address: &str| {
        let mut command = gabiond();
        command.args(["check", "--reference", text(&files.0)]);
        command.env(name, address).output().unwrap()
    };
    // The error for a clash shows the address, without the test opening that port.
    let clash = ended_with(&check_with("GABION_JSON_BIND", "127.0.0.1:8081"), 1);
    clash.assert_contains("beside envoy_bind (127.0.0.1:8081)");
    let note = "--reference listens on 127.0.0.1:8081";
    stdout(&["check", "--reference", text(&files.0)]).assert_contains(note);
    let told = check_with("GABION_ENVOY_BIND", "127.0.0.1:0");
    assert!(told.status.success());
    assert!(!String::from_utf8_lossy(&told.stdout).contains(note));
}

#[test]
fn false_means_off_in_every_setting_that_takes_off() {
    let load = |path: &str, word: &str| {
        let setting = path
            .rsplit('.')
            .fold(word.to_owned(), |value, key| format!("{{{key}: {value}}}"));
        let text = format!("{RULES}{}\n", &setting[1..setting.len() - 1]);
        let config = Config::parse("g.yaml", &text, &Variables::default());
        format!("{:?}", config.expect(&text))
    };
    let manual = source("docs/reference/configuration.md");
    let rows = manual.lines().filter(|line| line.starts_with("| `"));
    let rows = rows.filter(|row| row.contains("`off`"));
    let mut paths = Vec::from_iter(rows.map(|row| row.split('`').nth(1).unwrap()));
    let syntax = manual.lines().filter(|line| line.ends_with("| off"));
    let syntax = syntax.filter_map(|line| line.strip_prefix("Syntax:  "));
    paths.extend(syntax.map(|line| line.split(':').next().unwrap()));
    assert!(paths.len() >= 10, "{paths:?}");
    paths.extend(["flags.trial.default", "server.reflection", "observe.keys"]);
    for path in paths {
        assert_eq!(load(path, "false"), load(path, "off"), "{path}");
        assert_eq!(load(path, "False"), load(path, "off"), "{path}");
    }
    for path in ["flags.trial.default", "server.reflection", "observe.keys"] {
        assert_eq!(load(path, "true"), load(path, "on"), "{path}");
        assert_ne!(load(path, "true"), load(path, "false"), "{path}");
    }
}
