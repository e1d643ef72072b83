//! What `nginx -t` reports or refuses: misread templates, keys that cannot be shared, and missing
//! prefixes.

mod misplaced;

use crate::common::server::{Folder, Nginx, check_in, site};

const GOSSIP: &str = "gabion_gossip_bind 127.0.0.1:0;";

const LOGINS: &str = "limits:
- {name: failures, domain: login, match: request, descriptors: [], rate: 2r/h,
   charge: {after: response, status: [401]}}
- {name: successes, domain: paid, match: request, descriptors: [], rate: 2r/h,
   charge: {after: response, status: [2xx]}}";

/// The module's warnings, without repetitions.
fn warnings(http: &str) -> Vec<String> {
    let folder = Folder::new();
    folder.write(
        "conf.d/a.conf",
        "# map $a $b {\nmap $uri $included { include values; }",
    );
    folder.write("values", "default \"a;${pid}\";");
    folder.write("app.conf", "location /app { empty_gif; }");
    folder.write("logins.yaml", LOGINS);
    let (_, printed) = check_in(&folder, &format!("include conf.d/*.conf; {http}"));
    let lines = printed.lines().filter(|line| line.contains("[warn]"));
    let texts = lines.filter_map(|line| Some(line.split_once("gabion: ")?.1.to_owned()));
    Vec::from_iter(std::collections::BTreeSet::from_iter(texts))
}

#[track_caller]
fn expect(http: &str, part: &str) {
    let found = warnings(http);
    let expected = usize::from(!part.is_empty());
    let is_right = found.len() == expected && found.iter().all(|line| line.contains(part));
    assert!(is_right, "{http}: {found:?}");
}

#[test]
fn a_shared_key_that_means_nothing_on_another_instance_is_reported() {
    let variables = "map $http_a $mapped { default $connection; } map $uri $twice { a x$mapped; }
        map $pid $captured { ~(?<d>.)$ $d; } geo $connection_requests $placed { default 0; }
        map $connection_requests $first { 1 $remote_addr; } split_clients $pid $half { 50% a; }
        server { set $assigned '$host $Connection'; }";
    for (key, part) in [
        ("$connection", "$connection,"),
        ("${remote_addr}_$pid", "$pid,"),
        ("$twice", "$connection,"),
        ("$captured", "$pid,"),
        ("$placed", "$connection_requests,"),
        ("$half", "$pid,"),
        ("$assigned", "$connection,"),
        ("$included", "$pid,"),
        ("$first", ""),
        ("$hostname$connection", ""),
        ("$remote_addr", ""),
    ] {
        for (limit, exact) in [
            (
                format!("gabion_limit_req_zone {key} zone=z:1m rate=1r/s"),
                "exact",
            ),
            (
                format!("gabion_limit_zone zone=z:1m; gabion_limit_rule z k:{key} rate=1r/s"),
                "pace=exact",
            ),
        ] {
            expect(&format!("{GOSSIP} {variables} {limit} {exact};"), part);
            // Without a need for owners, such a limit is local.
            expect(&format!("{GOSSIP} {variables} {limit};"), "");
        }
    }
}

#[test]
fn a_key_that_means_nothing_on_another_instance_is_not_shared() {
    let rules = "gabion_limit_rule pid $pid rate=500r/w; gabion_limit_rule all $host rate=500r/w;";
    let locations = "location / { gabion_limit pid all; empty_gif; }";
    let nginx = Nginx::start("1", &site(&format!("{GOSSIP} {rules}"), locations));
    let is_local = ["pid", "all"].map(|name| nginx.rule(name)["local"] == true);
    assert_eq!(is_local, [true, false]);
}

