//! Differential tests: one nginx serves each site twice, limited by the module and by `limit_req`.

use crate::common::server::Nginx;
use crate::http::Connection;

/// A path and header lines.
type Request = (String, String);

/// Sends the requests to both copies of `site`, where `LIMIT name;` applies the limit of that name:
/// two requests for each value of its key. Asserts equal answers, and returns how many were denied.
fn compare(keys: &[(&str, &str)], site: &str, requests: &[Request]) -> usize {
    compare_as("gabion_limit NAME;", keys, site, requests)
}

/// The same with our limits written like `form`.
fn compare_as(form: &str, keys: &[(&str, &str)], site: &str, requests: &[Request]) -> usize {
    let mut http = "gabion_limit_zone zone=z:1m; limit_req_status 429; root DIR/html;
        gabion_limit_req_status 429;
        large_client_header_buffers 4 64k; add_header X-Client $remote_addr always;"
        .to_owned();
    let [mut ours, mut theirs] = [site; 2].map(str::to_owned);
    for (name, key) in keys {
        http += &format!(
            "gabion_limit_rule {name} {key} rate=1r/m burst=2;
             gabion_limit_req_zone {key} zone=of_{name}:4m rate=1r/m;
             limit_req_zone {key} zone={name}:4m rate=1r/m;"
        );
        let limit = format!("limit_req zone={name} burst=1 nodelay;");
        theirs = theirs.replace(&format!("LIMIT {name};"), &limit);
        ours = ours.replace(&format!("LIMIT {name};"), &form.replace("NAME", name));
    }
    for (host, site) in [("ours", ours), ("theirs", theirs)] {
        http += &format!("server {{ listen 127.0.0.1:PORT; server_name {host}; {site} }}");
    }
    let nginx = Nginx::start("1", &http);
    let mut denied = 0;
    for (path, headers) in requests {
        let [ours, theirs] = ["ours", "theirs"].map(|host| {
            let mut connection = Connection::open(nginx.port).expect("nginx listens");
            let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n");
            connection.send_raw(&request).expect("sent");
            let response = connection.receive().expect("a response");
            (response.status, response.all("X-Client").concat())
        });
        assert_eq!(ours, theirs, "{path:.80} {headers:.80}");
        denied += usize::from(ours.0 == 429);
    }
    denied
}

#[test]
fn realip_runs_first_at_every_level() {
    let realip = "set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;";
    let requests: Vec<Request> = (0..15)
        .map(|n| {
            (
                "/a".into(),
                format!("X-Forwarded-For: 192.0.2.{}\r\n", n % 5),
            )
        })
        .collect();
    for site in [
        format!("{realip} location / {{ LIMIT ip; empty_gif; }}"),
        format!("location / {{ {realip} LIMIT ip; empty_gif; }}"),
        format!("LIMIT ip; location / {{ {realip} location /a {{ empty_gif; }} }}"),
        format!(
            "location / {{ try_files /none @app; }}
             location @app {{ {realip} LIMIT ip; empty_gif; }}"
        ),
    ] {
        assert_eq!(
            compare(&[("ip", "$remote_addr")], &site, &requests),
            5,
            "{site}"
        );
    }
}

#[test]
fn a_dry_run_sees_the_requests_that_limit_req_rejects() {
    let http = "gabion_limit_zone zone=z:1m; limit_req_zone $remote_addr zone=old:1m rate=1r/m;
        gabion_limit_rule new $remote_addr rate=1r/w burst=1 dry_run;
        server { listen 127.0.0.1:PORT; location = /state { gabion_status; }
            location / { gabion_limit new; limit_req zone=old; empty_gif; } }";
    let nginx = Nginx::start("1", http);
    assert_eq!(nginx.statuses("/", 3), [200, 503, 503]);
    assert_eq!(nginx.count("new", "rejected_dry_run"), 2);
}

#[test]
fn a_location_that_counted_nothing_leaves_the_request_to_the_next() {
    let keys = [
        ("bot", "$http_bot"),
        ("app", "$remote_addr"),
        ("set", "$key"),
    ];
    // Bots are counted in the first location, and only there.
    let headers = ["Bot: a\r\n", "", "Bot: b\r\n"].repeat(4);
    let requests: Vec<Request> = headers.iter().map(|h| ("/".into(), (*h).into())).collect();
    for redirect in [
        "try_files /none /app;",
        "try_files /none @app;",
        "try_files /none /hop;",
        "index /app;",
        "error_page 404 = /app; try_files /none =404;",
        "proxy_pass http://127.0.0.1:PORT/accel;",
        "LIMIT set; try_files /none /set;",
    ] {
        let site = format!(
            "set $key ''; location = / {{ LIMIT bot; {redirect} }}
             location = /hop {{ LIMIT bot; try_files /none /app; }}
             location = /accel {{ add_header X-Accel-Redirect /app; return 204; }}
             location = /set {{ set $key x; LIMIT set; empty_gif; }}
             location = /app {{ LIMIT app; empty_gif; }} location @app {{ LIMIT app; empty_gif; }}"
        );
        let form = "gabion_limit_req zone=of_NAME burst=1 nodelay;";
        assert_eq!(compare_as(form, &keys, &site, &requests), 6, "{redirect}");
    }
}

#[test]
fn long_and_repeated_headers_are_keys_like_any_other() {
    let mut headers = vec!["K: a\r\nK: b\r\n".to_owned(), "K: c\r\n".repeat(500)];
    for length in [4_096, 5_000, 60_000] {
        headers.extend([1, 2].map(|last| format!("K: {}{last}\r\n", "k".repeat(length))));
    }
    let requests: Vec<Request> = (0..24)
        .map(|n| ("/".into(), headers[n % 8].clone()))
        .collect();
    let keys = [("a", "$http_k"), ("b", "$http_k")];
    assert_eq!(
        compare(
            &keys,
            "location / { LIMIT a; LIMIT b; empty_gif; }",
            &requests
        ),
        8
    );
}
