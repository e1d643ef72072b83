//! The calls of applications, and the gabiond that the Python and Node packages run.

mod check;
mod finish;
mod keys;
mod limits;
mod lines;
mod own_gabiond;
mod reference;

use std::io::{Read, Write};

use gabion_testkit::raw::Connection;

use crate::common::*;

/// Opens the JSON port. A busy machine must not make a member decide an exact key alone.
const JSON: &str = "json_bind: 127.0.0.1:0\nexact_timeout_min: 2m\n";

fn with_limits(limits: &str) -> Member {
    Member::start(&format!("{JSON}limits:\n{limits}"))
}

/// For tests in which a slot is denied, which first waits the exact timeout for a release.
fn with_slots(limits: &str) -> Member {
    Member::start(&format!("json_bind: 127.0.0.1:0\nlimits:\n{limits}"))
}

fn request_text(path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nhost: g\r\n{headers}content-length: {length}\r\n\r\n{body}")
}

fn reply_on<S: Read + Write>(connection: &mut Connection<S>) -> (u16, Value) {
    let response = connection.receive().unwrap();
    let body = serde_json::from_str(&response.body).expect(&response.body);
    (response.status, body)
}

/// Blocking calls over HTTP.
trait Requests {
    fn exchange(&self, request: &str) -> (u16, Value);

    fn ask(&self, path: &str, body: &Value) -> (u16, Value) {
        self.exchange(&request_text(path, "", &body.to_string()))
    }

    /// The reply to a call that must succeed.
    #[track_caller]
    fn ok(&self, path: &str, body: &Value) -> Value {
        let (status, reply) = self.ask(path, body);
        assert_eq!(status, 200, "{path} {body}: {reply}");
        reply
    }

    /// A check's verdict as `RULE REMAINING`, and `denied` before that for a denial.
    #[track_caller]
    fn verdict(&self, check: &Value) -> String {
        let (status, reply) = self.ask("/check", check);
        let allowed = reply["allowed"] == true;
        assert_eq!(status, if allowed { 200 } else { 429 }, "{reply}");
        let prefix = if allowed { "" } else { "denied " };
        match reply["rule"].as_str() {
            Some(rule) => format!("{prefix}{rule} {}", reply["remaining"]),
            None => format!("{prefix}no rule"),
        }
    }

    #[track_caller]
    fn used(&self, rule: &str, attributes: &Value) -> u64 {
        let usage = self.ok("/usage", &json!({"rule": rule, "attributes": attributes}));
        usage["used"].as_u64().unwrap()
    }
}

impl Requests for Member {
    fn exchange(&self, request: &str) -> (u16, Value) {
        reply_on(&mut begin(self, request))
    }
}

/// Sends a request, and leaves its reply to be read.
fn begin(member: &Member, request: &str) -> Connection {
    let mut connection = Connection::to(member.ports.get("json").unwrap()).unwrap();
    connection.send_raw(request).unwrap();
    connection
}

fn ann() -> Value {
    json!({"user": "ann"})
}
