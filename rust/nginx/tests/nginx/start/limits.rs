//! Limits as clients see them.

use crate::common::server::*;
use crate::http::Connection;

#[test]
fn a_limit_holds_and_is_shown() {
    for workers in ["1", "4"] {
        let http = limited("gabion_limit_rule ip $binary_remote_addr rate=10r/w;", "ip");
        let nginx = Nginx::start(workers, &http);
        for left in (0..10).rev() {
            let headers = "X-RateLimit-Limit: 10 | RateLimit-Name: ip | Retry-After: -";
            let policy = "RateLimit-Policy: \"ip\";q=10;w=604800";
            let expected = format!("200 | {headers} | {policy} | X-RateLimit-Remaining: {left}");
            assert_eq!(nginx.expect("/", "", &expected).body, "x\n");
        }
        assert_eq!(nginx.state()["zones"][0]["rules"][0]["limit"], 10);
        let denied = nginx.expect("/", "", "429 | X-RateLimit-Remaining: 0");
        let wait_s = denied.number("Retry-After");
        assert!((1..=604_800).contains(&wait_s), "{wait_s}");
        assert!(
            denied
                .header("RateLimit")
                .unwrap()
                .starts_with("\"ip\";r=0;t=")
        );
        let log = nginx.log();
        log.assert_contains("limiting requests, rule \"ip\", limit 10");
        assert!(log.contains("client: 127.0.0.1"), "{log}");
        log.assert_contains(" s event=request_rejected, client: ");
        nginx
            .counts("ip")
            .assert_fields("passed=10 rejected=1 allowed=10 denied=1 would_deny=0");
        // The line is written after the response.
        wait_for("the access log", || {
            nginx.access_log().contains("429 REJECTED ip")
        });
    }
}

#[test]
fn a_level_replaces_the_rules_of_the_one_above_it() {
    let http = site(
        "gabion_limit_rule a a:$server_port rate=2r/w; gabion_limit_rule b b:$server_port rate=1r/w;
         gabion_limit a;",
        "location / { try_files /x.txt =404; }
         location /b { gabion_limit b; try_files /x.txt =404; }
         location /both { gabion_limit a b; try_files /x.txt =404; }
         location /none { gabion_limit off; try_files /x.txt =404; }
         location /off { gabion off; try_files /x.txt =404;
             location /off/on { gabion on; gabion_limit b; try_files /x.txt =404; } }",
    );
    let nginx = Nginx::start("1", &http);
    assert_eq!(nginx.statuses("/b", 2), [200, 429]);
    assert_eq!(nginx.statuses("/both", 2), [429, 429]);
    assert_eq!(
        nginx.statuses("/", 3),
        [200, 200, 429],
        "/both charged nothing"
    );
    assert_eq!(nginx.statuses("/none", 2), [200, 200]);
    assert_eq!(nginx.get("/none").header("X-RateLimit-Limit"), None);
    assert_eq!(nginx.statuses("/off", 2), [200, 200]);
    assert_eq!(nginx.statuses("/off/on", 1), [429]);
}

#[test]
fn the_rule_that_denies_is_shown_and_the_others_are_not_charged() {
    let http = limited(
        "gabion_limit_rule m k:$server_port rate=60r/w;
         gabion_limit_rule n n:$server_port rate=50r/w;
         gabion_limit_rule h h:$server_port rate=1r/w;",
        "m n h",
    );
    let nginx = Nginx::start("4", &http);
    assert_eq!(nginx.statuses("/", 4), [200, 429, 429, 429]);
    assert_eq!(nginx.get("/").header("RateLimit-Name"), Some("h"));
    for rule in ["m", "n", "h"] {
        assert_eq!(nginx.count(rule, "hits"), 1, "{rule}");
    }
}

