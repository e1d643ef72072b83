//! The guides' configurations for nginx.

use std::net::SocketAddr;
use std::sync::mpsc::channel;

use gabion_envoy_e2e::doors::{Answer, wire};
use gabion_testkit::port::reserve;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{PATIENCE, wait_for};
use gabion_testkit::{Scratch, source_root, token};

use super::nginx_site::Nginx;
use super::page::{Block, blocks, per_day};
use super::traffic::*;
use crate::examples::common::replaced;
use crate::examples::sharing::assert_shared;
use crate::module::proxy::Backend;

blocks! {
    README: "README", "gabion_limit_rule";
    README_POLICY: "README", "limits:";
    FIRST: "nginx", "listen 8000";
    MEMBER_A: "nginx", "listen 8001";
    PEERS: "nginx", "10.0.0.7";
    EXACT: "nginx", "sign_ups";
    ANONYMOUS: "nginx", "$without_key";
    OUTSIDE: "nginx", "geo $internal";
    TRIAL: "nginx", "dry_run";
    LOCAL: "nginx", "$connection";
    LIMIT_REQ: "migrate-limit-req", "gabion_limit_req_zone";
    BAN: "bans", "gabion_limit_req_zone";
    REPORTS: "in-flight", "zone=addr";
    TOKENS: "in-flight", "reserve=4000";
    CONSOLE: "console", "gabion_admin";
    SUGGESTED: "replay", "mode=dry_run";
    COSTS: "reference/in-flight", "$body_bytes_sent";
    REDIRECT: "reference/nginx", "try_files";
    STREAM: "reference/nginx", "stream {";
    LOGIN: "login", "$remote_user";
    LOGIN_POLICY: "login", "login_account";
    LOGIN_STATUS: "reference/nginx", "$login_status";
    BASIC_POLICY: "login", "basic_account";
    FORM_POLICY: "login", "login_address";
    SHARED: "policies", "gabion_rules_file";
    SHARED_POLICY: "policies", "failed_logins";
    EMBEDDING: "embedding", "gabion_rules_file";
    EMBEDDING_POLICY: "embedding", "limits:";
    POD: "reference/helm", "gabion_rules_file";
    POD_POLICY: "kubernetes", "limits:";
}

const ZONE: &str = "gabion_limit_zone zone=gabion:1m;\n";
const ALICE: Headers = &[("x-api-key", "alice")];
const ALICE_QUERY: &str = "domain=nginx&descriptor=api_key=alice";

/// Runs a recipe, which needs a `gabion_limit_zone` beside it.
fn recipe(text: &str) -> (Nginx, Backend) {
    let backend = Backend::start();
    let nginx = Nginx::start(&format!("{ZONE}{text}"), backend.0.address());
    (nginx, backend)
}

fn with_policy(text: &str, file: &str, policy: Block) -> (Nginx, Backend) {
    let backend = Backend::start();
    let dir = Scratch::new();
    dir.file(file, &policy.text());
    (Nginx::start_in(dir, text, backend.0.address()), backend)
}

/// Replaces the guides' two hosts with `all`, of which this instance is `own`.
fn on_loopback(text: &str, own: SocketAddr, all: [SocketAddr; 2]) -> String {
    let peers = format!("{} {}", all[0], all[1]);
    let changes = [
        ("0.0.0.0:7946", &*own.to_string()),
        ("10.0.0.7:7946 10.0.0.8:7946", &peers),
    ];
    replaced(text.to_owned(), &changes)
}

/// A block with `limit_req`'s syntax, at the lowest rate that has.
fn slowly(block: Block) -> String {
    replaced(block.as_written(), &[("rate=10r/s", "rate=1r/m")])
}

/// Sends 22 requests at once, and returns the first `count` statuses in ascending order.
fn first_of_22(to: SocketAddr, count: usize) -> Vec<u16> {
    let (sender, statuses) = channel();
    for sender in vec![sender; 22] {
        // The delayed requests fail when nginx stops.
        std::thread::spawn(move || wire::ask(to, "GET /", &[]).map(|a| sender.send(a.status)));
    }
    let mut first = Vec::from_iter((0..count).map(|_| statuses.recv_timeout(PATIENCE).unwrap()));
    first.sort_unstable();
    first
}