#[test]
fn a_directive_that_missed_the_prefix_is_reported_with_its_line() {
    let ours = "gabion_limit_req_zone $uri zone=z:1m rate=1r/s;";
    let theirs = "limit_req_zone $uri zone=old:1m rate=1r/s;";
    let check = |http: &str, location: &str, part| {
        expect(
            &format!("{ours}\n{http}\nserver {{ location / {{ {location} }} }}"),
            part,
        );
    };
    let limit = "gabion_limit_req zone=z;";
    check(
        "limit_req_dry_run on;",
        limit,
        "nginx.conf:12 lacks the gabion_ prefix",
    );
    check("limit_req_status 429;", limit, "\"limit_req_status\" at");
    check(
        limit,
        "limit_req_log_level warn;",
        "\"limit_req_log_level\" at",
    );
    check(
        "gabion_limit_req_dry_run off;",
        &format!("{limit} limit_req_dry_run on;"),
        "dry_run",
    );
    check(
        "log_format a $limit_req_status;",
        limit,
        "\"$limit_req_status\" at",
    );
    check("", "limit_req zone=z;", "\"limit_req\" at");
    check(
        theirs,
        "gabion_limit_req zone=old;",
        "\"limit_req_zone\" at",
    );
    check(
        &format!("{GOSSIP} {theirs}"),
        "limit_req zone=old;",
        "it is not shared",
    );
    // Both limiters side by side, each with its settings.
    check(
        "limit_req_status 429; gabion_limit_req_status 429;",
        limit,
        "",
    );
    check(
        theirs,
        &format!("{limit} limit_req zone=old; limit_req_dry_run on;"),
        "",
    );
    check(
        "# limit_req_dry_run on;\nadd_header A 'limit_req_status 429;';",
        limit,
        "",
    );
}

#[test]
fn a_pattern_that_cannot_match_is_a_warning() {
    let folder = Folder::new();
    let rule = "{name: r, domain: d, match: request, rate: 1r/s, descriptors: [], \
        only_if: [{path: ['^/users/[0-9]+$']}]}";
    folder.write("rules.yaml", &format!("limits: [{rule}]"));
    let (accepted, printed) = check_in(
        &folder,
        "gabion_limit_zone zone=z:1m; gabion_rules_file rules.yaml;",
    );
    let warns = |line: &str| line.contains("[warn]") && line.contains("^/users/");
    assert!(accepted && printed.lines().any(warns), "{printed}");
}

#[test]
fn gossip_without_a_rule_is_reported() {
    expect(GOSSIP, "there are no rules");
    expect("", "");
}

#[test]
fn a_variable_that_has_no_value_yet_is_reported() {
    let check = |rule: &str, location: &str, part| {
        let http = format!(
            "gabion_limit_zone zone=z:1m; gabion_limit_rule r {rule} rate=9r/s;
             map $upstream_http_x_user $user {{ default $remote_addr; }}
             map $account $plan {{ default free; }}
             server {{ auth_request_set $account $upstream_http_x_account;
                 location /a {{ gabion_limit r; {location} }} }}"
        );
        expect(&http, part);
    };
    check("$status", "", "reads $status before there is a response");
    check("$user", "", "reads $upstream_http_x_user before");
    check("$user", "internal;", "");
    check("$request_body", "", "before nginx reads the body");
    check("$remote_addr cost=$user", "", "add reserve=");
    check("$remote_addr cost=$user reserve=1", "", "");
    check("$remote_addr cost=$user charge=response", "", "");
    check("$plan", "auth_request /b;", "");
    check("$plan", "auth_request /b; gabion_after_access r;", "");
}

#[test]
fn a_limit_that_no_request_reaches_is_reported() {
    for (location, part) in [
        ("return 200;", "is skipped, because the return at"),
        ("rewrite ^ /index.php last;", "because the rewrite at"),
        ("rewrite ^/a(.*)$ /index.php?q=$1 last;", "move the limit"),
        ("if (!-e $request_filename) { rewrite ^ /b last; }", "move"),
        ("rewrite ^ /b permanent;", "try_files /none @answer"),
        ("rewrite ^ /index.php break;", ""),
        ("rewrite ^/a/old /a/new last;", ""),
        ("if ($arg_a) { return 204; }", ""),
        ("if ($arg_a) { break; } return 204;", ""),
    ] {
        let http = format!(
            "gabion_limit_zone zone=z:1m; gabion_limit_rule r $remote_addr rate=9r/s;
             server {{ location /a {{ gabion_limit r; {location} }} }}"
        );
        expect(&http, part);
    }
}

