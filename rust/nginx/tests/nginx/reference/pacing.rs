//! Strict pacing in nginx: the required ordinal, and how denials are reported.

use crate::common::server::*;

const STRICT: &str = "gabion_limit_zone zone=z:1m;
    gabion_limit_rule a k:$arg_k rate=40r/w pace=strict members=4;";

const SERVER: &str = "server { listen 127.0.0.1:PORT; root DIR/html;
    location /a { gabion_limit a; try_files /x.txt =404; }
    location = /metrics { gabion off; gabion_status prometheus; } }";

#[test]
fn a_strict_rule_without_an_ordinal_is_rejected_with_a_fix() {
    let advice = "write gabion_runtime_member_place 0 on the first";
    refused(&format!("{STRICT} {SERVER}"), advice);
    let (accepted, printed) = check(&format!("{STRICT} gabion_runtime_member_place 3; {SERVER}"));
    assert!(accepted, "{printed}");
}

// spec: pace-7, pace-8
#[test]
fn a_denial_on_a_share_is_marked_in_headers_log_and_metrics() {
    let nginx = Nginx::start(
        "1",
        &format!("{STRICT} gabion_runtime_member_place 0; {SERVER}"),
    );
    // A new zone has no history for this week, so it denies every request although none is counted.
    let denied = nginx.get("/a?k=x");
    assert_eq!(denied.status, 429);
    assert_eq!(denied.header("X-RateLimit-Denied-On"), Some("share"));
    assert_eq!(denied.number("X-RateLimit-Remaining"), 0);
    assert!(
        denied
            .header("RateLimit")
            .is_some_and(|v| v.ends_with(";share"))
    );
    let line = "limiting requests, rule \"a\", limit 40, on this member's share, retry in";
    assert!(nginx.log().contains(line), "{}", nginx.log());
    let metrics = nginx.get("/metrics").body;
    metrics.assert_contains("gabion_table_share_denials_total");
}
