//! `gabiond replay`: logs that cannot support a suggestion.

use crate::common::*;
use crate::replay::logs::run_on;
use crate::replay::verdicts::replay;

/// 3,000 requests of 200 clients, one each second. `addresses` gives the peer and the forwarded
/// header for a client.
fn lines(addresses: impl Fn(&str, u64) -> [String; 2]) -> Vec<String> {
    let line = |n: u64| {
        let [peer, forwarded] = addresses(&format!("192.0.2.{}", n / 15), n);
        format!(
            "{peer} - - [01/Mar/2026:12:{:02}:{:02} +0000] \"GET / HTTP/1.1\" 200 5 \"-\" \"-\" \
             \"{forwarded}\"\n",
            n / 60,
            n % 60
        )
    };
    (0..3_000).map(line).collect()
}

fn direct() -> Vec<String> {
    lines(|client, _| [client.into(), "-".into()])
}

fn doubts(log: &[String], options: &str) -> String {
    let report = replay(&[("a", &log.concat())], &format!("a --suggest{options}"));
    report["suggestion"]["doubts"].to_string()
}

#[test]
fn balancers_are_noticed_and_clients_are_not_taken_for_them() {
    let two = lines(|client, n| [format!("10.0.0.{}", n % 2), client.into()]);
    let edges = lines(|client, n| [format!("198.51.100.{}", n % 250), client.into()]);
    for log in [&two, &edges] {
        doubts(log, "").assert_contains("add --bind client_ip=forwarded");
        assert_eq!(doubts(log, " --bind client_ip=forwarded"), "[]");
        assert_eq!(doubts(log, " --key path"), "[]");
    }
    let report = replay(&[("a", &two.concat())], "a --rate 1r/s");
    report["notes"].assert_contains("the counted addresses are proxies");

    let policy = "attributes: {client_ip: {client_address: {}}}\nlimits:\n\
        - {name: r, domain: d, match: request, descriptors: [{key: client_ip}], rate: 1r/s}";
    let files = [("a", &*two.concat()), ("p", policy)];
    replay(&files, "a --config p")["notes"].assert_contains("add --bind peer=forwarded");
    replay(&files, "a --config p --bind peer=forwarded").assert_fields("rules/0/clients=200");

    for network in ["10.0.0", "198.51.100"] {
        let silent = lines(|_, n| [format!("{network}.{}", n % 2), "-".into()]);
        doubts(&silent, "").assert_contains_all(&["only 2 hosts", "--bind client_ip=FIELD"]);
    }
    let resolved = lines(|client, _| [client.into(), format!("{client}, 10.0.0.1")]);
    assert_eq!(doubts(&resolved, ""), "[]");
    assert_eq!(doubts(&direct(), ""), "[]");
}

#[test]
fn logs_one_after_another_are_refused_with_a_reorder_that_suffices() {
    let lines = direct();
    let pod = |pod| lines.iter().skip(pod).step_by(3).map(String::as_str);
    let piped = String::from_iter((0..3).flat_map(pod));
    let error = ended_with(&run_on(piped.as_bytes(), &["--suggest"]), 1);
    error.assert_contains("too much of the logs is missing");
    let (_, reorder) = error.split_once("add --reorder ").unwrap();
    let reorder = reorder.lines().next().unwrap();
    let waited = replay(
        &[("a", &piped)],
        &format!("a --suggest --reorder {reorder}"),
    );
    waited.assert_fields("requests=3000 skipped={}");
    let ordered = replay(&[("a", &lines.concat())], "a --suggest");
    assert_eq!(waited["suggestion"], ordered["suggestion"]);

    let report = replay(&[("a", &piped)], "a --rate 1r/s");
    report["notes"].assert_contains("of 3,000 requests");
}

#[test]
fn unread_requests_prevent_a_suggestion_and_other_lines_its_promise() {
    let with = |line: &str, times| direct().concat() + &line.repeat(times);
    let printed = |log: String| {
        let output = run_on(log.as_bytes(), &["--suggest"]);
        ended_with(&output, 0);
        String::from_utf8(output.stdout).unwrap()
    };
    let request = "12:00 GET /a\n";
    printed(with(request, 30)).assert_contains("which spares at least 99.9% of clients");
    let refused = run_on(with(request, 31).as_bytes(), &["--suggest"]);
    ended_with(&refused, 1).assert_contains("31 of 3,031 requests (1.02%) were skipped; describe");

    let error = "2026/03/01 12:00:00 [error] 7#7: *1 failed, client: ::1, request: \"GET /\"\n";
    let report = printed(with(error, 300));
    report.assert_contains("but do not rely on it: 300 of 3,300 lines");
    assert!(!report.contains("spares"), "{report}");
    // Each of the four adapters gets a dry run.
    let dry_runs = ["mode=dry_run", "mode: dry_run"].map(|mode| report.matches(mode).count());
    assert_eq!(dry_runs, [1, 3], "{report}");
}

#[test]
fn an_error_log_beside_the_access_log_raises_no_doubt() {
    let errors = "2026/03/01 12:00:00 [error] 7#7: *1 open() failed\n".repeat(300);
    let files = [("access.log", &*direct().concat()), ("error.log", &errors)];
    let report = replay(&files, ". --suggest");
    assert_eq!(report["suggestion"]["doubts"], json!([]), "{report}");
}
