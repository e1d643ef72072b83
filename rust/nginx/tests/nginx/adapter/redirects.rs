//! Policy state across internal redirects.

use crate::common::server::Nginx;

#[test]
fn exemptions_and_pending_charges_survive_a_redirect() {
    let policy = "limits:
- {name: all, domain: d, match: request, descriptors: [], rate: 9r/w,
   except_if: [{path: [/health, /login]}]}
- {name: user, domain: d, match: request, descriptors: [{key: http_user}], rate: 9r/w}
- {name: late, domain: d, match: request, descriptors: [], rate: 9r/w,
   only_if: [{path: [/login, /limited]}], charge: {after: response, status: ['200']}}";
    let http = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
        gabion_limit_rule app $remote_addr rate=2r/w;
        server { listen 127.0.0.1:PORT; root DIR/html; gabion_domain d;
            location = /state { gabion off; gabion_status; }
            location = /health { try_files /none /x.txt; }
            location = /login { try_files /none /limited; }
            location = /limited { gabion_limit app; empty_gif; } }";
    let folder = crate::common::server::Folder::new();
    folder.write("policy.yaml", policy);
    let nginx = Nginx::start_in(folder, "1", http);
    assert_eq!(nginx.statuses("/health", 10), [200; 10]);
    assert_eq!(nginx.count("user", "empty_key"), 10, "once a request");
    assert_eq!(nginx.get("/login").all("RateLimit-Name"), ["app"]);
    assert_eq!(nginx.statuses("/login", 2), [200, 429]);
    assert_eq!(nginx.count("late", "charged"), 2);
    assert_eq!(nginx.count("all", "passed"), 0);
}

const SITE: &str = "gabion_limit_zone zone=z:1m; gabion_limit_rule general $remote_addr rate=99r/w;
    gabion_limit_rule app $remote_addr rate=2r/w;
    gabion_limit_rule keyed $set_in_app rate=3r/w;
    server { listen 127.0.0.1:PORT; root DIR/html; set $set_in_app '';
        location = /state { gabion_status; } location / { LIMITS; try_files $uri @app; }
        location @app { set $set_in_app a; gabion_limit TARGET; try_files /x.txt =404; } }";

#[test]
fn each_rule_meets_a_redirected_request_once() {
    for (limits, target, admitted) in [
        ("gabion_limit general", "app", 2),
        ("gabion_limit general", "general app", 2),
        ("gabion_limit general app", "general app", 2),
        ("gabion_limit general keyed", "general keyed", 3),
        (
            "gabion_after_access on; gabion_limit general",
            "general app",
            2,
        ),
        (
            "gabion_limit general",
            "general app; gabion_after_access on",
            2,
        ),
    ] {
        let nginx = Nginx::start(
            "1",
            &SITE.replace("LIMITS", limits).replace("TARGET", target),
        );
        for left in (0..admitted).rev() {
            let expected = format!("200 | X-RateLimit-Remaining: {left}");
            nginx.expect("/page", "", &expected);
        }
        assert_eq!(nginx.get("/page").status, 429, "{limits}, {target}");
        let decided = nginx.count("general", "passed");
        assert_eq!(decided, admitted + 1, "{limits}, {target}");
    }
}

#[test]
fn a_failure_is_charged_although_its_error_page_is_rejected() {
    let policy = "limits: [{name: login, domain: d, match: request, descriptors: [], rate: 9r/w,
        charge: {after: response, status: [403]}}]";
    let http = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
        gabion_limit_rule pages $remote_addr rate=1r/w;
        server { listen 127.0.0.1:PORT; root DIR/html; location = /state { gabion_status; }
            location = /login { gabion_domain d; deny all; error_page 403 /x.txt; }
            location = /x.txt { gabion_limit pages; } }";
    let folder = crate::common::server::Folder::new();
    folder.write("policy.yaml", policy);
    let nginx = Nginx::start_in(folder, "1", http);
    assert_eq!(nginx.statuses("/login", 3), [403, 429, 429]);
    assert_eq!(nginx.count("login", "charged"), 3);
}

