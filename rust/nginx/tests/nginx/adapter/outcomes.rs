//! What a request pays when nginx itself ends it, and a status that comes in the trailers.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use crate::common::backend::{Backend, Running, drain};
use crate::common::server::*;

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
        location /login {{ deny all; error_page 403 http://localhost/; }}
        location /sorry {{ proxy_pass http://127.0.0.1:{down}; error_page 502 =200 /gif; }}
        location /missing {{ root DIR/none; }}
        location /gif {{ empty_gif; }}"
    );
    let nginx = Nginx::start("1", &site(http, &locations));
    for (path, status, paid) in [
        ("/denied", 403, 0),
        ("/page", 403, 0),
        ("/down", 502, 0),
        ("/login", 302, 0),
        ("/sorry", 200, 0),
        ("/missing", 404, 10),
        ("/gif", 200, 10),
    ] {
        assert_eq!(nginx.get(&format!("{path}?k={path}")).status, status);
        let left = nginx.get(&format!("/gif?k={path}")).number("x-left");
        assert_eq!(left, 100 - paid - 10, "{path}");
    }
}

// spec: slt-13
#[test]
fn the_upstream_of_an_error_page_is_not_that_of_the_request() {
    let http = "gabion_limit_rule tokens $arg_k rate=1r/d burst=100 reserve=10
        cost=$upstream_http_x_cost;";
    let backend = Backend::new();
    let held = backend.address();
    let down = format!("proxy_pass http://127.0.0.1:{};", tcp_port());
    let own = "proxy_pass http://127.0.0.1:PORT";
    let locations = format!(
        "gabion_limit tokens; add_header x-left $gabion_remaining always;
        location /denied {{ deny all; error_page 403 @page; }}
        location /down {{ {down} error_page 502 @page; }}
        location /closed {{ {down} error_page 502 =503 @page; }}
        location /fallback {{ {down} error_page 502 = @page; }}
        location /served {{ {own}/up/error; proxy_intercept_errors on; error_page 500 @page; }}
        location /missing {{ try_files /none =404; error_page 404 @page; }}
        location /first {{ gabion_limit off; error_page 404 @page; }}
        location /priced {{ deny all; error_page 403 @priced; }}
        location /left {{ deny all; error_page 403 @held; }}
        location @page {{ rewrite ^ /up/page break; {own}; }}
        location @priced {{ rewrite ^ /up/priced break; {own}; }}
        location @held {{ proxy_pass http://{held}; }}
        location /up/page {{ return 200; }}
        location /up/error {{ return 500; }}
        location /up/priced {{ add_header x-cost 7; return 200; }}
        location /gif {{ empty_gif; }}"
    );
    let nginx = Nginx::start("1", &site(http, &locations));
    let paid_for = |path: &str| 90 - nginx.get(&format!("/gif?k={path}")).number("x-left");
    for (path, status, paid) in [
        ("/denied", 403, 0),
        ("/down", 502, 0),
        ("/closed", 503, 0),
        ("/fallback", 200, 10),
        ("/served", 500, 10),
        ("/missing", 404, 10),
        ("/first", 404, 10),
        ("/priced", 403, 7),
    ] {
        assert_eq!(nginx.get(&format!("{path}?k={path}")).status, status);
        assert_eq!(paid_for(path), paid, "{path}");
    }
    let Running {
        client, upstream, ..
    } = backend.open(nginx.port, "/left?k=/left").unwrap();
    drop(client);
    drain(&upstream);
    assert_eq!(paid_for("/left"), 10, "a client that hangs up");
}

// spec: slt-16
#[test]
fn a_cost_outlasts_a_redirect_to_another_upstream() {
    let http = "gabion_limit_rule tokens $arg_k rate=1r/d burst=100 reserve=10
        cost=$upstream_http_x_cost;";
    let own = "proxy_pass http://127.0.0.1:PORT";
    let locations = format!(
        "add_header x-left $gabion_remaining always;
        location /app {{ gabion_limit tokens; {own}/up/app; }}
        location /open {{ {own}/up/app; }}
        location /store {{ {own}/up/store; }}
        location /priced {{ {own}/up/priced; }}
        location /limited {{ gabion_limit tokens; {own}/up/priced; }}
        location /up/app {{ add_header x-cost 30; add_header x-accel-redirect $arg_to?k=$arg_k;
            return 200; }}
        location /up/store {{ return 200; }}
        location /up/priced {{ add_header x-cost 7; return 200; }}
        location /file {{ empty_gif; }}
        location /gif {{ gabion_limit tokens; empty_gif; }}"
    );
    let nginx = Nginx::start("1", &site(http, &locations));
    for (path, target, paid) in [
        ("/app", "/file", 30),
        ("/app", "/store", 30),
        ("/app", "/priced", 37),
        ("/open", "/limited", 7),
    ] {
        let response = nginx.get(&format!("{path}?to={target}&k={target}"));
        assert_eq!(response.status, 200);
        let left = nginx.get(&format!("/gif?k={target}")).number("x-left");
        assert_eq!(90 - left, paid, "{target}");
    }
}

// spec: slt-16
#[test]
fn a_price_outlasts_redirects() {
    let rules = gabion_testkit::Scratch::new();
    let policy = "attributes:
  model: {capture: {from: path, pattern: '/{}/*'}}
  weight: {lookup: {from: model, values: {small: 2, large: 20}}}
limits:
- {name: r, domain: edge, match: request, descriptors: [{key: arg_k}], rate: 3r/d, burst: 1000,
   estimate: 10, cost: {upstream_http_x_cost: weight, arg_fee: 1}}";
    let http = format!(
        "gabion_rules_file {};",
        rules.file("rules.yaml", policy).display()
    );
    let locations = "add_header x-left $gabion_remaining always;
        location /small/ { gabion_domain edge; try_files /none /via/$arg_k; }
        location /via/ { proxy_pass http://127.0.0.1:PORT/up/; }
        location /up/direct { add_header x-cost 7; return 200; }
        location /up/store { return 200; }
        location /up/file { add_header x-cost 30; add_header x-accel-redirect /via/store;
            return 200; }
        location /up/both { add_header x-cost 30; add_header x-accel-redirect /via/direct;
            return 200; }
        location /gif { gabion_domain edge; empty_gif; }";
    let nginx = Nginx::start("1", &site(&http, locations));
    for (way, paid) in [("direct", 14), ("file", 60), ("both", 74)] {
        assert_eq!(
            nginx.get(&format!("/small/run?k={way}&fee=100")).status,
            200
        );
        let left = nginx.get(&format!("/gif?k={way}")).number("x-left");
        assert_eq!(990 - left, 100 + paid, "{way}");
    }
}

// spec: slt-16
#[test]
fn each_upstream_has_its_own_weight_and_a_fallback_owes_a_report() {
    let rules = gabion_testkit::Scratch::new();
    let policy = "attributes:
  weight: {lookup: {from: upstream_http_x_model, values: {small: 2, large: 20}}}
limits:
- {name: r, domain: edge, match: request, descriptors: [{key: arg_k}], rate: 1r/h, burst: 1000,
   estimate: 50, cost: {upstream_http_x_cost: weight, fee: 1}}";
    let http = format!(
        "gabion_rules_file {};
         map $arg_fee $fee {{ '' 0; default $arg_fee; }} gabion_bind fee $fee;
         gabion_limit_rule plain $arg_k rate=1r/h burst=1000 reserve=50
             cost=$upstream_http_x_cost;",
        rules.file("rules.yaml", policy).display()
    );
    let locations = "add_header x-left $gabion_remaining always; proxy_intercept_errors on;
        location /run { gabion_domain edge; gabion_limit plain; try_files /none /via/$arg_k; }
        location /via/ { proxy_pass http://127.0.0.1:PORT/up/;
            error_page 503 = /via/silent; error_page 500 /via/silent; }
        location /up/both { add_header x-cost 30; add_header x-model small;
            add_header x-accel-redirect /via/large; return 200; }
        location /up/large { add_header x-cost 7; add_header x-model large; return 200; }
        location /up/fallback { add_header x-cost 0 always; return 503; }
        location /up/gateway { add_header x-cost 1; add_header x-model small;
            add_header x-accel-redirect /via/fallback; return 200; }
        location /up/page { add_header x-cost 0 always; return 500; }
        location /up/silent { return 200; }
        location /priced { gabion_domain edge; empty_gif; }
        location /plain { gabion_limit plain; empty_gif; }";
    let nginx = Nginx::start("1", &site(&http, locations));
    for (way, status, expected) in [
        ("both", 200, [3 + 30 * 2 + 7 * 20, 37]),
        ("fallback", 200, [50, 50]),
        ("gateway", 200, [50, 50]),
        ("page", 500, [3, 0]),
    ] {
        assert_eq!(nginx.get(&format!("/run?k={way}&fee=3")).status, status);
        let paid = |rule| 950 - nginx.get(&format!("/{rule}?k={way}")).number("x-left");
        assert_eq!(["priced", "plain"].map(paid), expected, "{way}");
    }
}

// spec: slt-16
#[test]
fn an_upstream_that_never_answers_costs_the_estimate_whatever_the_front_has_reported() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let rules = gabion_testkit::Scratch::new();
    let policy = "limits:
- {name: r, domain: edge, match: request, descriptors: [{key: arg_k}], rate: 1r/h, burst: 1000,
   estimate: 50, cost: upstream_http_x_cost}";
    let http = format!(
        "gabion_rules_file {};
         gabion_limit_rule plain $arg_k rate=1r/h burst=1000 reserve=50
             cost=$upstream_http_x_cost;
         gabion_limit_rule none all:\"all\" rate=1r/s mode=deny;",
        rules.file("rules.yaml", policy).display()
    );
    let locations = format!(
        "add_header x-left $gabion_remaining always;
        location /page {{ empty_gif; }}
        location /denied {{ gabion_limit none; empty_gif; }}
        location /run {{ gabion_domain edge; gabion_limit plain;
            proxy_pass http://127.0.0.1:PORT/front; }}
        location /front {{ add_header x-cost 1; add_header x-accel-redirect /model?k=a;
            return 200; }}
        location /model {{ proxy_pass http://{}; proxy_read_timeout 50ms; ON_ERROR }}
        location /priced {{ gabion_domain edge; empty_gif; }}
        location /plain {{ gabion_limit plain; empty_gif; }}",
        silent.local_addr().unwrap()
    );
    for (on_error, status) in [
        ("", 504),
        ("error_page 504 /page;", 504),
        ("error_page 504 = /denied;", 429),
    ] {
        let nginx = Nginx::start("1", &site(&http, &locations.replace("ON_ERROR", on_error)));
        assert_eq!(nginx.get("/run?k=a").status, status);
        let paid = |rule| 950 - nginx.get(&format!("/{rule}?k=a")).number("x-left");
        assert_eq!(["priced", "plain"].map(paid), [50, 50], "{on_error}");
        assert!(!nginx.errors().contains("charges 1 hit"));
    }
}

// spec: slt-16
#[test]
fn a_cost_has_the_uri_from_before_a_front_controller() {
    let rules = gabion_testkit::Scratch::new();
    let policy = "limits:
- {name: r, domain: edge, match: request, descriptors: [{key: arg_k}], rate: 1r/h, burst: 1000,
   estimate: 1, cost: units}";
    let locations = "add_header x-left $gabion_remaining always;
        location /run/ { gabion_domain edge; gabion_limit plain; try_files /none /index?$args; }
        location = /index { ASSIGN empty_gif; }
        location /priced { gabion_domain edge; empty_gif; }
        location /plain { gabion_limit plain; empty_gif; }";
    let by_method = "map '$request_method $uri' $units { 'GET /run/70' 70; default 1; }";
    for (map, assign, expected) in [
        (by_method, "", [70, 70]),
        (
            "map $uri $units { ~^/run/(?<n>.+) $n; default 1; }",
            "",
            [70, 70],
        ),
        (
            "map $uri $units { volatile; /run/70 70; default 1; }",
            "",
            [70, 1],
        ),
        (by_method, "set $units 300;", [300, 300]),
        (
            "map '' $units { default 0; }",
            "set $units 300;",
            [300, 300],
        ),
        (
            "map $uri$status $units { ~200$ 40; default 1; }",
            "",
            [40, 40],
        ),
    ] {
        let http = format!(
            "gabion_rules_file {}; {map} gabion_bind units $units;
             gabion_limit_rule plain $arg_k rate=1r/h burst=1000 reserve=1 cost=$units;",
            rules.file("rules.yaml", policy).display()
        );
        let nginx = Nginx::start("1", &site(&http, &locations.replace("ASSIGN", assign)));
        assert_eq!(nginx.get("/run/70?k=a").status, 200);
        let paid = |rule| 999 - nginx.get(&format!("/{rule}?k=a")).number("x-left");
        assert_eq!(["priced", "plain"].map(paid), expected, "{map} {assign}");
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

// spec: slt-16
#[test]
fn a_redirect_never_changes_what_an_earlier_upstream_costs() {
    let closed = gabion_testkit::port::reserve().unwrap();
    let rules = gabion_testkit::Scratch::new();
    let policy = "
attributes: {weight: {lookup: {from: model, values: {big: 10, small: 1}}}}
limits:
- {name: r, domain: edge, match: request, descriptors: [{key: arg_k}], rate: 1r/h, burst: 1000,
   estimate: 50, cost: {upstream_http_x_cost: weight}}";
    let http = format!(
        "gabion_rules_file {};
         gabion_limit_rule r reserve=0;
         gabion_limit_rule plain $arg_k rate=1r/h burst=1000 reserve=50 cost=$upstream_http_x_cost;
         gabion_limit_rule rows $arg_k rate=1r/h burst=1000 reserve=50 cost=$arg_rows;
         gabion_limit_rule none all:\"all\" rate=1r/s mode=deny;",
        rules.file("rules.yaml", policy).display()
    );
    let run = |target| {
        format!(
            "location /to/{target} {{ gabion_domain edge; gabion_limit plain rows; set $model big;
                proxy_pass http://127.0.0.1:PORT/fails; proxy_intercept_errors on;
                error_page 500 = /{target}; }}"
        )
    };
    let locations = format!(
        "add_header x-left $gabion_remaining always;
        {}
        location /fails {{ add_header x-cost 7 always; return 500; }}
        location /works {{ add_header x-cost 2; return 200; }}
        location /denied {{ gabion_limit none; empty_gif; }}
        location /dead {{ proxy_pass http://{closed}; }}
        location /small {{ set $model small; proxy_pass http://127.0.0.1:PORT/works; }}
        location /priced {{ gabion_domain edge; empty_gif; }}
        location /plain {{ gabion_limit plain; empty_gif; }}
        location /rows {{ gabion_limit rows; empty_gif; }}",
        ["denied", "dead", "small"].map(run).concat()
    );
    let nginx = Nginx::start("1", &site(&http, &locations));
    for (target, status, costs) in [
        ("denied", 429, [70, 7, 20]),
        ("dead", 502, [70, 7, 20]),
        ("small", 200, [72, 9, 20]),
    ] {
        let answer = nginx.get(&format!("/to/{target}?k={target}&rows=20"));
        assert_eq!(answer.status, status);
        let left = |rule| nginx.get(&format!("/{rule}?k={target}")).number("x-left");
        let paid = [
            1000 - left("priced"),
            950 - left("plain"),
            950 - left("rows"),
        ];
        assert_eq!(paid, costs, "{target}");
    }
}
