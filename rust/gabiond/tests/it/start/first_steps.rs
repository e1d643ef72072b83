//! `gabiond demo` and `gabiond init`.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::process::Output;

use gabion_testkit::member::peers_up;
use gabion_testkit::process::{Process, signal};

use crate::common::*;

fn run_in(folder: &Scratch, arguments: &[&str]) -> Output {
    let mut command = gabiond();
    command.current_dir(&folder.0).args(arguments);
    command.output().unwrap()
}

fn demo_in(folder: &Scratch, logs: &Scratch, environment: &[(&str, &str)]) -> Process {
    let mut command = gabiond();
    command.arg("demo").current_dir(&folder.0);
    command.env("TMPDIR", &folder.0).env("HOME", &folder.0);
    command.envs(environment.iter().copied());
    Process::start("demo", command, &logs.0, "build gabiond").unwrap()
}

fn address_in(line: &str) -> SocketAddr {
    line.split('/').nth(2).unwrap().parse().unwrap()
}

fn numbers_in(line: &str) -> Vec<u64> {
    let words = line.split_whitespace();
    words.filter_map(|word| word.parse().ok()).collect()
}

#[test]
fn the_demo_shows_a_shared_limit_whatever_the_environment_says() {
    let folder = Scratch::new();
    let logs = Scratch::new();
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    collector.set_nonblocking(true).unwrap();
    let taken = collector.local_addr().unwrap().to_string();
    let environment = [
        ("GABION_ADMIN_BIND", &*taken),
        ("GABION_ENVOY_BND", "misspelt"),
        ("GABION_RULES_FILE", "missing.yaml"),
        ("RUNTIME_ROOT", "missing"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &format!("http://{taken}")),
        ("OTEL_TRACES_SAMPLER", "always_on"),
        ("OTEL_BSP_SCHEDULE_DELAY", "1"),
    ];
    let mut demo = demo_in(&folder, &logs, &environment);
    let console = address_in(&demo.log_line("Console:"));
    assert!(console.ip().is_loopback());
    assert_eq!(http_get(console, "/ui/").0, 200);

    let report = demo.log();
    let row = |user: &str| numbers_in(report.lines().find(|l| l.starts_with(user)).unwrap());
    for customer in ["alice", "bob", "carol", "dave"] {
        assert_eq!(row(customer).last(), Some(&0), "{report}");
    }
    let [sent, first, second, third, admitted, limit, denied] = row("scraper")[..] else {
        panic!("{report}");
    };
    assert_eq!(first + second + third, admitted);
    assert_eq!(admitted + denied, sent);
    assert!(first.min(second).min(third) > 0, "{report}");
    // Members that counted alone would admit three times the limit.
    assert!((limit..3 * limit).contains(&admitted), "{report}");

    let snapshot = || serde_json::from_str::<Value>(&http_get(console, "/snapshot").1).unwrap();
    wait_for("both peers are up", || peers_up(&snapshot()) == 2);
    let denials = || snapshot()["decisions"]["denied"].as_u64().unwrap();
    let before = denials();
    wait_for("the traffic continues", || denials() > before);
    stdout(&["denied", "--member", &console.to_string()]).assert_contains("user=scraper");
    assert!(!demo.log().contains(token::secret()));

    assert!(signal(demo.id(), "INT"));
    assert_eq!(demo.wait().code(), Some(0));
    assert_eq!(std::fs::read_dir(&folder.0).unwrap().count(), 0);
    assert!(collector.accept().is_err(), "the demo sent traces");
}

#[test]
fn a_folder_does_not_hide_the_demo_which_can_be_stopped_at_once() {
    let folder = Scratch::new();
    let logs = Scratch::new();
    std::fs::create_dir(folder.0.join("demo")).unwrap();
    let mut demo = demo_in(&folder, &logs, &[]);
    demo.log_line("This demo starts");
    demo.terminate();
    assert_eq!(demo.wait().code(), Some(0));
}

#[test]
fn init_writes_a_configuration_that_checks_without_a_warning_and_limits() {
    let folder = Scratch::new();
    let output = run_in(&folder, &["init"]);
    ended_with(&output, 0);
    let steps = String::from_utf8(output.stdout).unwrap();
    steps.assert_contains_all(&["gabiond gabiond.yaml", "gabiond console"]);
    let written = folder.read("gabiond.yaml");
    written.assert_contains_all(&["json_bind: 127.0.0.1:8080", "admin_bind: 127.0.0.1:9090"]);
    let with_peer = ["gossip:", "discovery:", "  "]
        .iter()
        .fold(written.clone(), |text, start| {
            text.replace(&format!("\n#{start}"), &format!("\n{start}"))
        });
    assert!(with_peer.contains("\ngossip:\n  bind"), "{with_peer}");
    for config in [&written, &with_peer] {
        let checked = check(config).unwrap();
        assert!(!checked.contains("warning"), "{checked}");
        checked.assert_contains_all(&[
            "per-user domain=api [user=*] rate=100r/m",
            "per-address domain=api [address=*] rate=600r/m",
        ]);
    }

    let mut command = gabiond();
    command.arg(folder.0.join("gabiond.yaml"));
    command.envs(["GABION_JSON_BIND", "GABION_ADMIN_BIND"].map(|name| (name, "127.0.0.1:0")));
    let member = Member::spawn(command, folder);
    assert_eq!(member.ports.get("envoy"), None);
    steps.assert_contains("8080/check -d");
    let call = steps.split('\'').nth(1).unwrap();
    let (status, body) = http_post(member.ports.get("json").unwrap(), "/check", call);
    assert_eq!(status, 200);
    body.assert_contains(r#""x-ratelimit-remaining":"99""#);

    let both = r#""bob", "address": "192.0.2.1"}"#;
    let call = call.replace(r#""alice"}"#, both);
    assert!(call.contains("address"), "{call}");
    let (_, body) = http_post(member.ports.get("json").unwrap(), "/check", &call);
    body.assert_contains(r#""x-ratelimit-remaining":"99""#);
}

#[test]
fn init_overwrites_nothing() {
    let folder = Scratch::new();
    folder.file("gabiond.yaml", "mine");
    symlink("gabiond.yaml", folder.0.join("link")).unwrap();
    symlink("absent", folder.0.join("dangling")).unwrap();
    for arguments in [&["init"][..], &["init", "link"], &["init", "dangling"]] {
        ended_with(&run_in(&folder, arguments), 1).assert_contains("already exists");
    }
    assert_eq!(folder.read("gabiond.yaml"), "mine");
    assert!(!folder.0.join("absent").exists());
    ended_with(&run_in(&folder, &["init", "no/such"]), 1).assert_contains("cannot be created");
    ended_with(&run_in(&folder, &["init", "."]), 1).assert_contains("init ./gabiond.yaml");
    let printed = run_in(&folder, &["init", "-"]).stdout;
    String::from_utf8_lossy(&printed).assert_contains("name: per-user");
    assert!(!folder.0.join("-").exists());
    let spaced = run_in(&folder, &["init", "my limits"]).stdout;
    String::from_utf8_lossy(&spaced).assert_contains("gabiond './my limits'");
}