#[test]
fn a_ban_that_one_client_brings_on_all_is_reported() {
    let part = "one client can lock out all others";
    for (key, part) in [("$host", part), ("$host $remote_addr", "")] {
        let rule = format!("gabion_limit_rule r {key} rate=9r/s ban=1m");
        expect(&format!("gabion_limit_zone zone=z:1m; {rule};"), part);
    }
}

#[test]
fn a_server_that_answers_by_itself_and_a_policy_that_nothing_applies_are_reported() {
    let rule = "gabion_limit_zone zone=z:1m; gabion_limit_rule r $remote_addr rate=9r/s;";
    for (server, part) in [
        ("gabion_limit r; return 200;", "because the return at"),
        ("gabion_limit r; rewrite ^ /index.php last;", ""),
        (
            "location = /a { gabion_limit r; rewrite ^/a$ /b last; }",
            "rewrite",
        ),
    ] {
        expect(&format!("{rule} server {{ {server} }}"), part);
    }
    let folder = Folder::new();
    let policy = "limits: [{name: p, domain: d, match: request, descriptors: [], rate: 1r/s}]";
    folder.write("policy.yaml", policy);
    let (_, printed) = check_in(&folder, &format!("{rule} gabion_rules_file policy.yaml;"));
    assert!(printed.contains("add gabion_domain d"), "{printed}");
}

const MAPS: &str = "geo $office { default 0; 10.0.0.0/8 1; }
    geo $side { default outer; 10.0.0.0/8 inner; }
    map $uri $is_static { default 0; ~css$ 1; } map $uri $is_api { ~^/api 1; }
    map $request_method $kind { default read; POST write; }
    map $request_method $is_write { default yes; GET no; }
    map $uri $price { default 1; /a $arg_n; } map $uri $kilo { default 1; /a 2k; }";

/// Expects one warning about these directives, with their line, or none if `part` is empty.
#[track_caller]
fn expect_in(directives: &str, part: &str) {
    let http = format!("{directives}\n{MAPS} gabion_limit_zone zone=z:1m;");
    assert!(
        crate::common::server::check(&http).0,
        "{directives} does not load"
    );
    expect(&http, part);
    for warning in warnings(&http) {
        assert!(warning.contains("nginx.conf:11"), "{warning}");
    }
}

/// Expects that `nginx -t` refuses these directives, and names their line.
#[track_caller]
fn expect_error(directives: &str, part: &str) {
    let http = format!("{directives}\n{MAPS} gabion_limit_zone zone=z:1m;");
    let (accepted, printed) = crate::common::server::check(&http);
    let is_error = |line: &str| {
        line.contains("[emerg]") && line.contains("nginx.conf:11, it ") && line.contains(part)
    };
    assert!(!accepted && printed.lines().any(is_error), "{printed}");
}

/// A rule with these further words, in a server with the directives `others`.
fn rule_with(words: &str, others: &str) -> String {
    format!(
        "gabion_limit_rule r $remote_addr rate=9r/s {words}; server {{ gabion_limit r; {others} }}"
    )
}

#[track_caller]
fn expect_of_rule(words: &str, others: &str, part: &str) {
    expect_in(&rule_with(words, others), part);
}

