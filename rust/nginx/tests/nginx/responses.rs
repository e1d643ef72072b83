//! Bodies and headers of responses.

use serde_json::{json, Value};

use crate::server::{check, Nginx};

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
        let (loaded, said) = check(&config(&format!("gabion_reject_body {words};")));
        assert!(loaded == loads && said.contains(message), "{words}: {said}");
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
