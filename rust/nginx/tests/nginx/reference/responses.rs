//! Bodies and headers of responses.

use std::io::Write as _;
use std::net::{Shutdown, TcpListener};

use serde_json::{Value, json};

use crate::common::server::{Nginx, check};
use crate::http::Connection;

fn config(locations: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; gabion_limit_rule r $remote_addr rate=1r/w burst=2;
         server {{ listen 127.0.0.1:PORT; gabion_limit r; {locations} }}"
    )
}

#[test]
fn variables_in_a_body_are_escaped_for_its_content_type() {
    let locations = r#"location / { empty_gif; }
        location /json { gabion_reject_body '{"uri":"$uri","limit":$gabion_limit,"t":$http_t}'
            "application/problem+json; charset=utf-8"; }
        location ~ ^/html(.*) { gabion_reject_body '<p title="$1">${http_t}!</p>' text/html; }
        location /xml { gabion_reject_body '<t>$http_t$http_unset</t>' application/xml; }
        location /text { gabion_reject_body '<$http_t>'; }
        location /raw { gabion_reject_body $http_t text/html escape=none; }
        location /empty { gabion_reject_body '' text/html; }"#;
    let nginx = Nginx::start("1", &config(locations));
    assert_eq!(nginx.statuses("/", 3), [200, 200, 429]);
    let body = |path: &str| nginx.get_with(path, "T: <a&\"\\>\r\n").body;
    let long = "\"".repeat(5_000);
    let parsed: Value = serde_json::from_str(&body(&format!("/json%0a%ff{long}"))).unwrap();
    let uri = format!("/json\n\u{fffd}{long}");
    assert_eq!(parsed, json!({"uri": uri, "limit": 2, "t": "<a&\"\\>"}));
    assert_eq!(
        body("/html%22"),
        r#"<p title="&quot;">&lt;a&amp;&quot;\&gt;!</p>"#
    );
    assert_eq!(body("/xml"), r"<t>&lt;a&amp;&quot;\&gt;</t>");
    assert_eq!(body("/text"), "<<a&\"\\>>");
    assert_eq!(body("/raw"), "<a&\"\\>");
    assert_eq!(body("/empty"), "");
}

#[test]
fn doubtful_bodies_are_reported_when_the_configuration_loads() {
    for (words, loads, message) in [
        ("$uri text/html", true, "add escape=none"),
        (
            "x text/html escape=url",
            false,
            "write escape=json, html, xml or none",
        ),
        ("'a ${uri' text/html", false, "cannot be compiled"),
        ("'5 $' text/html", false, "cannot be compiled"),
    ] {
        let (loaded, printed) = check(&config(&format!("gabion_reject_body {words};")));
        assert!(
            loaded == loads && printed.contains(message),
            "{words}: {printed}"
        );
    }
}

#[test]
fn our_headers_replace_those_of_an_upstream() {
    // More headers than fit into the first part of nginx's list.
    let padding = "add_header X-Other 1;".repeat(30);
    let locations = format!(
        "error_page 429 /proxy;
         location /proxy {{ proxy_pass http://127.0.0.1:PORT/origin; }}
         location /off {{ gabion_headers off; proxy_pass http://127.0.0.1:PORT/origin; }}
         location /origin {{ gabion off; add_header X-RateLimit-Remaining 77; {padding}
             add_header x-ratelimit-remaining 78; add_header Retry-After 5; return 200; }}"
    );
    let nginx = Nginx::start("1", &config(&locations));
    let admitted = nginx.get("/proxy");
    assert_eq!(admitted.all("X-RateLimit-Remaining"), ["1"]);
    assert_eq!(admitted.all("Retry-After"), ["5"]);
    assert_eq!(admitted.all("X-Other").len(), 30);
    assert_eq!(nginx.get("/off").all("X-RateLimit-Remaining"), ["77", "78"]);
    nginx.reload(&config(&locations));
    let denied = nginx.get("/proxy");
    assert_eq!(denied.all("X-RateLimit-Remaining"), ["0"]);
    assert_eq!(denied.all("Retry-After").len(), 1);
    assert!(denied.number("Retry-After") > 600_000);
}

#[test]
fn our_headers_survive_a_failed_precondition() {
    let locations =
        "root DIR/html; location /page { error_page 412 /x.txt; try_files /x.txt =404; }
        location /denied { error_page 429 = /x.txt; }";
    let nginx = Nginx::start("1", &config(locations));
    let stale = "If-Match: \"other\"\r\n";
    for (path, left) in [("/x.txt", "1"), ("/page", "0"), ("/denied", "0")] {
        let response = nginx.expect(path, stale, "412 | RateLimit-Name: r");
        assert_eq!(response.all("X-RateLimit-Remaining"), [left]);
        assert_eq!(response.header("Retry-After").is_some(), path == "/denied");
    }
    let locations = "root DIR/html; error_page 412 = @other; location @other { return 204; }";
    let old = "If-Unmodified-Since: Thu, 01 Jan 1970 00:00:01 GMT\r\n";
    Nginx::start("1", &config(&format!("{locations} location / {{ }}"))).expect(
        "/x.txt",
        old,
        "204 | RateLimit-Name: r",
    );
}

/// Before 1.29, nginx passes a 103 on as the response, and the final one as its body.
#[test]
fn our_headers_survive_early_hints() {
    let upstream = TcpListener::bind("127.0.0.1:0").unwrap();
    let location = format!(
        "location / {{ proxy_pass http://{}; }}",
        upstream.local_addr().unwrap()
    );
    let nginx = Nginx::start("1", &config(&location));
    let mut client = Connection::open(nginx.port).unwrap();
    client.send(&["/"], "").unwrap();
    let (mut stream, _) = upstream.accept().unwrap();
    let responses = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n\
        HTTP/1.1 200 OK\r\nX-RateLimit-Remaining: 77\r\nContent-Length: 0\r\n\r\n";
    stream.write_all(responses.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let response = client.receive_head().unwrap();
    assert_eq!(response.all("X-RateLimit-Remaining"), ["1"]);
    assert_eq!(response.all("RateLimit-Name"), ["r"]);
}

#[test]
fn a_response_that_discards_the_body_does_not_invite_it() {
    let locations = "location / { empty_gif; } location /body { gabion_reject_body later; }
        location /admin/ { gabion off; gabion_admin; }";
    let nginx = Nginx::start("1", &config(locations));
    assert_eq!(nginx.statuses("/", 2), [200; 2]);
    let first_status = |path: &str| {
        let mut client = Connection::open(nginx.port).unwrap();
        let head = "HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 9000\r\n\r\n";
        client.send_raw(&format!("POST {path} {head}")).unwrap();
        client.receive_head().unwrap().status
    };
    assert_eq!(
        ["/", "/body", "/admin/none"].map(first_status),
        [429, 429, 401]
    );
}

#[test]
fn a_status_location_keeps_its_form_inside_if() {
    let location = |form| {
        let quiet = "if ($arg_a) { access_log off; }";
        format!("location /{form} {{ gabion off; gabion_status {form}; {quiet} }}")
    };
    let forms = ["json", "prometheus", "ready"];
    let nginx = Nginx::start("1", &config(&forms.map(location).concat()));
    for form in forms {
        let [plain, inside] = ["", "?a=1"].map(|query| nginx.get(&format!("/{form}{query}")));
        assert_eq!(plain.header("Content-Type"), inside.header("Content-Type"));
    }
}