/// Checks that a response is a 429 that says when to come back.
#[track_caller]
fn assert_must_wait(answer: &Answer) {
    assert_eq!(answer.status, 429);
    assert!(answer.number("retry-after") >= 1, "{answer:?}");
}

#[test]
fn the_readme_s_second_nginx_denies_an_api_key_that_the_first_has_used_up() {
    let backend = Backend::start();
    let gossip = [(); 2].map(|()| reserve().unwrap());
    let [first, second] = gossip.map(|own| {
        let text = on_loopback(&README.text(), own, gossip);
        Nginx::start(&text, backend.0.address())
    });
    assert!((0..100).all(|_| ask(first.address, "GET /", ALICE).status == 200));
    wait_for("the first nginx's hits at the second", || {
        second.adapter().remaining(ALICE_QUERY) == 0
    });
    assert_must_wait(&ask(second.address, "GET /", ALICE));
    let other = ask(second.address, "GET /", &[("x-api-key", "bob")]);
    assert_eq!(other.status, 200);
}

#[test]
fn the_readme_s_policy_limits_each_user() {
    let http = "gabion_rules_file policy.yaml; gabion_bind user $http_x_user;";
    let http = format!("{ZONE}{http}\nserver {{ gabion_domain api; }}");
    let (nginx, _backend) = with_policy(&http, "policy.yaml", README_POLICY);
    assert_must_wait(&exhaust(nginx.address, "GET /", ANN, 100));
    assert_eq!(ask(nginx.address, "GET /", BOB).status, 200);
}

#[test]
fn the_migrated_limit_req_serves_nine_at_once_and_rejects_beyond_its_burst() {
    let (backend, gossip) = (Backend::start(), [(); 2].map(|()| reserve().unwrap()));
    let text = on_loopback(&slowly(LIMIT_REQ), gossip[0], gossip);
    let nginx = Nginx::start(&text, backend.0.address());
    let expected = [&[200; 9][..], &[503]].concat();
    assert_eq!(first_of_22(nginx.address, 10), expected);
}

#[test]
fn the_first_rule_limits_each_api_key_and_needs_a_fallback_for_other_requests() {
    let backend = Backend::start();
    let nginx = Nginx::start(&FIRST.text(), backend.0.address());
    assert_must_wait(&exhaust(nginx.address, "GET /", ALICE, 100));
    let other = ask(nginx.address, "GET /", &[("x-api-key", "bob")]);
    assert_eq!(other.status, 200);
    assert_eq!(exhaust(nginx.address, "GET /", &[], 100).status, 200);

    let text = replaced(FIRST.text(), &[("rate=", "fallback=none rate=")]);
    let nginx = Nginx::start(&text, backend.0.address());
    assert_must_wait(&exhaust(nginx.address, "GET /", &[], 100));
}

#[test]
fn two_instances_on_one_machine_share_a_limit() {
    let [a, b] = [(); 2].map(|()| reserve().unwrap().to_string());
    let changes = [("127.0.0.1:7946", &*a), ("127.0.0.1:7947", &b)];
    // The guide's `sed` makes the second file.
    let copy = replaced(MEMBER_A.text(), &[(":7946;", ":7947;")]);
    assert_share_ten([MEMBER_A.text(), copy].map(|file| replaced(file, &changes)));
}

#[test]
fn so_do_two_with_the_gossip_lines_for_several_machines() {
    let gossip = [(); 2].map(|()| reserve().unwrap());
    let file = MEMBER_A.text();
    let start = file.find("gabion_gossip_bind").unwrap();
    let end = file.find("gabion_limit_zone").unwrap();
    assert_share_ten(
        gossip.map(|own| file.replace(&file[start..end], &on_loopback(&PEERS.text(), own, gossip))),
    );
}

