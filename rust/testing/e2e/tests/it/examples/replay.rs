//! `gabiond replay` against a real nginx: its suggestion loads, and it reads what nginx logs.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use gabion_envoy_e2e::doors::Programs;
use gabion_testkit::nginx::{TEMP_PATHS, free_tcp_port, launch};
use gabion_testkit::process::without_settings;
use gabion_testkit::wait::block_on;
use gabion_testkit::{AssertText as _, Scratch};
use serde_json::Value;

const JSON_FORMAT: &str = r#"log_format json escape=json '{"time":"$time_iso8601",'
    '"remote_addr":"$remote_addr","uri":"$uri","user_agent":"$http_user_agent"}';"#;
const OWN_FORMAT: &str = r#"log_format own '$msec\t$remote_addr\t"$request"'
    '\t${http_user_agent}';"#;
const AGENT: &str = r#"say "é" \ ok"#;

pub(super) fn replay(scratch: &Scratch, arguments: &[&str]) -> Value {
    let mut command = without_settings(Programs::find().unwrap().gabiond);
    let command = command.current_dir(&scratch.0).args(["replay", "--json"]);
    let output = command.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Sends eight requests for one path to an nginx with `rules`, and returns how many it denies.
fn denied_by_nginx(scratch: &Scratch, rules: &str) -> usize {
    let (programs, address) = (Programs::find().unwrap(), free_tcp_port().unwrap());
    let configuration = format!(
        "load_module {}; daemon off; pid nginx.pid; events {{}}
        http {{ {TEMP_PATHS} {rules} {JSON_FORMAT} {OWN_FORMAT}
            access_log combined.log; access_log json.log json; access_log own.log own;
            server {{ listen {address}; root .; }} }}",
        programs.module.display()
    );
    scratch.file("nginx.conf", &configuration);
    let mut nginx = block_on(launch(without_settings(programs.nginx), &scratch.0, 1)).unwrap();
    let is_denied = |target: &&str| {
        let (mut stream, mut answer) = (TcpStream::connect(address).unwrap(), vec![]);
        write!(
            stream,
            "GET {target} HTTP/1.0\r\nUser-Agent: {AGENT}\r\n\r\n"
        )
        .unwrap();
        stream.read_to_end(&mut answer).unwrap();
        answer.starts_with(b"HTTP/1.1 429")
    };
    let targets = ["/a/b", "//a/./b?c", "/x/../%61%2Fb", "http://a/a/b"].repeat(2);
    let denied = targets.into_iter().filter(is_denied).count();
    nginx.terminate();
    nginx.wait();
    denied
}

#[test]
fn nginx_enforces_a_suggestion_and_a_replay_of_its_logs_agrees() {
    let keys = ["--key", "client_ip,path,user_agent", "--rate", "1r/d"];
    let earlier = Scratch::new();
    let line = "10.0.0.1 - - [01/Mar/2026:00:00:00 +0000] \"GET / HTTP/1.1\" 200 1 \"-\" \"a\"\n";
    earlier.file("earlier.log", &line.repeat(5));
    let suggestion = &replay(
        &earlier,
        &[&keys[..], &["--suggest", "earlier.log"]].concat(),
    );
    let text = |form: &str| suggestion["suggestion"][form].as_str().unwrap();
    let policy = earlier.file("policy.yaml", text("yaml"));
    let from_yaml = format!(
        "gabion_limit_zone zone=gabion:1m; gabion_rules_file {}; gabion_domain edge;
        gabion_bind user_agent $http_user_agent;",
        policy.display()
    );
    for rules in [text("nginx"), &from_yaml] {
        let scratch = Scratch::new();
        assert_eq!(denied_by_nginx(&scratch, rules), 3, "{rules}");
        let own = ["own.log", "--log-format", OWN_FORMAT];
        for log in [&["combined.log"][..], &["json.log"], &own] {
            let report = replay(&scratch, &[&keys[..], &["--burst", "5"], log].concat());
            report.assert_fields("requests=8 denied=3 rules/0/clients=1 skipped={}");
            let client = &report["rules"][0]["top_clients"][0]["client"];
            assert_eq!(*client, format!("127.0.0.1 /a/b {AGENT}"), "{log:?}");
        }
    }
}
