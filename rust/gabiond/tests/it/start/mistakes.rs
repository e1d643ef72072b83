//! The answers to natural mistakes, on the command line and in YAML.

use crate::common::*;

const RULES: &str = "limits:
- {name: per-user, domain: api, rate: 3r/h, descriptors: [{key: user}]}
- {name: login, domain: api, rate: 3r/h, descriptors: [{key: route, value: login}, {key: ip}]}
- {name: mails, domain: mail, rate: 3r/h, descriptors: [{key: to}]}
";

/// Arguments, their exit code, and a part of the answer.
const COMMAND_LINES: &str = "\
run t.yaml | 2 | give only its file: gabiond gabiond.yaml
serve | 1 | give only its file
start --config t.yaml | 2 | give only its file
chek t.yaml | 2 | Did you mean `gabiond check`?
chek | 1 | Did you mean `gabiond check`?
help chek | 2 | Did you mean `gabiond check`?
validate t.yaml | 2 | Did you mean `gabiond check`?
unban 192.0.2.1 | 2 | gabiond ban NETWORK --lift
status | 1 | gabiond top
stauts --json | 2 | gabiond top
version | 1 | gabiond --version
frobnicate | 1 | neither a command nor an existing file
t | 1 | Did you mean `gabiond t.yaml`?
missing.yaml | 1 | gabiond init
t.yaml check | 2 | `check` must be the first argument
--log info demo | 1 | `demo` must be the first argument
t.yaml t.yaml | 2 | gabiond serves one file
-v | 2 | use --version
-c t.yaml | 2 | give the file without an option
t.yaml --check | 2 | as in gabiond check gabiond.yaml
--licenses | 2 | without dashes
t.yml | 1 | Did you mean t.yaml?
--config ./t.yml | 1 | Did you mean ./t.yaml?
check t | 1 | Did you mean t.yaml?
check missing.yaml | 1 | gabiond init
man check | 1 | gabiond check --help
demo t.yaml | 2 | the demo takes no arguments
denied --user a | 2 | use --key
top --frobnicate | 2 | Examples:
t.yaml --port 80 | 2 | set json_bind
check --config t.yaml | 2 | give the file without an option
explain user=a | 2 | gabiond explain api user=alice
top --port 1 | 2 | use --member HOST:PORT
ban 192.0.2.1 --duration 1h | 2 | use --for
ban per-user a 1h | 2 | gabiond ban per-user alice --for 1h";

#[test]
fn a_wrong_command_line_gets_the_fix_and_keeps_its_exit_code() {
    let folder = directory(&[("t.yaml", "limits: 7")]);
    for line in COMMAND_LINES.lines() {
        let [arguments, code, advice] = Vec::from_iter(line.split(" | "))[..] else {
            panic!("{line}");
        };
        let mut command = gabiond();
        command.current_dir(&folder.0).args(arguments.split(' '));
        let output = command.output().unwrap();
        let error = ended_with(&output, code.parse().unwrap());
        assert!(error.contains(advice), "{line}: {error}");
        assert!(!error.contains("as a value"), "{line}: {error}");
        assert!(output.stdout.is_empty(), "{line}");
    }
    ended_with(&run(&[]), 2).assert_contains("To see Gabion at work:");
}

#[test]
fn a_wrong_rule_or_key_gets_the_list_of_rules() {
    let shared = "- {name: b, limiter: both, domain: x, rate: 3r/h, descriptors: [{key: k}]}\n";
    let member = Member::start(&format!("{RULES}{shared}"));
    let admin = member.admin.to_string();
    for line in [
        "denied alice",
        "reset alice --yes",
        "reset api user=alice",
        "ban api user=alice --for 1h",
        "exempt per-user usr=alice --for 1h",
        "usage api alice",
        "explain api alice",
    ] {
        let arguments = Vec::from_iter(line.split(' ').chain(["--member", &admin]));
        failure(&arguments).assert_contains_all(&[
            "The rules are:\n  per-user of domain api needs user=VALUE\n",
            "b (limiter both) of domain x needs k=VALUE",
        ]);
    }
    let console = format!("http://{admin}/ui/");
    failure(&["denied", "--member", &console]).assert_contains("the URL without /ui/");
}