/// Checks that the instances with these files show each other, and admit ten requests between them.
fn assert_share_ten(files: [String; 2]) {
    let backend = Backend::start();
    let instances = files.map(|file| Nginx::start(&file, backend.0.address()));
    wait_for("the peer on the status page", || {
        let page = ask(instances[0].address, "GET /gabion", &[]).body;
        let page: serde_json::Value = serde_json::from_str(&page).unwrap();
        page["gossip"]["peers"][0]["up"] == true
    });
    let adapters = instances.each_ref().map(Nginx::adapter);
    assert_shared(adapters, 10, ALICE_QUERY, |to| ask(to, "GET /", ALICE));
}

#[test]
fn the_recipes_by_address_limit_each_address() {
    for (block, line, limit) in [
        (EXACT, "POST /sign-up", 5),
        (ANONYMOUS, "GET /", 20),
        (OUTSIDE, "GET /", 20),
    ] {
        println!("{block:?}");
        let (nginx, _backend) = recipe(&block.text());
        assert_limits_each_address(nginx.address, line, limit);
    }
}

/// The example in the reference of directives that contains `mark`.
fn directive_example(mark: &str) -> String {
    let page = std::fs::read_to_string(source_root().join("docs/reference/directives.md")).unwrap();
    let blocks = page.split("```");
    let mut examples = blocks.filter_map(|block| block.strip_prefix("nginx\n"));
    let example = examples.find(|text| text.contains(mark));
    example.expect(mark).to_owned()
}

#[test]
fn a_user_is_limited_by_the_account_that_authentication_returns() {
    let service = Silent::start();
    let text = per_day(directive_example("auth_request_set"));
    let text = replaced(text, &[("127.0.0.1:4180", &service.address().to_string())]);
    let backend = Backend::start();
    let nginx = Nginx::start(&text, backend.0.address());
    let status = |account: &str| {
        let held = service.hold(nginx.address, "/app/");
        held.respond(&format!("x-account: {account}"))
    };
    assert!((0..100).all(|_| status("ann") == 200));
    assert_eq!([status("ann"), status("bob")], [429, 200]);
}

#[test]
fn a_redirected_request_counts_under_the_server_s_rule_only_if_its_location_repeats_it() {
    let backend = Backend::start();
    let replacing = replaced(REDIRECT.text(), &[("site api;", "api;")]);
    for (text, left) in [(REDIRECT.text(), 90), (replacing, 100)] {
        let nginx = Nginx::start(&text, backend.0.address());
        assert_eq!(exhaust(nginx.address, "GET /api/a", ANN, 10).status, 429);
        let over = exhaust(nginx.address, "GET /index.php", &[], left);
        assert_eq!(over.status, 429);
    }
}

#[test]
fn a_trial_only_logs_until_it_is_enforced() {
    let text = TRIAL.text();
    let (nginx, _backend) = recipe(&text);
    assert_eq!(exhaust(nginx.address, "GET /", &[], 10).status, 200);
    wait_for("the log line", || {
        let log = nginx.dir.read("limits.log");
        log.contains("200 REJECTED_DRY_RUN trial")
    });
    let (nginx, _backend) = recipe(&replaced(text, &[("dry_run", "enforce")]));
    assert_limits_each_address(nginx.address, "GET /", 10);
}

#[test]
fn a_local_rule_limits_each_connection() {
    let (nginx, _backend) = recipe(&LOCAL.text());
    for _ in 0..2 {
        assert_eq!(exhaust(nginx.address, "GET /", &[], 100).status, 429);
    }
}

#[test]
fn an_address_is_banned_at_its_twentieth_denial() {
    let backend = Backend::start();
    let dir = Scratch::new();
    dir.file("admin.token", token::secret());
    let nginx = Nginx::start_in(dir, &slowly(BAN), backend.0.address());
    assert_bans(nginx.address, 51, 20, || {
        let token = [("authorization", token::bearer())];
        let bans = ask(nginx.address, "GET /gabion/bans", &token);
        bans.body.contains("127.0.0.1")
    });
}

