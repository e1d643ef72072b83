//! The warnings about limits that apply nowhere or are lost in a redirect.
//! Where requests can show the mistake, a warning is expected exactly if they do. spec: pol-25

use super::*;
use crate::adapter::stream::file;
use crate::common::server::{AssertText as _, Nginx, site, tcp_port, whole_file_check};

const LISTEN: &str = "listen 127.0.0.1:PORT;";

#[test]
fn a_rule_or_zone_that_nothing_applies_is_reported() {
    let unnamed = "nginx.conf:11 limits nobody, because no server or location applies it";
    let replaced = "because each location replaces the directive that names it";
    for (http, server, part) in [
        ("", "gabion_limit b;", unnamed),
        ("", "gabion_limit a b;", ""),
        ("gabion_limit a b;", "", ""),
        ("", "gabion_limit a; location /b { gabion_limit b; }", ""),
        (
            "",
            "gabion_limit a; location / { gabion_limit b; }",
            replaced,
        ),
        ("gabion_limit a;", "gabion_limit b;", replaced),
        (
            "",
            "gabion_limit b; location /a { gabion off; gabion_limit a; }",
            replaced,
        ),
        (
            "gabion_limit a b; gabion_limit_rule c $uri rate=1r/s mode=disabled;",
            "",
            "",
        ),
        (
            "gabion_limit a b; gabion_limit_req_zone $uri zone=q:1m rate=1r/s;",
            "",
            "write gabion_limit_req zone=q",
        ),
        (
            "gabion_limit a b; gabion_limit_conn_zone $uri zone=a:1m;",
            "",
            "write gabion_limit_conn a NUMBER",
        ),
        (
            "gabion_limit a b; gabion_limit_conn_zone $uri zone=a:1m;",
            "gabion_limit_conn a 1;",
            "",
        ),
    ] {
        let rules = "gabion_limit_rule a $uri rate=1r/s; gabion_limit_rule b $uri rate=1r/s;";
        expect(
            &format!("gabion_limit_zone zone=z:1m; {rules} {http} server {{ {LISTEN} {server} }}"),
            part,
        );
    }
}

#[test]
fn a_flag_that_selects_by_a_key_that_its_rule_lacks_is_reported() {
    for (key, by, part) in [
        ("$arg_k", "", ""),
        ("$arg_k", "by=arg_k", ""),
        ("user:$arg_k", "by=user", ""),
        ("user:$arg_k", "by=arg_k", "name one of these keys: user"),
        ("$arg_k", "by=$arg_k", "has no key $arg_k"),
    ] {
        let http = format!(
            "gabion_flag f default=90% {by}; gabion_limit_rule a {key} rate=9r/d if_flag=f;"
        );
        let location = "location /a { gabion_limit a; empty_gif; }";
        expect(
            &format!("gabion_limit_zone zone=z:1m; {http} server {{ {LISTEN} {location} }}"),
            part,
        );
        let nginx = Nginx::start("1", &site(&http, location));
        let mut replies = (0..20).map(|n| nginx.get(&format!("/a?k={n}")));
        let is_limited = replies.any(|reply| reply.header("X-RateLimit-Limit").is_some());
        assert_eq!(is_limited, part.is_empty(), "{key} {by}");
    }
}

#[test]
fn a_policy_s_other_domain_is_reported_unless_a_peer_may_apply_it() {
    for (gossip, server, part) in [
        ("", "gabion_domain login;", "logins.yaml:4"),
        (GOSSIP, "gabion_domain login;", ""),
        ("", "gabion_domain login; gabion_limit successes;", ""),
        (
            "",
            "",
            "add gabion_domain login to a server (the first is rule failures at",
        ),
    ] {
        let http = format!("gabion_limit_zone zone=z:1m; gabion_rules_file logins.yaml; {gossip}");
        expect(&format!("{http} server {{ {LISTEN} {server} }}"), part);
    }
}

#[test]
fn stream_reports_an_unapplied_rule() {
    for (server, part) in [
        ("", "limits nobody"),
        ("gabion_limit a; limit_conn c 1;", ""),
        ("gabion_limit a;", ""),
    ] {
        let blocks = format!(
            "stream {{ gabion_limit_zone zone=z:1m; gabion_limit_rule a $remote_addr rate=9r/d;
               limit_conn_zone $remote_addr zone=c:1m;
               server {{ listen 127.0.0.1:{}; {server} return x; }} }}",
            tcp_port()
        );
        let (accepted, printed) = whole_file_check(&Folder::new(), &file(&blocks));
        assert!(accepted && printed.contains(part), "{printed}");
        assert_eq!(
            printed.contains("config_warning"),
            !part.is_empty(),
            "{printed}"
        );
    }
}

