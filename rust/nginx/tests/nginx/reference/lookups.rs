//! Lookups across reloads, whose workers share no memory with the old ones. spec: lkp-8

use std::os::unix::fs::PermissionsExt as _;

use gabion_testkit::Scratch;

use crate::common::backend::Backend;
use crate::common::server::*;

/// A directory with the list `plans`, in which the workers' user can keep copies.
pub(crate) fn files() -> Scratch {
    let files = Scratch::new();
    let for_all = std::fs::Permissions::from_mode(0o777);
    std::fs::set_permissions(&files.0, for_all).expect("the directory is this test's");
    files.file("plans", "ann pro\n");
    files
}

/// Writes a policy, and returns the configuration that loads it.
fn config(files: &Scratch, source: &str, tiers: &str, backend: &Backend) -> String {
    let policy = format!(
        "attributes: {{plan: {{lookup: {{from: arg_k, {source}}}}}}}
limits:
- {{name: calls, domain: d, match: request, descriptors: [{{key: arg_k}}], rate: 100r/d,
   tiers: {{by: plan, rates: {{{tiers}, top: 900r/d}}}}, limit_from: plan}}"
    );
    site(
        &format!(
            "gabion_rules_file {};",
            files.file("policy.yaml", &policy).display()
        ),
        &format!(
            "location /gif {{ gabion_domain d; empty_gif; }}
            location /held {{ proxy_pass http://{}; }}",
            backend.address()
        ),
    )
}

fn limit_of(nginx: &Nginx, user: &str) -> u64 {
    let response = nginx.get(&format!("/gif?k={user}"));
    response.number("X-RateLimit-Limit")
}

#[test]
fn the_first_request_after_a_reload_has_the_entries_with_or_without_a_disk() {
    for copy_dir in [".", "plans"] {
        let files = files();
        let backend = Backend::new();
        let with_file = |file: &str| {
            let source = format!("file: {file}, copy_dir: {copy_dir}");
            config(&files, &source, "pro: 200r/d", &backend)
        };
        let nginx = Nginx::start("1", &with_file("plans"));
        wait_for("the list", || limit_of(&nginx, "ann") == 200);
        files.replace("plans", "ann 300\n");
        wait_for("the new list", || limit_of(&nginx, "ann") == 300);
        // The worker reports this only after it has saved the list before it.
        files.replace("plans", "ann 1 2\n");
        nginx.log_line("it has 3 fields");
        for file in ["mistyped", "still-mistyped"] {
            nginx.reload(&with_file(file));
            assert_eq!(limit_of(&nginx, "ann"), 300, "{copy_dir}");
            nginx.log_line(&format!("/{file}: it cannot be read"));
        }
        assert_eq!(
            nginx.log().contains("lookup_copy_failed"),
            copy_dir == "plans"
        );
    }
}

// spec: lkp-6
#[test]
fn a_file_without_entries_or_a_copy_fails_a_test_and_a_reload_but_not_a_start() {
    let files = files();
    let backend = Backend::new();
    let http = config(&files, "file: later, copy_dir: .", "pro: 200r/d", &backend);
    let error = "lookup plan has no usable list and no saved copy";
    refused(&http, error);
    let nginx = Nginx::start("1", &http);
    nginx.log_line("later: it cannot be read");
    assert_eq!(limit_of(&nginx, "ann"), 900);
    let workers = nginx.workers();
    nginx.signal(nginx.master_pid(), "HUP");
    nginx.log_line(error);
    assert_eq!(nginx.workers(), workers);

    files.replace("later", "ann pro\n");
    wait_for("the list", || limit_of(&nginx, "ann") == 200);
    // The worker reports this only after it has saved the list before it.
    files.replace("later", "");
    nginx.log_line("it has no keys");
    let (accepted, printed) = check(&http);
    assert!(accepted && printed.contains("it has no keys"), "{printed}");
}

// spec: lkp-10
#[test]
fn a_block_list_spares_a_proxy_of_realip() {
    let files = files();
    let policy = "attributes:
  blocked:
    lookup: {from: remote_address, networks: true, values: {127.0.0.0/8: bad, 192.0.2.0/24: bad}}
limits:
- {name: b, domain: d, match: request, descriptors: [], only_if: [{blocked: '*'}], mode: deny}";
    let policy = files.file("policy.yaml", policy);
    // Trusting every address does not say which are proxies.
    for (proxies, own_status) in [("127.0.0.1", 200), ("10.1.2.3", 429), ("0.0.0.0/0", 429)] {
        let http = format!(
            "gabion_rules_file {}; set_real_ip_from {proxies};",
            policy.display()
        );
        let server = "location /gif { gabion_domain d; empty_gif; }";
        let nginx = Nginx::start("1", &site(&http, server));
        assert_eq!(nginx.get("/gif").status, own_status, "{proxies}");
        let listed = nginx.get_with("/gif", "X-Real-IP: 192.0.2.7\r\n");
        assert_eq!(listed.status, 429, "{proxies}");
    }
}

#[test]
fn an_old_worker_does_not_judge_a_list_for_the_new_ones() {
    let files = files();
    let backend = Backend::new();
    let with_tiers = |tiers: &str| config(&files, "file: plans, copy_dir: .", tiers, &backend);
    let nginx = Nginx::start("1", &with_tiers("pro: 200r/d"));
    let _held = backend.open(nginx.port, "/held").unwrap();
    nginx.reload_while_busy(&with_tiers("pro: 200r/d, gold: 500r/d"));
    files.replace("plans", "ann gold\n");
    nginx.log_line("\"gold\" is neither a rate nor a tier");
    wait_for("the new plan", || limit_of(&nginx, "ann") == 500);
    assert!(nginx.state()["lookups"][0]["error"].is_null());
}

#[test]
fn a_worker_serves_before_a_silent_server_has_answered() {
    let files = files();
    let backend = Backend::new();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let source = format!(
        "url: 'http://{}/', copy_dir: .",
        silent.local_addr().unwrap()
    );
    let http = config(&files, &source, "pro: 200r/d", &backend);
    let nginx = Nginx::start("1", &http);
    nginx.reload(&http);
    assert_eq!(limit_of(&nginx, "ann"), 900);
}

#[test]
fn a_policy_that_is_rolled_back_keeps_the_latest_entries() {
    let files = files();
    let backend = Backend::new();
    let with_tiers = |tiers| config(&files, "file: plans, copy_dir: .", tiers, &backend);
    let nginx = Nginx::start("1", &with_tiers("pro: 200r/d"));
    wait_for("the list", || limit_of(&nginx, "ann") == 200);
    nginx.reload(&with_tiers("pro: 200r/d, gold: 500r/d"));
    files.replace("plans", "bob pro\ncy gold\n");
    wait_for("the new list", || limit_of(&nginx, "cy") == 500);
    // The worker reports this only after it has saved the list before it.
    files.replace("plans", "ann 1 2\n");
    nginx.log_line("it has 3 fields");
    nginx.reload(&with_tiers("pro: 200r/d"));
    assert_eq!(
        ["ann", "bob"].map(|user| limit_of(&nginx, user)),
        [100, 200]
    );
}

// spec: use-7
#[test]
fn every_worker_exports_a_key_that_left_the_policy_before_a_restart() {
    check_export_after_reload("values: {ann: pro, bob: pro}");
}

#[test]
fn a_key_that_left_when_a_file_became_values_is_exported() {
    check_export_after_reload("file: plans, copy_dir: .");
}

/// Replaces a source that has ann and bob by `values` without bob.
fn check_export_after_reload(source: &str) {
    let files = files();
    files.replace("plans", "ann pro\nbob pro\n");
    let backend = Backend::new();
    let admin = tcp_port();
    files.file("token", "0123456789abcdef");
    let with = |values: &str| {
        format!(
            "{} gabion_state_file {dir}/state; gabion_admin_token_file {dir}/token;
            server {{ listen 127.0.0.1:{admin} reuseport; location / {{ gabion_admin; }} }}",
            config(&files, values, "pro: 200r/d", &backend),
            dir = files.0.display()
        )
    };
    let nginx = Nginx::start("1", &with(source));
    wait_for("the list", || limit_of(&nginx, "ann") == 200);
    assert_eq!(nginx.statuses("/gif?k=bob", 3), [200; 3]);
    let without_bob = with("values: {ann: pro}");
    nginx.reload(&without_bob);
    let export = || {
        gabion_testkit::wait::until("a complete export", || {
            let mut connection = crate::http::Connection::open(admin).expect("it listens");
            let request = "GET /usage?lookup=plan HTTP/1.1\r\nHost: localhost\r\n\
                           Authorization: Bearer 0123456789abcdef\r\n\r\n";
            connection.send_raw(request).expect("it reads");
            let response = connection.receive().expect("it answers");
            let page: serde_json::Value = response.body.parse().expect("JSON");
            page["complete"].as_bool().expect("a flag").then_some(page)
        })
    };
    assert_eq!(export()["usage"][1]["used"], 3);
    signal_to(nginx.master_pid(), "QUIT");
    wait_for("the master's exit", || {
        !nginx.folder.0.join("nginx.pid").exists()
    });
    let _nginx = Nginx::start("3", &without_bob);
    for _ in 0..20 {
        let page = export();
        assert_eq!(page["usage"][1]["used"], 3, "{page}");
    }
}