#[test]
fn empty_keys_and_conditions_exempt() {
    let http = site(
        "map $http_authorization $anonymous { '' $binary_remote_addr; default ''; }
         gabion_limit_rule anon ip:$anonymous rate=1r/w;
         gabion_limit_rule all $binary_remote_addr rate=2r/w except_if=$http_x_internal;",
        "location / { gabion_limit anon; try_files /x.txt =404; }
         location /all { gabion_limit all; try_files /x.txt =404; }",
    );
    let nginx = Nginx::start("1", &http);
    let signed_in = "Authorization: Bearer x\r\n";
    assert_eq!(nginx.statuses("/", 2), [200, 429]);
    assert!(nginx.get("/").header("X-RateLimit-Limit").is_some());
    nginx.expect("/", signed_in, "200 | X-RateLimit-Limit: -");
    nginx.expect("/", signed_in, "200");
    for word in ["1", "yes", "TRUE"] {
        let header = format!("X-Internal: {word}\r\n");
        assert_eq!(nginx.get_with("/all", &header).status, 200);
    }
    let no = ["0", "OFF", "False"].map(|word| format!("X-Internal: {word}\r\n"));
    assert_eq!(
        no.map(|header| nginx.get_with("/all", &header).status),
        [200, 200, 429]
    );
    assert_eq!(nginx.count("all", "exempted"), 3);
    assert_eq!(nginx.count("anon", "empty_key"), 2);
    nginx.access_log().assert_contains("200 EXEMPTED -");
}

#[test]
fn keys_are_bytes_and_too_long_ones_are_left_out() {
    let http = limited(
        "gabion_storage_max_key_bytes 16; gabion_storage_max_descriptor_bytes 64;
         gabion_limit_rule k k:$arg_k rate=1r/w; gabion_limit_rule l l:$arg_l rate=1r/w;
         gabion_limit_rule m m:$arg_m rate=1r/w;",
        "k l m",
    );
    let nginx = Nginx::start("1", &http);
    assert_eq!(nginx.statuses("/?k=%ff%fe", 2), [200, 429]);
    assert_eq!(nginx.statuses("/?k=%ff%fd", 2), [200, 429]);
    let long = format!("/?k={}", "a".repeat(17));
    assert_eq!(nginx.statuses(&long, 3), [200, 200, 200]);
    assert_eq!(nginx.count("k", "key_too_long"), 3);
    nginx
        .log()
        .assert_contains("longer than gabion_storage_max_key_bytes");
    assert!(nginx.access_log().contains("200 BYPASSED"));
    assert_eq!(nginx.get(&format!("/?k={}", "a".repeat(65))).status, 400);
    let causes = &nginx.state()["fail_open"];
    assert_eq!([&causes["key_too_long"], &causes["too_large"]], [3, 1]);
}

#[test]
fn a_dry_run_counts_marks_and_never_denies() {
    let http = site(
        "gabion_limit_rule d k:$server_port rate=2r/w dry_run;",
        "location / { gabion_limit d; try_files /x.txt =404; add_header X-Said $gabion_status; }",
    );
    let nginx = Nginx::start("1", &http);
    for status in ["PASSED", "PASSED", "REJECTED_DRY_RUN", "REJECTED_DRY_RUN"] {
        nginx.expect("/", "", &format!("200 | X-Said: {status}"));
    }
    nginx
        .counts("d")
        .assert_fields("rejected_dry_run=2 would_deny=2 allowed=2 denied=0");
    nginx
        .log()
        .assert_contains("limiting requests, dry run, rule \"d\"");
}

#[test]
fn status_body_and_headers_of_a_rejection() {
    let http = site(
        "gabion_limit_rule a k:$server_port rate=1r/w; gabion_limit a; gabion_reject_status 503;",
        "location / { try_files /x.txt =404; gabion_headers retry_after; }
         location /j { gabion_reject_status 420; try_files /x.txt =404;
             gabion_reject_body '{\"rule\":\"$gabion_rule\",\"in\":$gabion_reset}'
                 application/json; }
         location /p { error_page 503 =200 /x.txt; try_files /x.txt =404; }
         location /h { gabion_headers off; try_files /x.txt =404; }",
    );
    let nginx = Nginx::start("1", &http);
    nginx.expect("/", "", "200 | Retry-After: -");
    let plain = nginx.expect("/", "", "503 | X-RateLimit-Limit: -");
    assert!(plain.number("Retry-After") >= 1);
    let json = nginx.expect("/j", "", "420 | Content-Type: application/json");
    json.body.assert_fields("rule=a");
    let page = nginx.expect("/p", "", "200 | X-RateLimit-Limit: 1");
    assert_eq!(page.body, "x\n");
    nginx.expect("/h", "", "503 | Retry-After: -");
}

