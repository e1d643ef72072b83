//! Limits whose keys come from authentication.

use crate::common::clock::Frozen;
use crate::common::server::{Folder, Nginx, check_in};

fn http(limits: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; gabion_limit_rule user $account rate=2r/h;
         gabion_limit_rule ip $remote_addr rate=6r/h; gabion_limit_req_status 429;
         gabion_limit_req_zone $account zone=users:1m rate=1r/m;
         gabion_limit_req_zone $remote_addr zone=ips:1m rate=1r/m;
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location = /auth {{ if ($http_user = '') {{ return 401; }} return 204; }}
             location / {{ auth_request /auth; auth_request_set $account $http_user; {limits}
                 try_files $uri /x.txt; }} }}"
    )
}

const ZONES: &str =
    "gabion_limit_req zone=ips burst=6 nodelay; gabion_limit_req zone=users burst=1 nodelay;";

#[test]
fn addresses_are_limited_before_authentication_and_users_after_it() {
    for limits in [
        "gabion_limit ip user; gabion_after_access user;",
        &format!("{ZONES} gabion_after_access users; gabion_headers on;"),
        // A key of `auth_request_set` needs no directive.
        "gabion_limit ip user;",
        &format!("{ZONES} gabion_headers on;"),
    ] {
        let nginx = Frozen::start("1", &http(limits)).nginx;
        // The third request uses none of the address's hourly quota, but a token of its zone.
        let users = ["a", "a", "a", "b", "", "", "c", ""];
        let responses = users.map(|user| nginx.get_with("/redirect", &format!("User: {user}\r\n")));
        let statuses = responses.each_ref().map(|response| response.status);
        assert_eq!(
            statuses,
            [200, 200, 429, 200, 401, 401, 200, 429],
            "{limits}"
        );
        let remaining = responses.map(|response| response.all("X-RateLimit-Remaining").concat());
        assert_eq!(
            remaining,
            ["1", "0", "0", "1", "2", "1", "0", "0"],
            "the tightest limit"
        );
    }
}

#[test]
fn the_error_page_of_a_refused_request_counts_it_only_if_it_names_the_limit() {
    for limit in ["gabion_limit user;", "gabion_limit_req zone=users;"] {
        for (page, statuses) in [("", [401, 401, 200]), (limit, [401, 429, 429])] {
            let http = format!(
                "gabion_limit_zone zone=z:1m; gabion_limit_rule user $arg_user rate=1r/h;
                 gabion_limit_req_zone $arg_user zone=users:1m rate=1r/m;
                 server {{ listen 127.0.0.1:PORT; root DIR/html; gabion_limit_req_status 429;
                     {limit} gabion_after_access on; error_page 401 /page?$args;
                     location = /auth {{ return 401; }}
                     location = /wrong {{ auth_request /auth; empty_gif; }}
                     location = /right {{ empty_gif; }}
                     location = /page {{ {page} empty_gif; }} }}"
            );
            let nginx = Frozen::start("1", &http).nginx;
            let seen = ["/wrong", "/wrong", "/right"]
                .map(|path| nginx.get(&format!("{path}?user=ann")).status);
            assert_eq!(seen, statuses, "{limit} and {page}");
        }
    }
}

#[test]
fn a_zone_counts_once_although_the_target_of_a_redirect_defers_it() {
    const IPS: &str = "gabion_limit_req zone=ips burst=5 nodelay;";
    const USERS: &str = "gabion_limit_req zone=users burst=3 nodelay;";
    let both = format!("{IPS} {USERS}");
    let trial = format!("{IPS} gabion_limit_req_dry_run on;");
    // The first location has no key for `users`, which so counts only in the target.
    for (first, target, admitted) in [
        (IPS, IPS, 6),
        (IPS, &*trial, 6),
        (&*both, IPS, 6),
        (&*both, &*both, 4),
        (IPS, USERS, 4),
    ] {
        let http = format!(
            "gabion_limit_req_zone $remote_addr zone=ips:1m rate=1r/m;
             gabion_limit_req_zone $arg_user zone=users:1m rate=1r/m;
             server {{ listen 127.0.0.1:PORT; root DIR/html;
                 location / {{ {first} try_files /none /app?user=a; }}
                 location = /app {{ {target} gabion_after_access on; empty_gif; }} }}"
        );
        let nginx = Frozen::start("1", &http).nginx;
        let mut expected = vec![200; admitted];
        expected.resize(8, 503);
        assert_eq!(nginx.statuses("/a", 8), expected, "{first} then {target}");
    }
}

#[test]
fn a_domain_counts_accounts_after_authentication_and_still_counts_failed_logins() {
    let folder = Folder::new();
    folder.write(
        "policy.yaml",
        "limits:
- {name: accounts, by: account, rate: 2r/d}
- {name: failures, by: remote_address, rate: 3r/d, charge: {after: response, status: [401]}}",
    );
    let http = http("gabion_domain api;") + "gabion_rules_file policy.yaml;";
    let nginx = Nginx::start_in(folder, "1", &http);
    let status = |user| {
        nginx
            .get_with("/x.txt", &format!("User: {user}\r\n"))
            .status
    };
    assert_eq!(["a", "a", "a", "b"].map(status), [200, 200, 429, 200]);
    assert_eq!(["", "", "", "", "c"].map(status), [401, 401, 401, 429, 429]);
}

#[test]
fn a_key_of_auth_request_set_loads_without_a_warning_and_wrong_names_are_refused() {
    let folder = Folder::new();
    let rule = "{name: p, domain: d, match: request, descriptors: [{key: account}], rate: 1r/s}";
    folder.write("policy.yaml", &format!("limits: [{rule}]"));
    let check =
        |limits: &str| check_in(&folder, &(http(limits) + "gabion_rules_file policy.yaml;"));
    for (limits, name) in [
        ("gabion_limit ip user;", "user"),
        (ZONES, "users"),
        ("gabion_domain d;", "d"),
    ] {
        let named = format!("gabion_after_access {name};");
        for directive in ["", &named, "gabion_after_access on;"] {
            let (accepted, message) = check(&format!("{limits} {directive}"));
            assert!(accepted && !message.contains("auth_request"), "{message}");
        }
    }
    for (words, expected) in [
        ("usre", "did you mean user"),
        ("p; gabion_domain d", "write d at"),
        ("on user", "write on, off or"),
    ] {
        let (accepted, message) = check(&format!("gabion_after_access {words};"));
        assert!(!accepted && message.contains(expected), "{message}");
    }
}