#[test]
fn a_redirect_gets_a_warning_exactly_if_it_drops_the_server_s_limit() {
    let exact = "location = /index.php { empty_gif; }";
    let pattern = r"location ~* [^/]\.(?:PHP|phar)(/|$) { empty_gif; }";
    let named = "location @app { empty_gif; }";
    let rewriting = format!("location @app {{ rewrite ^/(.*)$ /index.php?q=$1; }} {exact}");
    let owning = r"location ~ \.php$ { gabion_limit site; empty_gif; }";
    let shadowed = format!("location ^~ /index {{ gabion_limit site; empty_gif; }} {pattern}");
    for (api, target, is_dropped) in [
        ("try_files $uri /index.php?$args;", exact, true),
        ("try_files $uri /index.php$is_args$args;", pattern, true),
        ("try_files $uri @app;", named, true),
        ("try_files $uri @app;", &rewriting, true),
        ("try_files $uri /x.txt;", "", true),
        ("error_page 404 = @app;", named, true),
        ("index /index.php;", exact, true),
        ("try_files $uri /index.php;", owning, false),
        ("try_files $uri /index.php;", &shadowed, false),
        (
            "gabion_limit site; try_files $uri /index.php;",
            exact,
            false,
        ),
        ("if ($uri) { rewrite ^ /index.php last; }", exact, false),
        (
            "try_files $uri /index.php;",
            &format!("gabion_after_access site; {exact}"),
            false,
        ),
    ] {
        let http = site(
            "gabion_limit_rule site $host rate=9r/d; gabion_limit_rule api $host rate=9r/d;",
            &format!("gabion_limit site; location /api/ {{ gabion_limit api; {api} }} {target}"),
        );
        expect(
            &http,
            if is_dropped {
                "to keep that limit, add site to it"
            } else {
                ""
            },
        );
        let nginx = Nginx::start("1", &http);
        assert_eq!(nginx.get("/api/").status, 200, "{api}");
        assert_eq!(
            nginx.count("site", "allowed"),
            u64::from(!is_dropped),
            "{api}"
        );
    }
}

#[test]
fn a_redirect_that_loses_nothing_is_not_reported() {
    let part = "replaces site slots of";
    for (server, api, part) in [
        ("index index.php;", "gabion_limit api;", part),
        ("error_page 404 = /index.php;", "gabion_limit api;", part),
        (
            "index index.php;",
            "gabion_limit api; proxy_pass http://127.0.0.1:1;",
            "",
        ),
        ("error_page 502 /50x.html;", "gabion_limit api;", ""),
        ("error_page 429 = /index.php;", "gabion_limit api;", ""),
        (
            "error_page 404 https://a.example/;",
            "gabion_limit api;",
            "",
        ),
        ("", "gabion_limit api; try_files $uri =404;", ""),
        ("", "gabion_limit api; try_files $uri /api/main;", ""),
        (
            "location @gone { return 410; }",
            "gabion_limit api; try_files $uri @gone;",
            "",
        ),
        ("", "gabion_limit off; try_files $uri /index.php;", ""),
        ("", "gabion_limit slots; try_files $uri /index.php;", ""),
    ] {
        let http = site(
            "gabion_limit_rule site $host rate=9r/d; gabion_limit_rule api $host rate=9r/d;
             gabion_limit_rule slots $host concurrency=1;",
            &format!(
                r"gabion_limit site api slots; {server} location /api/ {{ {api} }}
                  location ~ \.php$ {{ empty_gif; }}"
            ),
        );
        expect(&http, part);
    }
}

#[test]
fn a_redirect_that_drops_the_server_s_domain_is_reported() {
    let folder = Folder::new();
    let rule = |name| {
        format!("- {{name: {name}, domain: {name}, match: request, descriptors: [], rate: 1r/s}}")
    };
    folder.write(
        "policy.yaml",
        &format!("limits:\n{}\n{}", rule("site"), rule("api")),
    );
    let server = "gabion_domain site; location /api/ { gabion_domain api; try_files $uri /x.txt; }";
    let (_, printed) = check_in(&folder, &site("gabion_rules_file policy.yaml;", server));
    printed.assert_contains("write gabion_domain site in the target's own location");
}
