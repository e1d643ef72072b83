//! `gabiond replay`: the logs of proxies and cloud services, in the wrappers of container runtimes
//! and syslog, and in zstd.

use std::io::Write as _;

use serde_json::json;

use crate::common::*;
use crate::replay::logs::{LINE, printed};
use crate::replay::verdicts::replay;

/// Text before a line.
const PREFIXES: [&str; 20] = [
    "",
    "[pod/web-1/nginx] ",
    "2026-03-02T00:00:00.123456789Z ",
    "[pod/web-1/nginx] 2026-03-02T00:00:00.123456789+01:00 ",
    "web-1  | ",
    "\x1b[36mweb_1 |\x1b[0m ",
    "\x1b[36mweb-1  | \x1b[0m2026-03-02T00:00:00.1Z ",
    "2026-03-02T00:00:00.123456789Z stdout F ",
    "Mar 02 00:00:00 web1 nginx[81]: ",
    "Mar 02 00:00:00 web1 nginx[81]: web1 nginx: ",
    "Mar  2 00:00:00.123456 web1.example nginx: ",
    "<134>Mar  2 00:00:00 haproxy[7]: ",
    "<134>",
    "2026-03-02T00:00:00+0000 web1 nginx[81]: ",
    "2026-03-02T00:00:00.123456+00:00 10.0.0.1 docker/1a2b[81]: ",
    "Mon 2026-03-02 00:00:00 UTC web1 nginx.service[81]: ",
    "1772409600.123456 web1 nginx[81]: ",
    "[   12.345678] web1 nginx[81]: ",
    "<134>1 2026-03-02T00:00:00Z web1 nginx 81 - - ",
    "<134>1 2026-03-02T00:00:00Z - nginx - - [origin ip=\"a \\] b\"] ",
];

/// `text` in each wrapper, of which the first is none.
fn wrapped(text: &str) -> Vec<String> {
    let time = "2026-03-02T00:00:00Z";
    let objects: [&dyn Fn(&str) -> Value; 4] = [
        &|line| json!({"log": format!("{line}\r\n"), "stream": "stdout", "time": time}),
        &|line| json!({"MESSAGE": line, "__REALTIME_TIMESTAMP": "1772409600000000"}),
        &|line| json!({"MESSAGE": line.as_bytes()}),
        &|line| json!({"textPayload": line, "timestamp": time}),
    ];
    let each = |wrap: &dyn Fn(&str) -> String| text.lines().map(|line| wrap(line) + "\n").collect();
    let prefixed = PREFIXES.map(|prefix| each(&|line| format!("{prefix}{line}")));
    let in_json = objects.map(|object| each(&|line| object(line).to_string()));
    [&prefixed[..], &in_json].concat()
}

#[test]
fn every_format_in_every_wrapper_gives_the_same_request() {
    let cases = gabion_testkit::source_root().join("rust/gabiond/tests/it/replay/formats.txt");
    for case in std::fs::read_to_string(cases).unwrap().lines().skip(2) {
        let (has, text) = case.split_once(' ').unwrap();
        let text = text.replace("\\t", "\t").replace("\\n", "\n");
        let forms = wrapped(&text.replace("\\e", "\x1b"));
        // A wrapper is met both after a plain line and after a wrapped one.
        let log = String::from_iter(forms.iter().map(|form| forms[0].clone() + form + form));
        let requests = forms.len() * 3;
        let mut keys = "{key: client_ip}, {key: method}, {key: path}".to_owned();
        let mut expected = "192.0.2.1 POST /a".to_owned();
        for (key, value) in [("user_agent", "b c"), ("host", "shop.example")] {
            if has.split(',').any(|name| key.ends_with(name)) {
                keys += &format!(", {{key: {key}}}");
                expected += &format!(" {value}");
            }
        }
        let policy = format!(
            "attributes: {{client_ip: {{client_address: {{}}}}}}\nlimits:\n\
             - {{name: r, domain: d, match: request, descriptors: [{keys}], rate: 1r/m,\n   \
             charge: {{after: response, status: [401]}}}}"
        );
        println!("{case}");
        let report = replay(&[("a", &log), ("p", &policy)], "a --config p");
        report.assert_fields(&format!(
            "skipped={{}} requests={requests} denied={} rules/0/clients=1 \
             from=2026-03-01T12:00:00Z to=2026-03-01T12:00:00Z",
            requests - 1
        ));
        assert_eq!(report["rules"][0]["top_clients"][0]["client"], expected);
    }
}

