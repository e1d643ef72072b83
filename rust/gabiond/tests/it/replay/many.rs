//! `gabiond replay`: a real day of logs: thousands of files, some without a request, and clients
//! behind proxies.

use std::process::Output;

use serde_json::json;

use crate::common::*;
use crate::replay::logs::LINE;
use crate::replay::verdicts::replay;

/// 2026-03-01, in seconds.
const START_S: usize = 1_772_323_200;
const MESSAGE: &str = "Enable AccessLog for ELB: app/lb at 2026-03-01T00:00:00Z\n";

/// Replays these logs in a shell that allows 256 open files.
fn run(logs: &[String], options: &str) -> Output {
    let scratch = Scratch::new();
    for (at, log) in logs.iter().enumerate() {
        std::fs::write(scratch.0.join(format!("{at:04}.log")), log).unwrap();
    }
    let script = format!("ulimit -n 256 && exec \"$0\" replay --json {options} *.log");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).arg(gabiond().get_program());
    shell.current_dir(&scratch.0).output().unwrap()
}

fn report(logs: &[String], options: &str) -> Value {
    let output = run(logs, options);
    ended_with(&output, 0);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Two requests a second, of which user `u0` sends every other one.
fn requests(count: usize) -> Vec<String> {
    let line = |n: usize| {
        let user = format!("u{}", n % 2 * (1 + n % 7));
        format!("{}\n", json!({"ts": START_S + n / 2, "user": user}))
    };
    (0..count).map(line).collect()
}

/// Deals the lines out in turn, so that all logs overlap in time.
fn dealt(lines: &[String], logs: usize) -> Vec<String> {
    let log = |at: usize| lines.iter().skip(at).step_by(logs).cloned().collect();
    (0..logs).map(log).collect()
}

#[test]
fn thousands_of_logs_give_the_result_of_one() {
    let lines = requests(6_000);
    let consecutive = Vec::from_iter(lines.chunks(3).rev().map(<[String]>::concat));
    let options = "--key user --rate 30r/m";
    let one = report(&[lines.concat()], options);
    one.assert_fields("requests=6000 denied=1500");
    let suggested = report(&[lines.concat()], "--key user --suggest");
    for logs in [consecutive, dealt(&lines, 2_000)] {
        let many = report(&logs, options);
        many.assert_fields("requests=6000 skipped={}");
        assert_eq!(many["rules"], one["rules"]);
        let many = report(&logs, "--key user --suggest");
        assert_eq!(many["suggestion"], suggested["suggestion"]);
    }
}

#[test]
fn a_directory_stands_for_the_regular_files_in_it() {
    let logs = dealt(&requests(600), 40);
    let names = Vec::from_iter((0..logs.len()).map(|at| format!("day/{at:02}.log")));
    let scratch = Scratch::new();
    let day = scratch.0.join("day");
    std::fs::create_dir_all(day.join("older/empty")).unwrap();
    for (name, log) in names.iter().zip(&logs).skip(1) {
        std::fs::write(scratch.0.join(name), log).unwrap();
    }
    std::os::unix::fs::symlink(scratch.file("linked", &logs[0]), day.join("00.log")).unwrap();
    std::fs::hard_link(day.join("39.log"), day.join("current.log")).unwrap();
    std::os::unix::fs::symlink("removed", day.join("dangling.log")).unwrap();
    std::fs::write(day.join("older/00.log"), &logs[0]).unwrap();
    let run = |logs: &str| {
        let arguments = format!("replay --json --key user --rate 30r/m {logs}");
        let mut command = gabiond();
        command.current_dir(&scratch.0).args(arguments.split(' '));
        command.output().unwrap()
    };
    let report = |logs: &str| -> Value {
        let output = run(logs);
        ended_with(&output, 0);
        serde_json::from_slice(&output.stdout).unwrap()
    };

    let mut whole = report("day");
    whole.assert_fields("requests=600 denied=150 skipped={}");
    let files = whole["files"].as_array().unwrap().iter();
    let read = Vec::from_iter(files.map(|file| file["name"].as_str().unwrap()));
    assert_eq!(read, names);
    assert_eq!(whole, report("day/07.log day/"), "no log is read twice");
    let mut named = report(&names.join(" "));
    let note = "did not read the subdirectory day/older";
    whole["notes"].take().to_string().assert_contains(note);
    assert!(!named["notes"].take().to_string().contains(note));
    assert_eq!(whole, named);
    report("day day/older").assert_fields("requests=615");
    ended_with(&run("day day/older/empty"), 1)
        .assert_contains("day/older/empty: this directory has no files");
}

#[test]
fn logs_that_exceed_the_memory_for_sorting_are_merged_in_order() {
    // 20 MB of records make three runs, each of which covers the whole time.
    let lines = requests(2_400);
    let padded = lines.iter().map(|line| {
        let field = format!(",\"note\":\"{}\"}}", "x".repeat(8_500));
        line.replace('}', &field)
    });
    let logs = dealt(&Vec::from_iter(padded), 40);
    let many = report(&logs, "--key user,note --rate 30r/m");
    many.assert_fields("requests=2400 denied=600 skipped={}");
}

#[test]
fn logs_without_a_request_are_reported_and_the_others_replayed() {
    for copies in [1, 40] {
        let mut logs = vec![MESSAGE.to_owned(), MESSAGE.repeat(1_500), String::new()];
        logs.push("#Version: 1.0\n#Fields: date time c-ip\n".to_owned());
        logs.push(MESSAGE.repeat(1_500) + LINE);
        logs.extend(vec![LINE.to_owned(); copies]);
        let report = report(&logs, "--rate 1r/m");
        report.assert_fields(&format!("requests={} denied={copies}", copies + 1));
        report["notes"].assert_contains("no request in 2 logs, such as 0000.log:1: Enable");
    }
}

#[test]
fn logs_that_cannot_be_read_do_not_pass_for_empty_ones() {
    let unknown = "12:00 GET /a\n";
    for (other, message) in [
        (unknown.repeat(1_500), "0001.log: unknown log format"),
        ("BZh91AY&SY".to_owned(), "0001.log: it is neither text"),
        (unknown.to_owned(), "too much of the logs is missing"),
    ] {
        let output = run(&[LINE.to_owned(), other], "--suggest");
        ended_with(&output, 1).assert_contains(message);
    }
    let output = run(&vec![MESSAGE.to_owned(); 40], "--suggest");
    ended_with(&output, 1).assert_contains("0000.log: unknown log format");
}

/// The logs of Caddy and Traefik for requests that came through 10.1.0.1, with this client and
/// this `X-Forwarded-For`.
fn proxy_logs(client: &str, hops: &str) -> [String; 4] {
    let headers = json!({"X-Forwarded-For": [hops]});
    let request = json!({"remote_ip": "10.1.0.1", "client_ip": client, "headers": headers});
    let caddy = json!({"logger": "http.log.access", "ts": START_S, "request": request});
    let traefik = json!({"ClientAddr": "10.1.0.1:4000", "ClientHost": hops, "StartUTC": START_S});
    [
        format!("{caddy}\n"),
        format!("{START_S}\tINFO\thttp.log.access\thandled request\t{caddy}\n"),
        format!("{traefik}\n"),
        LINE.replace("192.0.2.1", hops),
    ]
    .map(|line| line.repeat(2))
}

fn client_of(log: &str, options: &str) -> Value {
    let policy = "attributes: {ip: {client_address: {trusted_proxies: [10.0.0.0/8]}}}\nlimits:\n\
        - {name: r, domain: d, match: request, descriptors: [{key: ip}], rate: 1r/m}";
    let report = replay(&[("a", log), ("p", policy)], &format!("a {options}"));
    report.assert_fields("requests=2 skipped={}");
    report["rules"][0]["top_clients"][0]["client"].clone()
}

#[test]
fn the_client_that_a_proxy_logged_is_counted() {
    for (client, hops) in [
        ("192.0.2.7", "192.0.2.7"),
        ("192.0.2.7", "192.0.2.7, 198.51.100.1"),
        ("192.0.2.7", "192.0.2.7,198.51.100.1, 10.0.0.1"),
        ("192.0.2.7", "unknown, 192.0.2.7"),
        ("2001:db8::7", "2001:db8::7, 2001:db8:1::1"),
    ] {
        for log in proxy_logs(client, hops) {
            assert_eq!(client_of(&log, "--key ip --rate 1r/m"), client, "{log}");
        }
    }
    for log in proxy_logs("192.0.2.7", "192.0.2.7, 10.0.0.1") {
        let report = replay(&[("a", &log)], "a --rate 1r/m");
        assert_eq!(report["rules"][0]["top_clients"][0]["client"], "192.0.2.7");
        report["notes"].assert_contains("the clients that the proxy logged");
    }
    for log in &proxy_logs("10.1.0.1", "10.1.0.1") {
        let notes = replay(&[("a", log)], "a --rate 1r/m")["notes"].to_string();
        assert!(!notes.contains("the proxy logged"), "{notes}");
    }
}

#[test]
fn a_policy_s_trusted_proxies_or_a_binding_override_the_logged_client() {
    for log in proxy_logs("203.0.113.9", "203.0.113.9, 192.0.2.7, 10.0.0.1") {
        assert_eq!(client_of(&log, "--config p"), "192.0.2.7", "{log}");
        let last = client_of(&log, "--rate 1r/m --bind client_ip=forwarded");
        assert_eq!(last, "10.0.0.1", "{log}");
    }
}
