//! What the error log and `gabion_admin` show of keys, and to whom.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::process::Command;

use crate::common::server::*;

const SECRET: &str = "example_live_9f8e7d6c5b4a39281706";
const TOKEN: &str = "0123456789abcdef";

/// An nginx that has denied `key`.
fn denying(key: &str, more: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    folder.write("users", "oncall:{PLAIN}p@ss\n");
    let policy = "limits:\n- {name: api, domain: app, match: request, rate: 1r/w, ban: 1h, \
                  log: {fields: [user]}, descriptors: [{key: user}]}\n";
    folder.write("policy.yaml", policy);
    let http = format!(
        "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml; gabion_bind user $arg_user;
        gabion_admin_token_file token; {more}
        server {{ listen 127.0.0.1:PORT;
          location / {{ gabion_domain app; empty_gif; }}
          location /open/ {{ gabion_admin; }}
          location /guarded/ {{ gabion_admin; auth_basic console; auth_basic_user_file users; }} }}"
    );
    let nginx = Nginx::start_in(folder, "1", &http);
    assert_eq!(nginx.statuses(&format!("/?user={key}"), 2), [200, 429]);
    nginx
}

// spec: ban-15
#[test]
fn a_credential_is_masked_in_the_error_log_and_without_the_token() {
    let nginx = denying(SECRET, "");
    nginx.log_line("event=banned");
    nginx.log_line("request: \"GET /?user=***");
    let referred = denying("ann", "");
    let referrer = format!("Referer: https://shop.example/?key={SECRET}\r\n");
    for status in [200, 429] {
        assert_eq!(referred.get_with("/?user=bob", &referrer).status, status);
    }
    referred.log_line("request: \"GET /?user=bob");
    for log in [nginx.log(), referred.log()] {
        assert!(!log.contains(SECRET), "{log}");
    }
    for page in ["/open/keys", "/open/denied", "/open/ui/state"] {
        let open = nginx.get(page).body;
        assert!(open.contains("id=#") && !open.contains(SECRET), "{open}");
        let trusted = nginx.get_with(page, &format!("Gabion-Token: {TOKEN}\r\n"));
        trusted.body.assert_contains(SECRET);
    }
}

// spec: ban-15
#[test]
fn the_setting_shows_a_credential_in_the_log_only() {
    let nginx = denying(SECRET, "gabion_observe_values shown;");
    nginx.log_line(&format!("key=\"user={SECRET}\""));
    nginx.log_line(&format!("request: \"GET /?user={SECRET} "));
    assert!(!nginx.get("/open/denied").body.contains(SECRET));
}

// spec: ban-15
#[test]
fn a_zone_s_key_is_judged_by_its_variable() {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    let http = "gabion_limit_req_zone $arg_api_key zone=keys:1m rate=1r/m ban=1h;
        gabion_limit_req_zone $arg_user zone=users:1m rate=1r/m;
        gabion_limit_req_status 429; gabion_admin_token_file token;
        server { listen 127.0.0.1:PORT;
          location / { gabion_limit_req zone=keys; gabion_limit_req zone=users; empty_gif; }
          location /open/ { gabion_admin; } }";
    let nginx = Nginx::start_in(folder, "1", http);
    for target in ["/?api_key=short1", "/?user=ann"] {
        assert_eq!(nginx.statuses(target, 2), [200, 429]);
    }
    let trusted = nginx.get_with("/open/denied", &format!("Gabion-Token: {TOKEN}\r\n"));
    trusted.body.assert_contains("key=short1");
    nginx.log_line("key=\"key=***#");
}

