//! What a request pays if `limit_req` or `limit_conn` rejects it. spec: que-20
#![allow(clippy::unwrap_used)] // a test fails by panicking

use crate::common::backend::Backend;
use crate::common::server::{Folder, Nginx, site};

const PREFIXES: [&str; 2] = ["", "gabion_"];
/// `ann:right` and `ann:wrong`.
const RIGHT: &str = "Authorization: Basic YW5uOnJpZ2h0\r\n";
const WRONG: &str = "Authorization: Basic YW5uOndyb25n\r\n";
const BASIC: &str = "auth_basic site; auth_basic_user_file users;";

/// A server under a quota of 20 with these further options. `REQ` admits one request, and `CONN`
/// one at a time.
fn start(prefix: &str, options: &str, server: &str) -> Nginx {
    let http = format!(
        "gabion_limit_rule quota $server_port rate=20r/d {options};
         {prefix}limit_req_zone $server_port zone=flood:1m rate=1r/m;
         {prefix}limit_conn_zone $server_port zone=open:1m;"
    );
    let server = server
        .replace("REQ", &format!("{prefix}limit_req zone=flood;"))
        .replace("CONN", &format!("{prefix}limit_conn open 1;"));
    let server = format!("gabion_limit quota; {server} location = /probe {{ empty_gif; }}");
    let folder = Folder::new();
    folder.write("users", "ann:{PLAIN}right\n");
    Nginx::start_in(folder, "1", &site(&http, &server))
}

/// How much of the quota is used, by the number of requests that it still admits.
fn used(nginx: &Nginx) -> usize {
    let statuses = nginx.statuses("/probe", 20).into_iter();
    statuses.filter(|status| *status == 429).count()
}

#[test]
fn a_request_that_limit_req_rejects_uses_no_quota() {
    for prefix in PREFIXES {
        for server in [
            "location /a { REQ empty_gif; }",
            "location /a { try_files /none @app; } location @app { REQ empty_gif; }",
            "location /a { error_page 404 = @app; } location @app { REQ empty_gif; }",
            "location /a { REQ error_page 503 /x.txt; empty_gif; }",
            "location /a { REQ error_page 503 = @busy; empty_gif; }
             location @busy { return 503 busy; }",
        ] {
            let nginx = start(prefix, "", server);
            assert_eq!(nginx.statuses("/a", 4), [200, 503, 503, 503], "{server}");
            assert_eq!(used(&nginx), 1, "{prefix} {server}");
        }
    }
}

#[test]
fn a_rule_that_charges_after_the_response_charges_nothing_for_a_rejection() {
    for prefix in PREFIXES {
        let nginx = start(prefix, "charge=response", "location /a { REQ empty_gif; }");
        assert_eq!(nginx.statuses("/a", 4), [200, 503, 503, 503]);
        assert_eq!(used(&nginx), 1, "{prefix}");
    }
}

#[test]
fn a_request_that_limit_conn_rejects_uses_no_quota() {
    for prefix in PREFIXES {
        let backend = Backend::new();
        let address = backend.address();
        let server = format!("location /a {{ CONN proxy_pass http://{address}; }}");
        let nginx = start(prefix, "", &server);
        let running = backend.open(nginx.port, "/a").unwrap();
        assert_eq!(nginx.statuses("/a", 3), [503; 3]);
        assert_eq!(running.finish("", "").status, 200);
        assert_eq!(used(&nginx), 1, "{prefix}");
    }
}

#[test]
fn a_wrong_password_counts_although_its_error_page_is_rejected() {
    for prefix in PREFIXES {
        for page in ["error_page 401 /page;", "error_page 401 = /page;"] {
            let server = format!(
                "location /a {{ {BASIC} {page} empty_gif; }} location = /page {{ REQ empty_gif; }}"
            );
            let nginx = start(prefix, "", &server);
            assert_eq!(nginx.get("/page").status, 200);
            let statuses = [WRONG; 3].map(|guess| nginx.get_with("/a", guess).status);
            assert_eq!(statuses, [503; 3], "{prefix} {page}");
            assert_eq!(used(&nginx), 4, "{prefix} {page}");
        }
    }
}

#[test]
fn a_wrong_password_counts_if_the_error_page_of_a_rejection_checks_it() {
    for prefix in PREFIXES {
        let server = format!(
            "location /a {{ {BASIC} REQ error_page 503 /page; empty_gif; }}
             location = /page {{ {BASIC} empty_gif; }}"
        );
        let nginx = start(prefix, "", &server);
        let guesses = [RIGHT, RIGHT, WRONG, WRONG];
        let statuses = guesses.map(|guess| nginx.get_with("/a", guess).status);
        assert_eq!(statuses, [200, 503, 401, 401], "{prefix}");
        assert_eq!(used(&nginx), 3, "{prefix}");
    }
}
