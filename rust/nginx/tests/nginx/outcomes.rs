//! What a request pays when nginx itself ends it, and a status that comes in the trailers.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use crate::server::*;

// spec: slt-13
#[test]
fn only_a_request_that_reached_its_content_pays_the_estimate() {
    let http = "gabion_limit_rule tokens $arg_k rate=1r/d burst=100 reserve=10 cost=$http_x_cost;";
    let down = tcp_port();
    let locations = format!(
        "gabion_limit tokens; add_header x-left $gabion_remaining always;
        location /denied {{ deny all; }}
        location /page {{ deny all; error_page 403 /gif; }}
        location /down {{ proxy_pass http://127.0.0.1:{down}; }}
        location /missing {{ root DIR/none; }}
        location /gif {{ empty_gif; }}"
    );
    let nginx = Nginx::start("1", &site(http, &locations));
    for (path, status, paid) in [
        ("/denied", 403, 0),
        ("/page", 403, 0),
        ("/down", 502, 0),
        ("/missing", 404, 10),
        ("/gif", 200, 10),
    ] {
        assert_eq!(nginx.get(&format!("{path}?k={path}")).status, status);
        let left = nginx.get(&format!("/gif?k={path}")).number("x-left");
        assert_eq!(left, 100 - paid - 10, "{path}");
    }
}

// spec: pol-22
#[test]
fn a_grpc_status_in_the_trailers_is_charged() {
    let rules = gabion_testkit::Scratch::new();
    let policy = "limits: [{name: logins, domain: edge, match: request, descriptors: [{key: peer}],
        rate: 1r/d, burst: 1, charge: {after: response, status: [401]}}]";
    let http = format!(
        "gabion_rules_file {};",
        rules.file("rules.yaml", policy).display()
    );
    rules.file("call", "x");
    let locations = format!(
        "location /call {{ gabion_domain edge; root {}; default_type application/grpc;
            add_trailer grpc-status $arg_code; }}",
        rules.0.display()
    );
    let nginx = Nginx::start("1", &site(&http, &locations));
    let statuses = [0, 5, 16, 0].map(|code| {
        let mut connection = gabion_testkit::raw::Connection::open(nginx.port).unwrap();
        connection
            .send(&[&format!("/call?code={code}")], "")
            .unwrap();
        connection.receive_head().unwrap().status
    });
    assert_eq!(statuses, [200, 200, 200, 429]);
}