#[test]
fn a_full_zone_admits_and_shows_it() {
    let http = "gabion_limit_zone zone=z:128k; gabion_limit_rule k k:$arg_k rate=5r/w;
         keepalive_requests 1000000;
         server { listen 127.0.0.1:PORT; root DIR/html; access_log off;
             location = /state { gabion_status; }
             location / { gabion_limit k; gabion_log_level info; try_files /x.txt =404; } }";
    let nginx = Nginx::start("1", http);
    let capacity = nginx.state()["zones"][0]["rules"][0]["capacity"]
        .as_u64()
        .unwrap();
    assert!((600..2048).contains(&capacity), "128k hold {capacity} keys");
    let mut connection = Connection::open(nginx.port).unwrap();
    for i in 0..capacity * 5 {
        assert_eq!(connection.get(&format!("/?k={i}")).unwrap().status, 200);
    }
    let table = &nginx.state()["zones"][0]["table"];
    assert!(table["live"].as_u64().unwrap() <= capacity, "{table}");
    let excess = ["doorkeeper_hits", "full_admits", "evicted_hits"];
    let excess: u64 = excess
        .iter()
        .map(|name| table[*name].as_u64().unwrap())
        .sum();
    assert!(excess > 0, "the fill is visible: {table}");
}

#[test]
fn a_single_process_and_worker_numbers_work() {
    let http = limited("gabion_limit_rule a k:$server_port rate=3r/w;", "a");
    for workers in ["single", "auto"] {
        let nginx = Nginx::start(workers, &http);
        assert_eq!(nginx.statuses("/", 4), [200, 200, 200, 429], "{workers}");
    }
}

#[test]
fn rules_of_several_zones_are_decided_together() {
    let http = limited(
        "gabion_limit_zone zone=y:1m; gabion_limit_rule a k:$server_port rate=9r/w;
         gabion_limit_rule b k:$server_port rate=2r/w zone=y;",
        "a b",
    );
    let nginx = Nginx::start("4", &http);
    assert_eq!(nginx.statuses("/", 4), [200, 200, 429, 429]);
    assert_eq!(["passed", "hits"].map(|of| nginx.count("a", of)), [4, 2]);
}

#[test]
fn requests_over_http_2_count() {
    let http = "gabion_limit_zone zone=z:1m; gabion_limit_rule a k:$server_port rate=2r/w;
         server { listen 127.0.0.1:PORT http2; root DIR/html;
             location / { gabion_limit a; try_files /x.txt =404; } }";
    let nginx = Nginx::start("1", http);
    // A connection each: curl 7.88 ends early when it uses one again that it did not upgrade.
    let answers: Vec<String> = (0..3).map(|_| over_http_2(nginx.port)).collect();
    assert_eq!(answers, ["200 over 2", "200 over 2", "429 over 2"]);
}

fn over_http_2(port: u16) -> String {
    let output = std::process::Command::new("curl")
        .args([
            "-s",
            "--http2-prior-knowledge",
            "-w",
            "%{http_code} over %{http_version}",
        ])
        .args(["-o", "/dev/null"])
        .arg(format!("http://127.0.0.1:{port}/"))
        .output()
        .expect("curl runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn rules_of_a_file_apply_by_name() {
    let folder = Folder::new();
    folder.write(
        "limits.yaml",
        "limits:\n- {name: ip, domain: edge, descriptors: [{key: remote_addr}], rate: 2r/w}\n\
         - {name: free, domain: edge, rate: 1r/w,\n   \
         descriptors: [{key: tier, value: free}, {key: user}]}\n",
    );
    let http = site(
        "gabion_rules_file limits.yaml;
         gabion_limit_rule free tier:$arg_tier user:$arg_user;",
        "location / { gabion_limit ip; try_files /x.txt =404; }
         location /free { gabion_limit free; try_files /x.txt =404; }",
    );
    let nginx = Nginx::start_in(folder, "1", &http);
    assert_eq!(nginx.statuses("/", 3), [200, 200, 429]);
    assert_eq!(nginx.statuses("/free?tier=free&user=u", 2), [200, 429]);
    assert_eq!(nginx.statuses("/free?tier=gold&user=u", 3), [200, 200, 200]);
}

/// Independent of speed, so nginx-matrix also runs it under emulation.
#[test]
fn four_workers_admit_exactly_the_limit() {
    let http = limited("gabion_limit_rule ip $remote_addr rate=1000r/w;", "ip");
    let nginx = Nginx::start("4", &http);
    let port = nginx.port;
    let client = move || {
        let mut connection = Connection::open(port).unwrap();
        Vec::from_iter((0..500).map(|_| connection.get("/").unwrap().status))
    };
    let clients = [client; 10].map(std::thread::spawn);
    let statuses = clients.map(|client| client.join().unwrap()).concat();
    let count = |status| statuses.iter().filter(|s| **s == status).count();
    assert_eq!((count(200), count(429)), (1000, 4000));
}