#[test]
fn a_condition_that_is_always_true_is_refused() {
    for (condition, part) in [
        ("$remote_addr=10.0.0.1", "\"=10.0.0.1\" is text"),
        ("$request_method!=GET", "\"!=GET\" is text"),
        ("$http_a,$http_b", "\",\" is text"),
        ("$http_a||$http_b", "\"||\" is text"),
        ("!$office", "\"!\" is text"),
        ("$uri~^/api", "\"~^/api\" is text"),
        ("\"$office\"", "is always true"),
        ("$request_method", "$request_method is never empty"),
        ("$http_x-trusted", "write $http_x_trusted"),
        ("$http_x_is-trusted", "\"-trusted\" is text"),
    ] {
        for option in ["only_if", "except_if"] {
            expect_error(&rule_with(&format!("{option}={condition}"), ""), part);
        }
    }
}

#[test]
fn a_condition_that_only_seems_always_true_is_a_warning() {
    for (condition, part) in [
        ("$office$is_static", "joins false values into \"00\""),
        ("$kind", "$kind is never empty"),
        ("$side", "$side is never empty"),
        ("$host", "$host is never empty"),
        ("$office", ""),
        ("${is_write}", ""),
        ("$http_a$http_b", ""),
        ("$office$is_api", ""),
    ] {
        for option in ["only_if", "except_if"] {
            expect_of_rule(&format!("{option}={condition}"), "", part);
        }
    }
}

#[test]
fn a_name_that_nginx_cuts_short_is_refused_unless_it_may_be_whole() {
    type Expect = fn(&str, &str);
    let error: Expect = expect_error;
    let loads: Expect = expect_in;
    for (key, in_limit, in_definition, part) in [
        ("$http_x-api-key", error, error, "write $http_x_api_key,"),
        ("$host:$HTTP_X-User", error, error, "reads $HTTP_X,"),
        ("$cookie_connect.sid", error, loads, "from $http_cookie"),
        ("$arg_user-id", error, loads, "reads $arg_user,"),
        ("$http_x_user-login", loads, loads, "reads $http_x_user,"),
        ("$http_host-api", loads, loads, "reads $http_host,"),
        ("${http_x}-user", loads, loads, ""),
        ("$http_a-$http_b", loads, loads, ""),
        ("$remote_addr-api", loads, loads, ""),
    ] {
        in_limit(&rule_with(&format!("k:{key}"), ""), part);
        in_limit(&format!("gabion_limit_conn_zone {key} zone=c:1m;"), part);
        in_definition(&rule_with("k:$own", &format!("set $own {key};")), part);
        let zone = "gabion_limit_req_zone $own zone=q:1m rate=1r/s;";
        in_definition(&format!("{zone} map {key} $own {{ a b; }}"), part);
        in_definition(&format!("{zone} map $uri $own {{ a {key}; }}"), part);
    }
    // No limit reads this one.
    expect_in("map $http_x-user $own { a b; }", "");
}

#[test]
fn a_forgotten_dollar_sign_is_reported() {
    for (text, part) in [
        ("http_x_user", "use $http_x_user"),
        ("X-Api-Key", "use $http_x_api_key"),
        ("binary_remote_addr", "use $binary_remote_addr"),
        ("host", "use $host"),
        ("kind", "use $kind"),
        ("free", ""),
        ("all_users", ""),
    ] {
        expect_in(&format!("gabion_bind user {text};"), part);
        let zone = format!("gabion_limit_req_zone {text} zone=q:1m rate=1r/s;");
        expect_in(&zone, part);
        expect_of_rule(&format!("k:\"{text}\""), "", part);
        expect_of_rule(&format!("fallback={text}"), "", part);
    }
    let zone = "gabion_limit_req_zone $own zone=q:1m rate=1r/s;";
    for (map, part) in [
        ("http_x_user $own { a b; }", "use $http_x_user"),
        ("$office $own { 1 ''; 0 remote_addr; }", "use $remote_addr"),
        ("$office $own { default host; }", ""),
    ] {
        expect_in(&format!("{zone} map {map}"), part);
    }
}

#[test]
fn a_cost_that_is_never_a_number_is_refused() {
    for (words, part) in [
        ("cost=$arg_n*2", "does no arithmetic"),
        ("reserve=$arg_a+$arg_b", "does no arithmetic"),
        ("cost=$request_method", "is never a number"),
    ] {
        expect_error(&rule_with(words, ""), part);
    }
}

