//! `gabiond replay`: log formats, compression, damaged input and mistaken options.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Output, Stdio};

use flate2::write::GzEncoder;

use crate::common::*;
use crate::replay::verdicts::replay;

pub(crate) const LINE: &str =
    "192.0.2.1 - - [01/Mar/2026:12:00:00 +0000] \"GET /a HTTP/1.1\" 200 5\n";

/// Replays `log` from a file named `a.log`.
pub(crate) fn run_on(log: &[u8], arguments: &[&str]) -> Output {
    let scratch = Scratch::new();
    let mut command = gabiond();
    std::fs::write(scratch.0.join("a.log"), log).unwrap();
    command.current_dir(&scratch.0).args(["replay", "a.log"]);
    command.args(arguments).output().unwrap()
}

pub(crate) fn printed(log: &[u8], arguments: &[&str]) -> String {
    let output = run_on(log, &[&["--rate", "1r/m"], arguments].concat());
    ended_with(&output, 0);
    String::from_utf8(output.stdout).unwrap()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

/// One request in many formats. Options come before ` => `.
const FORMATS: &str = r#"
192.0.2.1 ident frank jones [01/Mar/2026:05:00:00 -0700] "GET /a HTTP/1.0" 200 -
192.0.2.1 - - [01/Mar/2026:12:00:00 +0000] "GET /a?q=\" HTTP/1.1" 200 5 "-" "say \"x\" \\"
::ffff:192.0.2.1 - - [01/Mar/2026:12:00:00 +0000] "GET /a HTTP/2.0" 200 5 "-" "b" 0.003 more
example.com:443 192.0.2.1 - - [01/Mar/2026:13:00:00 +0100] "GET /a HTTP/1.1" 200 5 "-" "b"
[2026-03-01T12:00:00.310Z] "GET /a HTTP/2" 204 - 154 0 226 100 "10.0.0.9,192.0.2.1" "b" "c" "d" "e"
{"time_local": "01/Mar/2026:12:00:00 +0000", "remote_addr": "192.0.2.1", "request": "GET /a HTTP/2"}
{"start_time":"2026-03-01T12:00:00.5Z","downstream_remote_address":"192.0.2.1:80","path":"\/\u0061"}
{"ts":1772366400.25,"request":{"remote_ip":"192.0.2.1","uri":"/a","headers":{"A":["b"]}}}
{"@timestamp":"2026-03-01 12:00:00","clientIp":"192.0.2.1","uri":null,"url":"http://a/a"}
{"time":"2026-03-01 14:00:00 +0200","remote_addr":"192.0.2.1","path":"/a"}
{"time":"2026-03-01 12:00:00.123 UTC","remote_addr":"192.0.2.1","path":"/a"}
--bind=time=t;--bind=peer=who => {"t":1772366400000000,"who":"192.0.2.1","path":"/a"}
--log-format=$time_iso8601|$remote_addr|$x|$uri => 2026-03-01T14:00:00+02:00|192.0.2.1||/a
--log-format='$remote_addr [$msec] ' '"$uri"' => 192.0.2.1 [1772366400.001] "/a"
--log-format="$request_uri" $msec $remote_addr => "/a?b" 1772366400.001 192.0.2.1
--log-format=$time_local $request $remote_addr => 01/Mar/2026:12:00:00 +0000 GET /a HTTP/2 192.0.2.1
--log-format=$msec $x $remote_addr $host$uri$is_args$args => 1772366400 1, 2 192.0.2.1 h/a?b
--log-format=combined => 192.0.2.1 - - [01/Mar/2026:12:00:00 +0000] "GET /a HTTP/1.1" 200 5 "-" "b"
"#;

#[test]
fn every_format_gives_the_same_request() {
    for case in FORMATS.trim().lines() {
        let (options, line) = case.split_once(" => ").unwrap_or(("", case));
        let mut arguments = vec!["--key", "client_ip,path", "--json"];
        arguments.extend(options.split_terminator(';'));
        let log = format!("\u{feff}{line}\r\n\n{line}");
        let report: Value = printed(log.as_bytes(), &arguments).parse().unwrap();
        report.assert_fields("requests=2 denied=1 from=2026-03-01T12:00:00Z skipped={}");
        let client = &report["rules"][0]["top_clients"][0]["client"];
        assert_eq!(client, "192.0.2.1 /a", "{case}");
    }
}

#[test]
fn a_surrogate_pair_is_the_character_that_it_stands_for() {
    let line = |path| format!(r#"{{"ts":1772366400,"remote_addr":"192.0.2.1","path":"{path}"}}"#);
    let log = ["/\\ud842\\udfb7", "/\u{20bb7}"].map(line).join("\n");
    let report = printed(log.as_bytes(), &["--key", "path", "--json"]);
    let report: Value = report.parse().unwrap();
    report.assert_fields("requests=2 denied=1");
}

#[test]
fn an_unknown_format_shows_the_first_line_and_how_to_describe_it() {
    for line in [
        "12:00 GET /a",
        "{\"when\": 5}",
        &format!("12:00 web nginx: {}", LINE.trim()),
    ] {
        let output = run_on(format!("\n{line}\n").as_bytes(), &["--rate", "1r/s"]);
        let first = format!("a.log:2: {line}\n");
        ended_with(&output, 1).assert_contains_all(&[
            "unknown log format",
            &first,
            "--log-format '$",
        ]);
    }
}

#[test]
fn skipped_lines_are_counted_by_cause_with_an_example() {
    let oversize = LINE.replace("/a", &"/a".repeat(100_000));
    let future = LINE.replace("2026", "2027");
    let later = LINE.replace("12:00", "12:05");
    let log = [
        LINE,
        "junk\n",
        &oversize,
        &future,
        "more junk\n",
        &later.repeat(1_000),
        LINE,
    ];
    printed(log.concat().as_bytes(), &[]).assert_contains_all(&[
        "of 1,002 requests",
        "skipped 2 lines in no known format, such as a.log:2: junk\n",
        "skipped 1 line longer than 64 KiB, such as a.log:3: 192.0.2.1",
        "skipped 1 line further out of order than --reorder allows, such as a.log:1006: ",
    ]);
    printed(log.concat().as_bytes(), &["--reorder", "5m"]).assert_contains("of 1,003 requests");
}

#[test]
fn a_truncated_gzip_gives_the_results_so_far_and_says_so() {
    let two_members = [gzip(&LINE.repeat(30)), gzip(&LINE.repeat(70))].concat();
    let whole = printed(&two_members, &[]);
    assert!(
        whole.contains("99 of 100 requests") && !whole.contains("truncated"),
        "{whole}"
    );
    let cut = &two_members[..two_members.len() - 10 * LINE.len()];
    printed(cut, &[]).assert_contains_all(&[
        "89 of 90 requests",
        "a.log: the compressed data is truncated; the results cover its first 90 lines",
    ]);
}

#[test]
fn standard_input_is_read_and_a_long_run_shows_progress() {
    let mut command = gabiond();
    command.args(["replay", "--rate", "1r/m", "--json"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let errors = child.stderr.take().unwrap();
    let progress = std::thread::spawn(|| BufReader::new(errors).lines().next());
    let mut lines = 0;
    wait_for("progress is shown", || {
        input.write_all(&gzip(&LINE.repeat(100))).unwrap();
        lines += 100;
        progress.is_finished()
    });
    drop(input);
    progress
        .join()
        .unwrap()
        .unwrap()
        .unwrap()
        .assert_contains("replay: read ");
    let report = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    report.assert_fields(&format!("requests={lines} denied={}", lines - 1));
}

#[test]
fn whole_seconds_arrive_together_unless_they_are_spread() {
    let files = [("a", &*LINE.repeat(10))];
    let together = replay(&files, "a --rate 10r/s --burst 1");
    together.assert_fields("denied=9");
    together["notes"].assert_contains("arrive together");
    let spread = replay(&files, "a ./a --rate 10r/s --burst 1 --spread");
    spread.assert_fields("requests=10 denied=0");
    spread["notes"].assert_contains("spaced evenly");
}

#[test]
fn log_text_cannot_control_the_terminal() {
    let line = LINE.replace("- - ", "- \\x1B[2J\\xC2\\x9B\\xFF\u{202e} ");
    let log = [
        line.as_bytes(),
        line.as_bytes(),
        b"\x1b]0;title\x07\r\xff\n",
    ]
    .concat();
    let report = printed(&log, &["--key", "user"]);
    report.assert_contains_all(&[r"\u{1b}[2J\u{9b}\xff\u{202e}", r"\u{1b}]0;title\u{7}\r\xff"]);
    assert!(
        report.chars().all(|c| matches!(c, ' '..='~' | '\n')),
        "{report:?}"
    );
}

#[test]
fn a_binding_can_name_an_attribute_instead_of_a_field() {
    let log = LINE.replace("- - [", "- frank [").repeat(3);
    let bound_to = |field: &str| {
        let binding = format!("--bind=account={field}");
        printed(log.as_bytes(), &["--key=account", &binding])
    };
    assert!(bound_to("user").contains("frank"));
    assert_eq!(bound_to("user"), bound_to("remote_user"));
}

#[test]
fn mistakes_are_explained() {
    for (arguments, message) in [
        ("--rate fast", "--rate: "),
        ("--rate 0.5r/s", "less than one hit; add --burst"),
        (
            "--rate 1r/s --bind usr=a",
            "read only time, forwarded, peer",
        ),
        (
            "--rate 1r/s --key tenant",
            "the logs have no tenant; --bind tenant=FIELD",
        ),
        (
            "--suggest --key user",
            "The first line is\n  a.log:1: 192.0.2.1",
        ),
        (
            "--suggest --burst 2",
            "no rate spares 99.9% of the clients with less than 3",
        ),
        (
            "--suggest --rate 1r/s --burst 2",
            "leave out --rate or --burst",
        ),
        ("--rate 1r/s missing.log", "missing.log: No such file"),
        (
            "--rate 1r/s --html a.log",
            "--html a.log: it exists and is not a page",
        ),
        (
            "--rate 1r/s --log-format %h",
            "describe a line with nginx's",
        ),
    ] {
        let output = run_on(
            LINE.repeat(3).as_bytes(),
            &Vec::from_iter(arguments.split(' ')),
        );
        ended_with(&output, 1).assert_contains(message);
    }
    let one_line = LINE.repeat(2).replace('\n', "\r");
    ended_with(&run_on(one_line.as_bytes(), &["--suggest"]), 1).assert_contains("200 5\\r192");
    ended_with(&run_on(b"", &["--suggest"]), 1).assert_contains("the logs hold no requests");
    ended_with(&run_on(b"", &["--suggest", "--spare", "0.99"]), 2).assert_contains("99.9%");
}
