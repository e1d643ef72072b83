//! The limits of an admin or status location, which it inherits only if it checks a password.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use crate::common::server::*;
use crate::http::Connection;

/// `user:wrong`
const WRONG_PASSWORD: &str = "Authorization: Basic dXNlcjp3cm9uZw==\r\n";

#[test]
fn a_location_with_a_password_keeps_its_limits() {
    let by_method = "auth_basic off; limit_except GET { auth_basic site; }";
    let cases = [
        ("GET", "gabion_status prometheus;", [401, 401, 429]),
        ("GET", "gabion_admin;", [401, 401, 429]),
        ("GET", "gabion_admin; if ($arg_a) { }", [401, 401, 429]),
        ("GET", "gabion_admin; auth_basic $host;", [401, 401, 429]),
        (
            "GET",
            "gabion_admin; auth_basic off; auth_request /no;",
            [401, 401, 429],
        ),
        (
            "POST",
            &format!("gabion_admin; {by_method}"),
            [401, 401, 429],
        ),
        ("GET", &format!("gabion_admin; {by_method}"), [200; 3]),
        ("GET", "gabion_status; auth_basic off;", [200; 3]),
        ("GET", "gabion_status; gabion_limit off;", [401; 3]),
    ];
    let mut locations = String::new();
    for (number, (_, directives, _)) in cases.iter().enumerate() {
        locations += &format!("location /{number}/ {{ {directives} }}");
    }
    let folder = Folder::new();
    folder.write("users", "user:{PLAIN}right\n");
    let http = site(
        "gabion_limit_rule tries $uri rate=1r/d burst=2;",
        &format!(
            "auth_basic site; auth_basic_user_file users; gabion_limit tries; {locations}
            location = /no {{ return 401; }}"
        ),
    );
    let nginx = Nginx::start_in(folder, "1", &http);
    for (number, (method, directives, expected)) in cases.iter().enumerate() {
        let line = format!("{method} /{number}/metrics?a=1");
        let guess = || Connection::open(nginx.port)?.request(&line, WRONG_PASSWORD);
        let statuses = [(); 3].map(|()| guess().unwrap().status);
        assert_eq!(statuses, *expected, "{method} {directives}");
    }
}

#[test]
fn a_prefixed_zone_limits_guesses_too() {
    let folder = Folder::new();
    folder.write("users", "user:{PLAIN}right\n");
    let http = "gabion_limit_req_zone $server_port zone=tries:1m rate=1r/m;
        server { listen 127.0.0.1:PORT; gabion_limit_req zone=tries;
          location / { gabion_status; auth_basic site; auth_basic_user_file users; } }";
    let nginx = Nginx::start_in(folder, "1", http);
    let statuses = [(); 2].map(|()| nginx.get_with("/", WRONG_PASSWORD).status);
    assert_eq!(statuses, [401, 503]);
}