#[test]
fn a_cost_that_may_be_no_number_or_is_read_too_early_is_reported() {
    let late = "cost=$own charge=response";
    let copy = "set $own $upstream_http_x_tokens;";
    for (words, others, part) in [
        ("cost=$kilo", "", "can be \"2k\""),
        ("cost=$request_length", "", "counts only the header"),
        ("reserve=$request_length", "", "counts only the header"),
        ("cost=$own", "set $own $request_length;", "only the header"),
        (late, copy, "name it in the limit itself"),
        (late, &format!("location /a {{ internal; {copy} }}"), ""),
        ("cost=$request_length charge=response", "", ""),
        ("cost=$content_length", "", ""),
        ("cost=${arg_n}000", "", ""),
        ("cost=$price", "", ""),
    ] {
        expect_of_rule(words, others, part);
    }
}

#[test]
fn a_dry_run_that_covers_only_limits_of_another_kind_is_reported() {
    let zones = "gabion_limit_rule r $uri rate=9r/s; gabion_limit_conn_zone $uri zone=c:1m; \
        gabion_limit_req_zone $uri zone=q:1m rate=1r/s; limit_req_zone $uri zone=n:1m rate=1r/s;";
    let ours = "gabion_limit_req_dry_run on;";
    let theirs = "limit_req_dry_run on;";
    for (server, location, part) in [
        (ours, "gabion_limit r;", "add dry_run to its rules"),
        (theirs, "gabion_limit r;", "add dry_run to its rules"),
        ("gabion_limit r;", ours, "not the gabion_limit at"),
        (ours, "gabion_limit_conn c 1;", "gabion_limit_conn_dry_run"),
        (ours, "limit_req zone=n;", "use limit_req_dry_run"),
        (ours, "gabion_limit_req zone=q; gabion_limit r;", ""),
        (theirs, "limit_req zone=n; gabion_limit r;", ""),
        (ours, "gabion_limit_req_dry_run off; gabion_limit r;", ""),
        (
            "gabion_limit r;",
            "gabion_status; limit_conn_dry_run on;",
            "",
        ),
        (ours, "gabion_limit off;", ""),
        (ours, "gabion off; gabion_limit r;", ""),
    ] {
        let server = format!("server {{ {server} location / {{ {location} }} }}");
        expect_in(&format!("{zones} {server}"), part);
    }
}

#[test]
fn a_limit_around_nothing_but_an_admin_or_status_location_is_reported() {
    let idle = "does not apply to the gabion_admin at";
    let admin = "location /a/b/ { gabion_admin; }";
    for (server, part) in [
        ("LIMIT ADMIN", idle),
        ("LIMIT root /; location / { gabion_admin; }", idle),
        ("root /; location /a/ { LIMIT ADMIN }", idle),
        ("LIMIT ADMIN location = /s { gabion_status; }", idle),
        ("LIMIT ADMIN root /;", ""),
        ("LIMIT ADMIN auth_basic a;", ""),
        ("LIMIT ADMIN include app.conf;", ""),
        ("LIMIT ADMIN location /files/ { }", ""),
        ("LIMIT ADMIN try_files $uri =404;", ""),
        ("LIMIT location / { gabion_admin; LIMIT }", ""),
        ("LIMIT location / { gabion_status; empty_gif; }", ""),
        ("location /a/ { LIMIT ADMIN empty_gif; }", ""),
        ("location /a/ { LIMIT ADMIN gabion_status; }", ""),
    ] {
        let server = server
            .replace("LIMIT", "gabion_limit r;")
            .replace("ADMIN", admin);
        let http = format!(
            "gabion_limit_zone zone=z:1m; gabion_limit_rule r $uri rate=9r/s;
             server {{ server_name a; {server} }}"
        );
        expect(&http, part);
    }
}