#[test]
fn a_rule_whose_key_is_always_empty_is_reported_once() {
    let http = SITE.replace("LIMITS", "gabion_limit general keyed");
    let nginx = Nginx::start("1", &http.replace("TARGET", "off").replace("99r", "999r"));
    assert_eq!(nginx.statuses("/x.txt", 150), [200; 150]);
    let line = "rule keyed has limited none of its first 100 requests";
    assert_eq!(nginx.log().matches(line).count(), 1, "{}", nginx.log());
    let last_match = |rule| nginx.rule(rule)["last_match_unix_s"].as_u64();
    assert_eq!(last_match("keyed"), None);
    assert!(last_match("general") > Some(1_700_000_000));
}

#[test]
fn a_rule_keeps_its_last_match_when_its_zone_is_replaced() {
    let http = SITE
        .replace("LIMITS", "gabion_limit general")
        .replace("TARGET", "off");
    let nginx = Nginx::start("1", &http);
    assert_eq!(nginx.statuses("/x.txt", 1), [200]);
    let last_match = || nginx.rule("general")["last_match_unix_s"].as_u64().unwrap();
    let before = last_match();
    nginx.reload(&format!("gabion_limit_rule more $host rate=1r/s; {http}"));
    assert_eq!(last_match(), before);
}

/// `site` allows one request. `FIRST` is the content of the location that redirects.
const REPLACING: &str = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
    gabion_limit_rule site $remote_addr rate=1r/w; gabion_limit_rule api $remote_addr rate=99r/w;
    gabion_limit_rule keyed $http_key rate=99r/w; gabion_limit_rule slot $remote_addr concurrency=9;
    gabion_limit_rule trial $remote_addr rate=99r/w mode=dry_run;
    gabion_limit_rule free $remote_addr rate=99r/w cost=0;
    gabion_limit_rule bytes $remote_addr rate=9999r/w charge=response cost=$body_bytes_sent;
    server { listen 127.0.0.1:PORT; root DIR/html; SERVER;
        location = /accel { gabion off; add_header X-Accel-Redirect /page; return 204; }
        location /api { FIRST; }
        location = /hop { try_files /none /page; }
        location = /page { empty_gif; }
        location @page { try_files /x.txt =404; }
        location /own { gabion_limit site; if ($uri ~ if) { set $branch 1; } }
        location /tree { gabion_limit site; location /tree/leaf { empty_gif; } } }";

/// The statuses of two requests.
fn after_replacing(server: &str, first: &str) -> Vec<u16> {
    let folder = crate::common::server::Folder::new();
    let policy = "limits:
- {name: small, domain: small, match: request, descriptors: [], rate: 1r/w}
- {name: large, domain: large, match: request, descriptors: [], rate: 99r/w}
- {name: bucket, domain: bucket, match: request, descriptors: [], rate: 99r/w, burst: 9,
   tiers: {by: method, rates: {GET: unlimited}}}
- {name: window, domain: window, match: request, descriptors: [], rate: 99r/w,
   tiers: {by: method, rates: {GET: unlimited}}}
- {name: failures, domain: logins, match: request, descriptors: [], rate: 99r/w,
   charge: {after: response, status: [401]}}";
    folder.write("policy.yaml", policy);
    folder.write("html/own-if", "x");
    folder.write("html/own", "x");
    let http = REPLACING.replace("SERVER", server).replace("FIRST", first);
    Nginx::start_in(folder, "1", &http).statuses("/api/", 2)
}

#[test]
fn a_target_does_not_regain_the_inherited_rules_that_were_replaced() {
    for redirect in [
        "try_files /none /page",
        "try_files /none @page",
        "try_files /none /hop",
        "try_files /none /x.txt",
        "error_page 404 = /page",
        "index /page",
        "proxy_pass http://127.0.0.1:PORT/accel$is_args",
        "gabion_after_access on; try_files /none /page",
    ] {
        let first = format!("gabion_limit api; {redirect}");
        let statuses = after_replacing("gabion_limit site", &first);
        assert_eq!(statuses, [200; 2], "{redirect}");
    }
    for (server, limits) in [
        ("gabion_domain small", "gabion_domain large"),
        ("gabion_domain small", "gabion_domain bucket"),
        ("gabion_domain small", "gabion_domain window"),
        (
            "gabion_limit site; gabion_after_access on",
            "gabion_limit api",
        ),
        ("gabion_domain small", "gabion_domain off; gabion_limit api"),
        ("gabion_limit site", "gabion_limit off; gabion_domain large"),
    ] {
        let first = format!("{limits}; try_files /none /page");
        assert_eq!(after_replacing(server, &first), [200; 2], "{limits}");
    }
}

