//! What `POST /json` makes of its callers' mistakes.

use gabion_testkit::raw::Connection;

use crate::common::*;

const CONFIG: &str = "json_bind: 127.0.0.1:0
server: {max_request_bytes: 1k}
limits:
- {name: user, domain: d, match: request, descriptors: [{key: user}], rate: 2r/h}
- {name: address, domain: d, descriptors: [{key: address}], rate: 1r/h}
";
const SECRET: &str = "4111111111111111";

fn post(member: &Member, entries: &str) -> u16 {
    let body = format!(r#"{{"domain": "d", "descriptors": [{{"entries": [{entries}]}}]}}"#);
    http_post(member.ports.get("json").unwrap(), "/json", &body).0
}

#[test]
fn a_number_or_a_boolean_shares_the_count_of_its_text() {
    let member = Member::start(CONFIG);
    let status = |value: &str| post(&member, &format!(r#"{{"key": "user", "value": {value}}}"#));
    // The last two are the same floating-point number.
    for value in ["42", "true", "18446744073709551616", "18446744073709551617"] {
        let text = format!("\"{value}\"");
        assert_eq!([value, &text, value].map(status), [200, 200, 429]);
    }
}

#[test]
fn an_entry_that_is_null_is_missing() {
    let member = Member::start(CONFIG);
    let entries = r#"{"key": "user", "value": null}, {"key": "address", "value": "a"}"#;
    assert_eq!([(); 2].map(|()| post(&member, entries)), [200, 429]);
}

#[test]
fn a_call_that_matches_no_rule_is_logged_although_others_have_matched() {
    let member = Member::start(CONFIG);
    assert_eq!(post(&member, r#"{"key": "address", "value": "a"}"#), 200);
    assert_eq!(post(&member, r#"{"key": "user", "value": "a"}"#), 200);
    assert_eq!(post(&member, r#"{"key": "usr", "value": "a"}"#), 200);
    member.log_line("matched no rule").assert_contains("usr");
}

#[test]
fn every_refused_call_is_counted_and_logged_without_its_values() {
    let with_body = |body: String| {
        let length = body.len();
        format!("POST /json HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}")
    };
    let without_body = |line: String| format!("{line} HTTP/1.1\r\nhost: a\r\n\r\n");
    let wrong_type = with_body(format!("{{\"domain\": {SECRET}}}"));
    let unknown_field = with_body(format!("{{\"{SECRET}\": 1}}"));
    let no_descriptors = with_body(format!("{{\"domain\": \"{SECRET}\"}}"));
    for (call, status, reason) in [
        (with_body(format!("user={SECRET}")), 400, "is not JSON"),
        (wrong_type, 400, "a value of the wrong type"),
        (unknown_field, 400, "an unknown field"),
        (no_descriptors, 400, "without descriptors"),
        (with_body(SECRET.repeat(65)), 413, "max_request_bytes"),
        (without_body(format!("GET /json?{SECRET}")), 405, "not POST"),
        (without_body(format!("POST /{SECRET}")), 404, "not /json"),
        (format!("{SECRET}\r\n\r\n"), 400, "use HTTP/1.1"),
    ] {
        let member = Member::start(CONFIG);
        let started = std::time::Instant::now();
        for _ in 0..3 {
            let mut connection = Connection::to(member.ports.get("json").unwrap()).unwrap();
            connection.send_raw(&call).unwrap();
            assert_eq!(connection.receive_head().unwrap().status, status, "{call}");
        }
        let cause = match status {
            413 => "too_large",
            _ => "no_descriptors",
        };
        let series = format!("gabion_fail_open_total cause={cause}");
        wait_for(reason, || member.metric(&series) == 3.0);
        member.log_line(reason).assert_contains("WARN");
        let log = member.log();
        let windows = 1 + started.elapsed().as_secs() / gabion::runtime::LOG_WINDOW.as_secs();
        assert!(log.matches(reason).count() as u64 <= windows, "{log}");
        assert!(!log.contains(SECRET), "{log}");
    }
}
