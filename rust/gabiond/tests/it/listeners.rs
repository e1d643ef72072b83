//! Listeners that are off, warnings about those that are open by default, and `false` for `off`.

use gabion_server::config::{FullConfig, Variables};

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

/// The listeners of a file, and the defaults that deserve a warning.
const DEFAULTS: &str = "
 |
admin_bind: off |
json_bind: 127.0.0.1:80 | envoy_bind
json_bind: '[::1]:80' | envoy_bind
json_bind: 192.0.2.1:80 | envoy_bind
json_bind: 0.0.0.0:80 |
json_bind: '*:80'; admin_bind: 127.0.0.1:90 |
json_bind: 127.0.0.1:80; admin_bind: 0.0.0.0:90 | envoy_bind
admin_bind: 127.0.0.1:90 | envoy_bind
forward_auth_bind: 127.0.0.1:80; forward_auth: {trusted_proxies: [127.0.0.1]} | envoy_bind
forward_auth_bind: 0.0.0.0:80; forward_auth: {trusted_proxies: [10.0.0.0/8]} | envoy_bind
json_bind: unix:/json | envoy_bind admin_bind
envoy_bind: unix:/grpc | admin_bind
envoy_bind: unix:/grpc; admin_bind: off |
json_bind: 127.0.0.1:80; envoy_bind: off |
json_bind: 127.0.0.1:80; envoy_bind: 0.0.0.0:8081 |";

#[test]
fn check_warns_of_a_default_that_is_wider_than_the_file_s_listeners() {
    for row in DEFAULTS.lines().skip(1) {
        let (listeners, expected) = row.split_once('|').unwrap();
        let output = check(&format!("{}\n{RULES}", listeners.replace("; ", "\n"))).unwrap();
        let warned = output.lines().filter_map(|line| {
            let (key, _) = line.strip_prefix("warning: ")?.split_once(" is not set")?;
            Some(key)
        });
        assert_eq!(Vec::from_iter(warned).join(" "), expected.trim(), "{row}");
    }
}

#[test]
fn false_means_off_in_every_setting_that_takes_off() {
    let load = |path: &str, word: &str| {
        let setting = path
            .rsplit('.')
            .fold(word.to_owned(), |value, key| format!("{{{key}: {value}}}"));
        let text = format!("{RULES}{}\n", &setting[1..setting.len() - 1]);
        let config = FullConfig::parse("g.yaml", &text, &Variables::default());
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
