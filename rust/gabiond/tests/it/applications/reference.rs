//! The examples in `docs/reference/requests.md`.

use super::*;

/// Removes what depends on the time of the call.
fn timeless(mut reply: Value) -> Value {
    if let Some(fields) = reply.as_object_mut() {
        fields.remove("reset");
    }
    if let Some(headers) = reply.get_mut("headers").and_then(Value::as_object_mut) {
        headers.remove("x-ratelimit-reset");
    }
    reply
}

#[test]
fn each_call_on_the_page_gets_the_reply_below_it() {
    let page = source("docs/reference/requests.md");
    let (_, rest) = page.split_once("\nlimits:\n").unwrap();
    let member = with_limits(rest.split_once("```").unwrap().0);
    let lines = Vec::from_iter(page.lines());
    let calls = Vec::from_iter(
        lines
            .windows(2)
            .filter(|pair| pair[0].starts_with("$ curl")),
    );
    assert!(calls.len() >= 5, "{calls:?}");
    for pair in calls {
        let body = pair[0].split('\'').nth(1).unwrap();
        let (_, path) = pair[0].split_once("localhost:8080").unwrap();
        let mut headers = String::new();
        if pair[0].contains("$TOKEN") {
            headers = token::header_line();
        }
        let (_, reply) = member.exchange(&request_text(path, &headers, body));
        let shown = serde_json::from_str(pair[1]).unwrap();
        assert_eq!(timeless(reply), timeless(shown), "{}", pair[0]);
    }
}