#[test]
fn the_list_of_rules_masks_a_credential() {
    let rules = "limits:\n- {name: a, domain: api, rate: 3r/h, \
                 descriptors: [{key: api_key, value: sk-live-0123456789abcdef}]}\n";
    let folder = Scratch::new();
    let file = folder.file("g.yaml", rules);
    let output = run(&["explain", "aip", "a=b", "--config", text(&file)]);
    let warning = ended_with(&output, 0);
    warning.assert_contains("needs api_key=");
    assert!(!warning.contains("0123456789"), "{warning}");
}

#[test]
fn a_misspelt_log_level_gets_a_warning() {
    for (level, is_misspelt) in [("warning", true), ("WARN", false), ("gabion", false)] {
        let config = format!("{PORTS}{RULES}");
        let member = Member::start_with(&config, &[("GABION_LOG", level)]);
        let log = member.log();
        assert_eq!(log.contains("is not a log level"), is_misspelt, "{log}");
    }
}

/// A setting, and a part of the answer.
const SETTINGS: &str = "\
gossip: {bind: '127.0.0.1:1', peers: [a]} | discovery: {static: [10.0.0.2:7946]}
gossip: {bind: '127.0.0.1:1', static: [a]} | belongs to the top-level section discovery
gossip: {bind: '127.0.0.1:1', limits: []} | belongs at the top level
gossip: {bind: '127.0.0.1:1', queue: 1} | expected one of: auth_key_file, bind,
gossip: 127.0.0.1:1 | write gossip: {bind:
discovery: [a] | write discovery: {static:
peers: [a] | discovery.static
port: 8080 | write json_bind: 127.0.0.1:8080
rules: [] | write the rules under limits
headers: true | write response_headers: always
log: {level: debug} | --log debug
state_file: x | as in storage: {state_file: ...}
rate: 1r/s | it belongs to a rule
token: x | did you mean admin_token_file?
zzz: 1 | the usual keys are limits,";

#[test]
fn a_wrong_setting_gets_the_correct_form_in_a_short_message() {
    for line in SETTINGS.lines() {
        let (setting, advice) = line.split_once(" | ").unwrap();
        let error = check(&format!("{setting}\n{RULES}")).unwrap_err();
        assert!(error.contains(advice), "{line}: {error}");
        assert!(error.matches(", ").count() <= 12, "{line}: {error}");
    }
}

#[test]
fn explain_warns_if_no_rule_applies() {
    let member = Member::start(RULES);
    let admin = member.admin.to_string();
    let file = member.scratch.file("rules.yaml", RULES);
    for source in [["--member", &admin], ["--config", text(&file)]] {
        let warning = |domain: &str, descriptor: &str| {
            let output = run(&[&["explain", domain, descriptor], &source[..]].concat());
            let explanation = String::from_utf8_lossy(&output.stdout);
            assert!(explanation.contains("answer: OK"), "{explanation}");
            assert!(!explanation.contains("needs"), "{explanation}");
            ended_with(&output, 0)
        };
        let needs = "  per-user of domain api needs user=VALUE\n  \
                     login of domain api needs route=login,ip=VALUE\n";
        let domains = "The domains are: api, mail\n";
        assert_eq!(
            warning("aip", "user=a"),
            format!("warning: no rule has the domain aip. Did you mean api?\n{domains}{needs}")
        );
        warning("per-user", "user=a").assert_contains_all(&[
            "per-user is a rule; give its domain, api.",
            domains,
            needs,
        ]);
        warning("nowhere", "user=a").assert_contains_all(&[domains, needs, "needs to=VALUE"]);
        assert_eq!(
            warning("api", "usr=a"),
            format!("warning: no rule of the domain api applies to usr=a.\n{needs}")
        );
        warning("api", "user=a,ip=b").assert_contains("A space separates descriptors.");
        assert_eq!(warning("api", "user=a"), "");
    }
}

#[test]
fn explain_says_how_to_name_a_file() {
    let scratch = Scratch::new();
    let file = scratch.file("g.yaml", RULES);
    let address = gabion_testkit::port::reserve().unwrap().to_string();
    let error = failure(&["explain", text(&file), "api", "a=b", "--member", &address]);
    error.assert_contains("To read a file, write --config");
}
