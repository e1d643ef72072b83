//! What `POST /json` makes of its callers' mistakes.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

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

// spec: conf-4
#[test]
fn a_null_is_an_empty_value_if_the_other_entries_fit_no_rule() {
    let member = Member::start(&format!(
        "{CONFIG}- {{name: pair, domain: d, descriptors: [{{key: ip}}, {{key: org}}], rate: 2r/d}}
- {{name: both, domain: d, descriptors: [{{key: address}}, {{key: org}}], mode: deny}}
- {{name: org, domain: d, descriptors: [{{key: org}}], mode: deny}}"
    ));
    let org = |value: &str| format!(r#"{{"key": "org", "value": {value}}}"#);
    let status = |key: &str, value: &str| {
        let entries = format!(r#"{{"key": "{key}", "value": "a"}}, {}"#, org(value));
        post(&member, &entries)
    };
    let statuses = ["null", "\"\"", "null"].map(|value| status("ip", value));
    assert_eq!(statuses, [200, 200, 429]);
    // The address fits a rule by itself, and a null alone leaves nothing to limit.
    assert_eq!(status("address", "null"), 200);
    assert_eq!(post(&member, &org("null")), 200);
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
        let windows =
            1 + started.elapsed().as_secs() / gabion_support::throttle::LOG_WINDOW.as_secs();
        assert!(log.matches(reason).count() as u64 <= windows, "{log}");
        assert!(!log.contains(SECRET), "{log}");
    }
}

#[test]
fn an_empty_key_and_a_stray_status_are_logged() {
    let member = Member::start(CONFIG);
    post(&member, r#"{"key": "user", "value": ""}"#);
    member.log_line("needs the keys user");
    post(
        &member,
        r#"{"key": "user", "value": "a"}, {"key": "status", "value": "trial"}"#,
    );
    member.log_line("takes an entry named status");
}

#[test]
fn an_empty_key_is_reset_as_it_is_listed() {
    let member = Member::start(CONFIG);
    let status = || post(&member, r#"{"key": "address", "value": ""}"#);
    assert_eq!([status(), status()], [200, 429]);
    member.post("/reset?limiter=address&entry=address=");
    assert_eq!(status(), 200);
}

const JOBS: &str = "json_bind: 127.0.0.1:0
limits:
- {name: jobs, domain: d, descriptors: [{key: user}], concurrency: 9, expiry: 1h, pace: fast}
- {name: calls, domain: d, descriptors: [{key: user}], rate: 100r/d, pace: fast}
";
const ANN: &str =
    r#"{"domain": "d", "descriptors": [{"entries": [{"key": "user", "value": "a"}]}]}"#;

#[test]
fn a_whole_refund_is_not_refused_for_a_limit_of_requests_in_flight() {
    let member = Member::start(JOBS);
    let port = member.ports.get("json").unwrap();
    http_post(port, "/json", ANN);
    let refund = ANN.replace(r#"{"entries""#, r#"{"isNegativeHits": true, "entries""#);
    let is_refused = || {
        http_post(port, "/json", &refund)
            .1
            .contains("refunds_refused")
    };
    assert_eq!([is_refused(), is_refused()], [false, true]);
}

// spec: slt-9
#[test]
fn only_callers_that_get_their_answer_keep_a_slot() {
    let member = Member::start(JOBS);
    let send = || {
        let mut stream = TcpStream::connect(member.ports.get("json").unwrap()).unwrap();
        let head = format!(
            "POST /json HTTP/1.1\r\nhost: a\r\ncontent-length: {}",
            ANN.len()
        );
        stream
            .write_all(format!("{head}\r\n\r\n{ANN}").as_bytes())
            .unwrap();
        stream
    };
    member.freeze();
    let mut half_closed = send();
    half_closed.shutdown(Shutdown::Write).unwrap();
    for _ in 0..5 {
        drop(send());
    }
    member.thaw();
    let mut answer = String::new();
    half_closed.read_to_string(&mut answer).unwrap();
    // hyper drops a call if it notices the end of its connection first.
    let held = 1 + u64::from(answer.contains("\"slot\""));
    assert_eq!(
        http_post(member.ports.get("json").unwrap(), "/json", ANN).0,
        200
    );
    wait_for("the end of every call", || {
        member
            .get("/metrics")
            .1
            .contains("gabion_port_connections{port=\"json\"} 0\n")
    });
    wait_for("the slots of the callers that left", || {
        member.json("GET /usage?rule=jobs&entry=a", 200)["usage"][0]["used"] == held
    });
}

#[test]
fn a_caller_that_stops_sending_gets_its_answer() {
    let member = Member::start(CONFIG);
    let body = r#"{"domain": "d", "descriptors": [{"entries": [{"key": "user", "value": "a"}]}]}"#;
    let length = body.len();
    let call = format!("POST /json HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}");
    for _ in 0..50 {
        let mut stream = TcpStream::connect(member.ports.get("json").unwrap()).unwrap();
        stream.write_all(call.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let answer = Connection::over_tcp(stream).unwrap().receive().unwrap();
        answer.body.assert_contains("overallCode");
    }
}

// spec: slt-9
#[test]
fn a_call_whose_stream_is_reset_keeps_no_slot() {
    use crate::operate::load::frame;
    let member = Member::start(JOBS);
    let mut stream = TcpStream::connect(member.ports.get("json").unwrap()).unwrap();
    let cancelled_call = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(1, 4, 1, b"\x83\x86\x04\x05/json\x01\x01a"),
        frame(0, 1, 1, ANN.as_bytes()),
        frame(3, 0, 1, &8_u32.to_be_bytes()),
    ];
    stream.write_all(&cancelled_call.concat()).unwrap();
    member.wait_state("/rules/1/counts/hits", 1);
    member.wait_state("/rules/0/in_flight", 0);
}