#[test]
fn a_given_format_is_read_inside_a_wrapper_or_may_describe_it() {
    let forms = &wrapped("192.0.2.1|1772366400.5")[1..];
    let arguments = "a --rate 1r/m --log-format $remote_addr|$msec";
    let report = replay(&[("a", &forms.concat())], arguments);
    report.assert_fields(&format!("requests={} rules/0/clients=1", forms.len()));

    let log = "2026-03-01T12:00:00Z stdout F 192.0.2.1\n".repeat(2);
    let format = "--log-format=$time_iso8601 stdout F $remote_addr";
    printed(log.as_bytes(), &[format]).assert_contains("Denied 1 of 2 requests");
}

#[test]
fn the_pieces_of_a_long_line_are_joined() {
    let (start, end) = LINE.split_at(LINE.find(' ').unwrap() + 1);
    let cri = |tags: &str, text: &str| format!("2026-03-01T12:00:00Z {tags} {}\n", text);
    let long = LINE.replace("/a", &"/a".repeat(10_000));
    let docker = |text: &str| format!("{}\n", json!({"log": text, "stream": "stdout"}));
    let log = [
        cri("stdout P", start),
        cri("stderr F", "a message"),
        cri("stdout F", end.trim_end()),
        docker(&long[..16_384]),
        docker(&long[16_384..]),
        cri("stdout P", &"a".repeat(16_384)).repeat(5),
        cri("stdout F", ""),
        cri("stdout P", start),
    ];
    replay(&[("a", &log.concat())], "a --rate 1r/m").assert_fields(
        "requests=2 rules/0/clients=1 skipped/unrecognised/lines=2 skipped/oversize/lines=1",
    );
}

#[test]
fn a_proxy_s_own_messages_are_no_requests() {
    let request = json!({"remote_ip": "192.0.2.1", "method": "GET"});
    let line =
        |logger| json!({"level": "info", "ts": 1772366400, "logger": logger, "request": request});
    let log = [
        json!({"level": "info", "ts": 1772366400, "msg": "serving"}),
        line("http.log.error"),
        line("http.log.access"),
    ];
    let log = log.map(|line| format!("{line}\n")).concat();
    let log = format!("-- Boot 1a2b --\n{log}");
    let report = replay(&[("a", &log)], "a --suggest");
    report.assert_fields("requests=1 skipped/unrecognised/lines=2");
}

#[test]
fn a_cloud_service_s_file_may_be_in_any_order() {
    let line = |n: u64| {
        let time = 1_772_366_400 + (1_500 + n) % 3_000;
        format!("{{\"ClientIP\":\"192.0.2.1\",\"EdgeStartTimestamp\":{time}}}\n")
    };
    let log = String::from_iter((0..3_000).map(line));
    let report = replay(&[("a", &log)], "a --rate 1r/s");
    report.assert_fields("requests=3000 denied=0 skipped={}");
}

fn zstd(lines: usize) -> Vec<u8> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.include_checksum(true).unwrap();
    encoder.write_all(LINE.repeat(lines).as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn zstd_is_read_through_all_frames_and_damage_is_reported() {
    let skippable = b"\x50\x2a\x4d\x18\x02\0\0\0ab".to_vec();
    let frames = [skippable.clone(), zstd(30), skippable, zstd(70)].concat();
    let whole = printed(&frames, &[]);
    assert!(
        whole.contains("99 of 100 requests") && !whole.contains("results cover"),
        "{whole}"
    );

    // A block holds 128 KiB or 1,956 lines, and the first of these two is complete.
    let blocks = zstd(3_000);
    printed(&blocks[..blocks.len() - 8], &[]).assert_contains(
        "a.log: the compressed data is truncated; the results cover its first 1,956 lines",
    );
    let mut altered = zstd(3_000);
    *altered.last_mut().unwrap() ^= 1;
    printed(&altered, &[]).assert_contains("a.log: Restored data doesn't match checksum");
}

#[test]
fn a_log_that_windows_has_saved_as_utf_16_is_read() {
    let text = format!("\u{feff}{}", LINE.repeat(100));
    let log = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    printed(&log, &[]).assert_contains("99 of 100 requests");
}
