//! What the shortest rules do without any option.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::io::Write as _;
use std::net::TcpStream;

use crate::common::backend::{Backend, connect};
use crate::common::server::{Folder, Nginx, site, wait_for};
use crate::http::Connection;

const ANY_PATH: &str = "location / { empty_gif; }";

/// A server under the domain `api`, whose attribute `user` is the header `User`.
fn start(rules: &str, locations: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("policy.yaml", &format!("limits: [{rules}]"));
    let http = "gabion_rules_file policy.yaml; gabion_bind user $http_user;";
    let server = format!("gabion_domain api; {locations}");
    Nginx::start_in(folder, "2", &site(http, &server))
}

fn status(nginx: &Nginx, path: &str, user: &str) -> u16 {
    nginx.get_with(path, &format!("User: {user}\r\n")).status
}

#[test]
fn a_rule_without_match_applies_under_gabion_domain() {
    for key in ["by: user", "descriptors: [{key: user}]"] {
        let nginx = start(&format!("{{name: api, {key}, rate: 2r/d}}"), ANY_PATH);
        let statuses = ["a", "a", "a", "b"].map(|user| status(&nginx, "/", user));
        assert_eq!(statuses, [200, 200, 429, 200], "{key}");
        assert!(!nginx.log().contains("config_warning"), "{key}");
    }
}

/// Sends parallel logins of one user. Once five run and all others wait, the application answers
/// `verdict` to each that reaches it. Returns the statuses that the clients get, in order of size.
fn parallel_logins(count: usize, verdict: u16) -> Vec<u16> {
    let backend = Backend::new();
    let nginx = start(
        "{name: failures, by: user, rate: 5r/d, charge: {after: response, status: [401]}}",
        &format!("location / {{ proxy_pass http://{}; }}", backend.address()),
    );
    let login = |_| connect(nginx.port, "GET / HTTP/1.0\r\nUser: ann\r\n\r\n");
    let clients = Vec::from_iter((0..count).map(login));
    wait_for("the waiters", || {
        nginx.rule("failures")["queue"]["waiting"] == count - 5
    });
    let has_answer = |client: &TcpStream| {
        client.set_nonblocking(true).unwrap();
        let has_answer = client.peek(&mut [0]).is_ok();
        client.set_nonblocking(false).unwrap();
        has_answer
    };
    wait_for("all answers", || {
        while let Some((mut upstream, _)) = backend.accept() {
            let response = format!("HTTP/1.1 {verdict} X\r\nContent-Length: 0\r\n\r\n");
            upstream.write_all(response.as_bytes()).unwrap();
        }
        clients.iter().all(has_answer)
    });
    let status = |client| Connection::over(client).receive_head().unwrap().status;
    let mut statuses = Vec::from_iter(clients.into_iter().map(status));
    statuses.sort_unstable();
    statuses
}

#[test]
fn five_of_64_parallel_wrong_passwords_are_checked() {
    let expected = [&[401; 5][..], &[429; 59]].concat();
    assert_eq!(parallel_logins(64, 401), expected);
}

#[test]
fn twenty_parallel_right_passwords_pass_a_limit_of_five_failures() {
    assert_eq!(parallel_logins(20, 200), [200; 20]);
}

const SPELLINGS: [&str; 7] = [
    "/login",
    "/Login",
    "/login/",
    "//login",
    "/%6cogin?next=/",
    "/x/../login",
    "/login;a=b",
];

#[test]
fn no_spelling_of_a_path_escapes_a_rule_even_after_a_rewrite() {
    for locations in [
        ANY_PATH,
        "location / { rewrite ^ /index.php last; } location = /index.php { empty_gif; }",
    ] {
        let rule = "{name: login, by: user, rate: 1r/d, only_if: [{path: /login}]}";
        let nginx = start(rule, locations);
        assert_eq!(status(&nginx, "/login", "ann"), 200);
        for path in SPELLINGS {
            assert_eq!(status(&nginx, path, "ann"), 429, "{path} {locations}");
        }
        for path in ["/login.json", "/login/help", "/other"] {
            assert_eq!(status(&nginx, path, "ann"), 200, "{path} {locations}");
        }
    }
}

#[test]
fn no_spelling_of_a_path_gains_an_exception() {
    let nginx = start(
        "{name: api, by: user, rate: 1r/d, except_if: [{path: '/static/*'}]}",
        "location / { empty_gif; } location /assets/ { rewrite ^ /static/a.css last; }",
    );
    assert_eq!(status(&nginx, "/api", "ann"), 200);
    for (path, expected) in [
        ("/static/a.css", 200),
        ("/assets/a.css", 200),
        ("/static/../api", 429),
        ("/static/..;/api", 429),
        ("/api/../static/a.css", 429),
        ("/Static/a.css", 429),
    ] {
        assert_eq!(status(&nginx, path, "ann"), expected, "{path}");
    }
}