#[test]
fn a_third_report_is_rejected() {
    let upstream = Silent::start();
    let nginx = Nginx::start(&REPORTS.text(), upstream.address());
    let _held = [(); 2].map(|()| upstream.hold(nginx.address, "/reports/a"));
    assert_eq!(ask(nginx.address, "GET /reports/a", &[]).status, 503);
}

#[test]
fn the_token_budget_admits_five_requests() {
    let upstream = Silent::start();
    let nginx = Nginx::start(&TOKENS.text(), upstream.address());
    for _ in 0..5 {
        let request = upstream.hold(nginx.address, "/");
        assert_eq!(request.respond("x-tokens-used: 1250"), 200);
    }
    let denied = ask(nginx.address, "GET /", ANN);
    assert_eq!(denied.status, 429);
    assert_eq!(denied.number("x-ratelimit-remaining"), 3_750);
}

#[test]
fn the_suggested_rule_only_counts_until_it_is_enforced() {
    let backend = Backend::start();
    let nginx = Nginx::start(&SUGGESTED.text(), backend.0.address());
    assert_eq!(exhaust(nginx.address, "GET /", &[], 19).status, 200);
    let metrics = ask(nginx.address, "GET /metrics", &[]).body;
    let series = "gabion_rule_dry_run_denied_total{domain=\"edge\",rule=\"per_client\"} 5\n";
    assert!(metrics.contains(series), "{metrics}");

    let text = replaced(SUGGESTED.text(), &[("dry_run", "enforce")]);
    let nginx = Nginx::start(&text, backend.0.address());
    assert_limits_each_address(nginx.address, "GET /", 15);
}

#[test]
fn the_console_is_served_and_its_token_bans_a_client() {
    let backend = Backend::start();
    let nginx = Nginx::start(&CONSOLE.text(), backend.0.address());
    assert_limits_each_address(nginx.address, "GET /", 1_000);

    let page = ask(nginx.address, "GET /gabion/ui/", &[]);
    assert_eq!(page.status, 200);
    assert!(page.body.contains("Is it working?"), "{}", page.body);
    let from_other = |line| wire::ask_from([127, 0, 0, 2].into(), nginx.address, line, &[]);
    assert_eq!(from_other("GET /gabion/ui/").unwrap().status, 403);

    let ban = "POST /gabion/ban?rule=per_ip&entry=127.0.0.2&for=1h";
    assert_eq!(ask(nginx.address, ban, &[]).status, 401);
    let answer = ask(nginx.address, ban, &[("authorization", token::bearer())]);
    assert_eq!(answer.status, 200, "{}", answer.body);
    wait_for("the ban", || from_other("GET /").unwrap().status == 429);
}

#[test]
fn slots_tokens_and_bytes_each_run_out() {
    let denied_by = |nginx: &Nginx, rule: &str| {
        let denied = ask(nginx.address, "GET /", ANN);
        assert_eq!(denied.status, 429);
        assert_eq!(denied.header("ratelimit-name"), Some(rule));
    };
    let upstream = Silent::start();
    let nginx = Nginx::start(&COSTS.text(), upstream.address());
    let held = [(); 4].map(|()| upstream.hold(nginx.address, "/"));
    denied_by(&nginx, "parallel");
    for request in held {
        assert_eq!(request.respond("x-tokens-used: 8000000000"), 200);
    }
    denied_by(&nginx, "tokens");

    let backend = Backend::start();
    let text = replaced(COSTS.text(), &[("5TB/d", "9r/d")]);
    let nginx = Nginx::start(&text, backend.0.address());
    assert_eq!(ask(nginx.address, "GET /", ANN).body.len(), 9);
    denied_by(&nginx, "bytes");
}