// spec: ban-15
#[test]
fn the_line_of_a_subrequest_has_no_credential() {
    let http = "gabion_limit_req_zone $server_port zone=auth:1m rate=1r/m;
        server { listen 127.0.0.1:PORT;
          location /query { auth_request /check; empty_gif; }
          location /include { ssi on; default_type text/html;
            return 200 '<!--# include virtual=\"/check/$http_x_key\" -->'; }
          location /check { internal; gabion_limit_req zone=auth; gabion_limit_req_status 403;
            empty_gif; } }";
    let nginx = Nginx::start("1", http);
    let headers = format!("Referer: https://shop.example/?key={SECRET}\r\nX-Key: {SECRET}\r\n");
    let target = format!("/query?api_key={SECRET}");
    for status in [200, 403] {
        assert_eq!(nginx.get_with(&target, &headers).status, status);
    }
    nginx.log_line("request: \"GET /query?api_key=***");
    nginx.get_with("/include", &headers);
    nginx.log_line("request: \"GET /include HTTP/1.1\", subrequest: \"/check/***");
    assert!(!nginx.log().contains(SECRET), "{}", nginx.log());
}

// spec: ban-16
#[test]
fn only_the_token_shows_a_client_s_name() {
    let nginx = denying("customer-17", "");
    for (headers, is_shown) in [
        ("Host: localhost", false),
        ("Host: 127.0.0.1\r\nGabion-Token: wrong", false),
        ("Host: a.example\r\nGabion-Token: 0123456789abcdef", true),
    ] {
        for page in [
            "/open/keys",
            "/open/denied",
            "/open/ui/state",
            "/open/history",
        ] {
            let answer = nginx.get_with(page, &format!("{headers}\r\n"));
            assert_eq!(answer.status, 200);
            assert_eq!(
                answer.body.contains("customer-17"),
                is_shown,
                "{headers} {page}"
            );
            // The console has its own sentence.
            let has_note = answer.body.contains("\"note\":\"keys are given by id");
            assert_eq!(has_note, !is_shown && !page.contains("/ui/"), "{page}");
        }
    }
    let probe = nginx.get_with("/open/metrics", "Host: other.example\r\n");
    assert_eq!(probe.status, 200);
}

#[test]
fn commands_work_behind_a_password() {
    let nginx = denying("ann", "");
    let reset = |login: &str| {
        let url = format!("http://{login}127.0.0.1:{}/guarded", nginx.port);
        let mut command = Command::new(program("gabiond"));
        command.args(["reset", "api", "ann", "--member", &url, "--token-file"]);
        command.arg(nginx.folder.0.join("token")).output().unwrap()
    };
    let refusal = String::from_utf8(reset("").stderr).unwrap();
    refusal.assert_contains("USER:PASSWORD@");
    let unencoded = String::from_utf8(reset("oncall:hid/den@").stderr).unwrap();
    assert!(unencoded.contains("%2F") && !unencoded.contains("hid/"));
    let done = reset("oncall:p%40ss@");
    assert!(done.status.success(), "{done:?}");
    assert_eq!(nginx.get("/?user=ann").status, 200);
}

// spec: ban-23
#[test]
fn no_command_puts_a_credential_into_a_log() {
    let nginx = denying(
        SECRET,
        "access_log DIR/urls.log combined if=$uri_is_admin;
        map $uri $uri_is_admin { ~^/open/ 1; }",
    );
    let member = format!("http://127.0.0.1:{}/open", nginx.port);
    let commands = [
        ("denied --key KEY", "user=KEY"),
        ("explain app user=KEY", "OVER_LIMIT"),
        ("usage api KEY", "KEY"),
        ("reset api --entry user=KEY", "the key was reset"),
        ("exempt api KEY --for 1h", "is exempt"),
        ("ban api KEY --for 1h --reason leaked:KEY", "is banned"),
        ("ban 203.0.113.7 --yes --for 1h --reason KEY", "is banned"),
    ];
    for (line, expected) in commands {
        let mut command = Command::new(program("gabiond"));
        command.args(line.replace("KEY", SECRET).split(' '));
        command.args(["--member", &member, "--token-file"]);
        let output = command.arg(nginx.folder.0.join("token")).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        let printed = String::from_utf8(output.stdout).unwrap();
        printed.assert_contains(&expected.replace("KEY", SECRET));
    }
    let urls = || std::fs::read_to_string(nginx.folder.0.join("urls.log")).unwrap();
    wait_for("every URL", || urls().lines().count() == commands.len());
    nginx.log_line("leaked:***");
    nginx.log_line("203.0.113.7");
    for log in [urls(), nginx.log()] {
        assert!(!log.contains(SECRET), "{log}");
    }
}
