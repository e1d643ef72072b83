//! The denial and decision logs, including rules' custom messages and fields.

use crate::common::*;

const REGISTRY: &str = "[api.rate_limit]\nglobal_rps = 1000\nper_ip_rps = 0.001\nburst = 2\n\
                        trusted_proxies = ['127.0.0.1']\n";

const ENTRIES: &str = "limits:\n- name: per_user\n  domain: edge\n  rate: 2r/h\n  descriptors: \
    [{key: user}, {key: path}]\n  log: {fields: [path]}\n- {name: watched, domain: edge, rate: \
    1r/h, descriptors: [{key: ip}], mode: dry_run, log: {message: too fast}}\n";

#[tokio::test]
async fn a_registry_s_denial_names_the_client_and_the_path() {
    let scratch = Scratch::new();
    let block = scratch.file("registry.toml", REGISTRY);
    let member = Member::start(&format!("log: {{format: logfmt}}\nrules_file: {block:?}"));
    let mut pull = call("registry forwarded=,peer=127.0.0.1,path=/v2/myapp/manifests/latest?n=1");
    pull.descriptors[0].entries[0].value = "198.51.100.9, 203.0.113.50".into();
    for _ in 0..40 {
        member.evaluate(pull.clone()).await;
    }
    let denied = member.log_line(
        " level=info msg=\"rate limit exceeded\" client_ip=203.0.113.50 \
         path=/v2/myapp/manifests/latest rule=registry_per_ip domain=registry ",
    );
    assert!(denied.ends_with(" target=gabion::denials"), "{denied}");
    // The log is throttled, so 38 denials produce only a few lines.
    let lines = member.log().matches("rate limit exceeded").count();
    assert!((1..38).contains(&lines), "{lines}");
    assert!(!member.log().contains("gabion::decisions"));
}

#[test]
fn rules_that_match_whole_descriptors_show_their_entries() {
    let member = Member::start(&format!("{ENTRIES}log: {{format: json}}\n"));
    member.hit_times("edge user=a,path=/x?q\"", 3);
    member.hit_times("edge ip=192.0.2.1", 2);
    let denied = member.log_line("per_user");
    let denied: serde_json::Value = serde_json::from_str(&denied).unwrap();
    denied.assert_fields("path=/x message=denied");
    let watched = member.log_line("would be denied: too fast");
    assert!(watched.contains("\"rule\":\"watched\""), "{watched}");
    let hidden = Member::start(&format!("{ENTRIES}observe: {{values: hashed}}\n"));
    hidden.hit_times("edge user=a,path=/secret", 3);
    let denied = hidden.log_line("denied path=");
    assert!(
        denied.contains("denied path=\"#") && !denied.contains("secret"),
        "{denied}"
    );
}

#[test]
fn the_decision_log_shows_every_decision() {
    let config = format!("{}{ENTRIES}log: {{format: logfmt}}\n", PORTS);
    let only = [("GABION_LOG", "info,gabion::decisions=debug")];
    let member = Member::start_with(&config, &only);
    member.hit_times("edge user=a,path=/x", 30);
    let shown = |message: &str| {
        let start = format!(" level=debug msg={message} path=/x rule=per_user domain=edge ");
        member.log().matches(&start).count()
    };
    wait_for("all decisions are in the log", || {
        shown("allowed") == 2 && shown("denied") == 28
    });
}

#[test]
fn direction_controls_from_a_client_are_escaped_in_every_format() {
    const CONTROLS: &str = "\u{61c}\u{200e}\u{200f}\u{202a}\u{202b}\u{202c}\u{202d}\u{202e}\
                            \u{2066}\u{2067}\u{2068}\u{2069}";
    for format in ["text", "logfmt", "json"] {
        let config = format!("{PORTS}{ENTRIES}log: {{format: {format}}}\n");
        let member = Member::start_with(&config, &[("GABION_LOG", "info,gabion::decisions=debug")]);
        for control in CONTROLS.chars() {
            member.hit(&format!("edge*3 user=a,path=/{control}"));
        }
        // With an override, the client chooses the domain too.
        member.hit("d\u{202e} k=é\u{202e}@0/HOUR");
        wait_for("its decision and denial are logged", || {
            member.log().matches("override:hour").count() == 2
        });
        let log = member.log().replace(r"\\", r"\");
        assert!(!log.contains(|c| CONTROLS.contains(c)), "{log}");
        log.assert_contains_all(&[r"path=/\xd8\x9c", r"d\xe2\x80\xae", r"k=é\xe2\x80\xae"]);
    }
}

#[test]
fn a_denial_names_its_event_unless_the_rule_has_a_field_of_that_name() {
    let entries = ENTRIES.replace("path", "event");
    let member = Member::start(&format!("{entries}log: {{format: json}}\n"));
    for (call, rule, event) in [
        ("edge*3 user=a,event=login", "per_user", "login"),
        ("edge*2 ip=a", "watched", "would_deny"),
        ("edge k=v@0/HOUR", "override:hour", "denied"),
    ] {
        member.hit(call);
        let line = member.log_line(&format!("\"rule\":\"{rule}\""));
        assert_eq!(line.matches("\"event\":").count(), 1, "{line}");
        assert_eq!(line.parse::<Value>().unwrap()["event"], event);
    }
}
