//! The upgraded connection, which carries a call on each line.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;

use super::*;

const LIMITS: &str = "- {name: slots, by: user, concurrency: 1, queue: {size: 9, timeout: 1h}}
- {name: org, by: org, rate: 10r/h}\n";
const ANN: &str = r#"/check {"attributes":{"user":"ann"}}"#;
const ORG: &str = r#"/check {"attributes":{"org":"a"}}"#;

struct Lines(BufReader<TcpStream>);

impl Lines {
    fn open(member: &Member, headers: &str) -> Self {
        let stream = TcpStream::connect(member.ports.get("json").unwrap()).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut lines = Lines(BufReader::new(stream));
        let upgrade = "host: g\r\nconnection: upgrade\r\nupgrade: gabion\r\n";
        lines.send(&format!(
            "GET /gabion-calls HTTP/1.1\r\n{upgrade}{headers}\r"
        ));
        lines.next().assert_contains("101");
        while lines.next() != "\r\n" {}
        lines
    }

    fn send(&mut self, line: &str) {
        let stream = self.0.get_mut();
        stream.write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    /// The next line with its end; empty once gabiond has closed.
    fn next(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line
    }

    /// The body of the next line, which must start with this id and status.
    #[track_caller]
    fn expect(&mut self, start: &str) -> Value {
        let line = self.next();
        serde_json::from_str(line.strip_prefix(start).expect(&line)).expect(&line)
    }
}

#[test]
fn a_waiting_call_holds_up_no_other_and_can_be_cancelled() {
    let member = with_limits(LIMITS);
    let mut lines = Lines::open(&member, "");
    lines.send(&format!("1 {ANN}\n2 {ANN}\n3 {ANN}"));
    let slot = lines.expect("1 200")["slot"].take();
    member.wait_state("/rules/0/queue/waiting", 2);
    lines.send(&format!("4 {ORG}"));
    assert_eq!(lines.expect("4 200")["remaining"], 9);
    lines.send("");
    assert_eq!(lines.next(), "\n");
    lines.send("4 cancel\n2 cancel");
    assert_eq!(lines.expect("2 499")["code"], "cancelled");
    member.wait_state("/rules/0/queue/waiting", 1);
    lines.send(&format!("5 /finish {}", json!({"slot": slot})));
    let mut answers = [lines.next(), lines.next()];
    answers.sort();
    answers[0].assert_contains_all(&["3 200 ", r#""slot":"#]);
    assert_eq!(answers[1], "5 200 {}\n");
}

#[test]
fn a_wrong_call_gets_its_error_and_the_token_of_the_upgrade_counts() {
    let member = with_limits(LIMITS);
    let reset = r#"/reset {"rule":"org","attributes":{"org":"a"}}"#;
    let mut lines = Lines::open(&member, "");
    for (call, status) in [
        ("/json {}", 404),
        ("/check {", 400),
        (reset, 401),
        (ORG, 200),
    ] {
        lines.send(&format!("7 {call}"));
        lines.expect(&format!("7 {status}"));
    }
    let mut lines = Lines::open(&member, &token::header_line());
    lines.send(&format!("8 {reset}"));
    assert_eq!(lines.expect("8 200")["found"], true);
}

#[test]
fn a_stop_answers_the_waiting_calls_and_says_bye() {
    let mut member = with_limits(&format!("{LIMITS}drain_timeout: 2s"));
    let mut idle = Lines::open(&member, "");
    let mut busy = Lines::open(&member, "");
    busy.send(&format!("1 {ANN}\n2 {ANN}"));
    busy.expect("1 200");
    member.wait_state("/rules/0/queue/waiting", 1);
    member.terminate();
    busy.expect("2 429");
    for lines in [&mut idle, &mut busy] {
        assert_eq!([lines.next(), lines.next()], ["bye\n", ""]);
    }
    assert!(member.wait().success());
}

#[test]
fn an_idle_connection_is_told_bye_unless_a_call_waits() {
    let member = with_limits(&format!(
        "{LIMITS}server: {{keepalive_interval: off, idle_timeout: 1s, handshake_timeout: 1s}}"
    ));
    let mut busy = Lines::open(&member, "");
    busy.send(&format!("1 {ANN}\n2 {ANN}"));
    let slot = busy.expect("1 200")["slot"].take();
    let mut idle = Lines::open(&member, "");
    assert_eq!([idle.next(), idle.next()], ["bye\n", ""]);
    member.ok("/finish", &json!({"slot": slot}));
    busy.expect("2 200");
}

#[test]
fn a_caller_that_has_left_keeps_no_place_and_gets_no_slot() {
    let member = with_limits(LIMITS);
    let slot = member.ok("/check", &json!({"attributes": ann()}))["slot"].take();
    let mut lines = Lines::open(&member, "");
    lines.send(&format!("1 {ANN}"));
    member.wait_state("/rules/0/queue/waiting", 1);
    drop(lines);
    member.wait_state("/rules/0/queue/waiting", 0);
    member.ok("/finish", &json!({"slot": slot}));

    let mut lines = Lines::open(&member, "");
    member.freeze();
    lines.send(&format!("1 {ANN}"));
    drop(lines);
    member.thaw();
    wait_for("the unread answer", || {
        member.counts("slots")["allowed"] == 2
    });
    member.ok("/check", &json!({"attributes": ann()}));
}

#[test]
fn a_malformed_or_oversized_line_ends_its_connection() {
    let member = with_limits(&format!("{LIMITS}server: {{max_request_bytes: 1k}}"));
    let whole = format!(
        "1 /check {}\n",
        json!({"attributes": {"org": "a".repeat(2_000)}})
    );
    for text in ["hello\n", &whole, whole.trim_end()] {
        let mut lines = Lines::open(&member, "");
        lines.0.get_mut().write_all(text.as_bytes()).unwrap();
        assert_eq!(lines.next(), "", "{text:.20}");
    }
    assert_eq!(member.metric("gabion_fail_open_total cause=too_large"), 2.0);
    member.log_line("its line has no id and path");
}