#[test]
fn stream_limits_open_sessions_and_new_connections() {
    let backend = Backend::start();
    let upstream = backend.0.address();
    let text = replaced(STREAM.text(), &[("10.0.0.5:5432", &upstream.to_string())]);
    let session = |nginx: &Nginx| {
        let mut client = Connection::to(nginx.address).unwrap();
        client.get("/").is_ok().then_some(client)
    };
    let nginx = Nginx::start(&text, upstream);
    let open = Vec::from_iter((0..11).map_while(|_| session(&nginx)));
    assert_eq!(open.len(), 10);

    let nginx = Nginx::start(&text, upstream);
    assert_eq!((0..30).filter_map(|_| session(&nginx)).count(), 20);
}

#[test]
fn an_account_gets_five_failed_logins() {
    let (nginx, _backend) = with_policy(&LOGIN.text(), "login.yaml", LOGIN_POLICY);
    let ann = "Basic YW5uOng=";
    let bob = "Basic Ym9iOng=";
    let correct = [("authorization", ann)];
    assert_eq!(
        exhaust(nginx.address, "POST /login", &correct, 9).status,
        200
    );
    for account in [ann, bob] {
        let wrong = [("authorization", account), ("x-answer", "401")];
        assert_eq!(exhaust(nginx.address, "POST /login", &wrong, 5).status, 429);
    }
}

#[test]
fn spellings_of_the_account_and_the_path_share_five_failures() {
    let (nginx, _backend) = with_policy(&LOGIN.text(), "login.yaml", LOGIN_POLICY);
    super::login::assert_spellings_share_five(nginx.address, || ());
}

/// A wrong password for the account `ann`.
const WRONG: Headers = &[("authorization", "Basic YW5uOng="), ("x-answer", "401")];

#[test]
fn failed_logins_count_although_an_error_page_changes_their_status() {
    let error_page = "proxy_intercept_errors on; error_page 401 =302 http://localhost/sorry;\n";
    let http = format!("http {{\n{error_page}{}", LOGIN_STATUS.text());
    let text = replaced(LOGIN.text(), &[("http {", &http)]);
    let (nginx, _backend) = with_policy(&text, "login.yaml", LOGIN_POLICY);
    let statuses = [(); 6].map(|()| ask(nginx.address, "POST /login", WRONG).status);
    assert_eq!(statuses, [302, 302, 302, 302, 302, 429]);
}

#[test]
fn basic_authentication_gets_ten_failures_on_any_page() {
    let (nginx, _backend) = with_policy(&LOGIN.text(), "login.yaml", BASIC_POLICY);
    assert_eq!(exhaust(nginx.address, "GET /a", WRONG, 10).status, 429);
}

#[test]
fn a_form_gets_twenty_attempts_from_each_address() {
    let text = replaced(LOGIN.text(), &[("gabion_bind account $remote_user;", "")]);
    let (nginx, _backend) = with_policy(&text, "login.yaml", FORM_POLICY);
    assert_limits_each_address(nginx.address, "POST /login", 20);
}

#[test]
fn the_shared_policy_limits_failed_logins_and_users() {
    let (nginx, _backend) = with_policy(&SHARED.text(), "policy.yaml", SHARED_POLICY);
    super::envoy::assert_shared_policy(nginx.address);
}

#[test]
fn the_nginx_beside_the_axum_example_limits_each_address() {
    let [own, peer] = [(); 2].map(|()| reserve().unwrap().to_string());
    let changes = [("127.0.0.1:7946", &*own), ("127.0.0.1:7947", &peer)];
    let text = replaced(EMBEDDING.text(), &changes);
    let (nginx, _backend) = with_policy(&text, "policy.yaml", EMBEDDING_POLICY);
    assert_limits_each_address(nginx.address, "GET /", 10);
}

#[test]
fn a_pod_s_directives_apply_the_chart_s_policy() {
    let changes = [
        ("/etc/gabion-keys/", "keys/"),
        ("/etc/gabion/", ""),
        ("*:7946", "127.0.0.1:0"),
    ];
    let text = replaced(POD.text(), &changes);
    let (nginx, _backend) = with_policy(&text, "policy.yaml", POD_POLICY);
    assert_limits_each_address(nginx.address, "GET /", 600);
}