#[test]
fn a_target_applies_its_own_rules_and_those_that_nothing_was_charged_for() {
    for (limits, target) in [
        ("gabion_limit api", "/own"),
        ("gabion_limit api", "/own-if"),
        ("gabion_limit api", "/tree/leaf"),
        ("gabion off", "/page"),
        ("gabion_limit off", "/page"),
        ("gabion_limit keyed", "/page"),
        ("gabion_limit trial", "/page"),
        ("gabion_limit slot", "/page"),
        ("gabion_limit free", "/page"),
        ("gabion_limit failures", "/page"),
        ("gabion_limit bytes", "/page"),
    ] {
        let first = format!("{limits}; try_files /none {target}");
        let statuses = after_replacing("gabion_limit site", &first);
        assert_eq!(statuses, [200, 429], "{first}");
    }
}

#[test]
fn a_charge_before_access_checks_replaces_no_rule_that_waits_for_them() {
    let server = "gabion_limit site; gabion_after_access site";
    let first = "gabion_limit api; try_files /none /page";
    assert_eq!(after_replacing(server, first), [200, 429]);
}

#[test]
fn a_rule_that_the_first_location_names_too_is_not_replaced() {
    for (server, limits) in [
        (
            "gabion_limit site",
            "gabion_limit api site; gabion_after_access site",
        ),
        (
            "gabion_domain small",
            "gabion_limit api; gabion_domain small; gabion_after_access small",
        ),
    ] {
        let first = format!("{limits}; deny all; error_page 403 = /page");
        assert_eq!(after_replacing(server, &first), [200, 429], "{limits}");
    }
}

#[test]
fn a_rule_that_both_locations_inherit_replaces_nothing() {
    for (server, limits) in [
        ("gabion_limit site; gabion_domain large", "gabion_limit off"),
        (
            "gabion_limit site; gabion_domain large",
            "gabion_limit keyed",
        ),
        (
            "gabion_limit site; gabion_domain large",
            "gabion_limit trial",
        ),
        ("gabion_limit api; gabion_domain small", "gabion_domain off"),
    ] {
        let first = format!("{limits}; try_files /none /page");
        assert_eq!(after_replacing(server, &first), [200, 429], "{limits}");
    }
}

#[test]
fn policy_rules_match_the_clients_method_and_the_targets_path() {
    let policy = "limits:
- {name: reads, domain: d, match: request, descriptors: [], rate: 99r/w, only_if: [{method: GET}]}
- {name: pages, domain: d, match: request, descriptors: [], rate: 99r/w, only_if: [{path: /page}]}
- {name: query, domain: d, match: request, descriptors: [{key: arg_added}], rate: 99r/w}
- {name: tenant, domain: d, match: request, descriptors: [{key: tenant}], rate: 99r/w}
- {name: own, domain: e, match: request, descriptors: [], rate: 99r/w, only_if: [{path: /page}]}
- {name: writes, domain: e, match: request, descriptors: [], rate: 99r/w,
   only_if: [{method: POST}]}";
    let http = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
        server { listen 127.0.0.1:PORT; root DIR/html; gabion_domain d; set $tenant '';
            location = /state { gabion off; gabion_status; }
            location = /origin { gabion off; add_header X-Accel-Redirect /page?added=1;
                return 204; }
            location = /accel { proxy_pass http://127.0.0.1:PORT/origin; }
            location = /error { deny all; error_page 403 = /page?added=1; }
            location = /page { gabion_limit own writes; set $tenant a; empty_gif;
                add_header X-Seen '$request_method $uri $args'; } }";
    let folder = crate::common::server::Folder::new();
    folder.write("policy.yaml", policy);
    let nginx = Nginx::start_in(folder, "1", http);
    for path in ["/accel", "/error"] {
        let mut client = crate::http::Connection::open(nginx.port).expect("nginx listens");
        let response = client.request(&format!("POST {path}"), "").expect(path);
        assert_eq!(response.header("X-Seen"), Some("GET /page added=1"));
    }
    let rules = ["reads", "pages", "query", "tenant", "own", "writes"];
    let passed = rules.map(|rule| nginx.count(rule, "passed"));
    assert_eq!(passed, [0, 2, 2, 2, 2, 2]);
}
