//! `ban=` in every kind of nginx rule, alone and beside gabiond, and the list of denied keys.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use gabion_testkit::token;
use serde_json::Value;

use crate::common::peer::Gabiond;
use crate::common::server::{Folder, Nginx, refused, udp_port, wait_for};
use crate::http::{Connection, get_with};

fn config(more: &str) -> String {
    format!(
        "gabion_limit_zone zone=one:1m; {more}
        geo $trusted {{ default 0; }} map $trusted $client {{ 0 $binary_remote_addr; 1 \"\"; }}
        gabion_limit_rule rule k:$arg_k rate=1r/h burst=1 domain=edge ban=2d;
        gabion_limit_req_zone $client zone=stock:32k rate=1r/m ban=2d ban_after=2;
        gabion_limit_conn_zone $arg_k zone=open:32k;
        server {{ listen 127.0.0.1:PORT; root DIR/html; gabion_headers on;
          location / {{ gabion_limit rule; try_files /x.txt =404; }}
          location /stock {{ gabion_limit_req zone=stock; try_files /x.txt =404; }}
          location /slow {{ gabion_limit_conn open 1; limit_rate 1; try_files /x.txt =404; }}
          location /trial {{
            gabion_limit_req zone=stock; gabion_limit_req_dry_run on; try_files /x.txt =404;
          }}
          location /admin/ {{ gabion_admin token_file=token; }} }}"
    )
}

fn start(workers: &'static str, config: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", token::secret());
    Nginx::start_in(folder, workers, config)
}

fn keys(port: u16, page: &str) -> Vec<String> {
    let page = get_with(port, page, &token::header_line());
    let page: Value = serde_json::from_str(&page.body).unwrap();
    let rules = page["rules"].as_array().unwrap().iter();
    let keys = rules.flat_map(|rule| rule["keys"].as_array().unwrap());
    let text = |key: &Value| format!("{} {}", key["key"].as_str().unwrap(), key["dry_run"]);
    keys.map(text).collect()
}

fn is_banned(nginx: &Nginx, path: &str) -> bool {
    let response = nginx.get(path);
    let wait = response.header("retry-after").map(|s| s.parse().unwrap());
    response.status != 200 && wait > Some(86_400)
}

fn reset(port: u16, path: &str) {
    let mut connection = Connection::open(port).unwrap();
    let headers = token::header_line();
    let response = connection
        .request(&format!("POST {path}"), &headers)
        .unwrap();
    assert!(response.body.contains(r#""found":true"#), "{response:?}");
}

#[test]
fn bans_are_shared_by_workers_and_survive_a_reload() {
    let nginx = start("2", &config(""));
    assert_eq!(nginx.statuses("/trial", 4), [200; 4]);
    assert_eq!(keys(nginx.port, "/admin/bans"), ["key=127.0.0.1 true"]);
    assert_eq!([(); 2].map(|()| is_banned(&nginx, "/stock")), [false, true]);
    assert_eq!([(); 2].map(|()| is_banned(&nginx, "/?k=a")), [false, true]);
    nginx.log_line("banned rule=\"rule\" key=\"k=a\" seconds=172800");
    nginx.reload(&config("gabion_limit_rule new k:$arg_k rate=1r/s;"));
    assert!((0..8).all(|_| is_banned(&nginx, "/stock") && is_banned(&nginx, "/?k=a")));
    assert_eq!(
        keys(nginx.port, "/admin/bans"),
        ["k=a false", "key=127.0.0.1 false"]
    );
    let metrics = nginx.get("/admin/metrics").body;
    assert!(metrics.contains("gabion_rule_bans_total{domain=\"edge\",rule=\"rule\"} 1"));
    reset(nginx.port, "/admin/reset?limiter=stock&entry=key=127.0.0.1");
    assert_eq!(nginx.get("/stock").status, 200);
}

#[test]
fn a_rejected_connection_is_listed() {
    let nginx = start("1", &config(""));
    let _open = [(); 2].map(|()| {
        let mut connection = Connection::open(nginx.port).unwrap();
        let request = "GET /slow?k=a HTTP/1.1\r\nHost: x\r\n\r\n";
        connection.send_raw(request).unwrap();
        connection
    });
    wait_for("the list", || {
        keys(nginx.port, "/admin/denied") == ["key=a false"]
    });
}

#[test]
fn a_ban_by_either_adapter_holds_in_the_other_and_after_a_restart() {
    let a = udp_port();
    let b = udp_port();
    let limits = "- {name: rule, domain: edge, rate: 1r/h, burst: 1, ban: 2d, \
                  descriptors: [{key: k}]}\n";
    let gabiond = Gabiond::start(limits, b, a);
    let config = config(&format!(
        "gabion_gossip_bind 127.0.0.1:{a}; gabion_gossip_cluster test; gabion_peers 127.0.0.1:{b};"
    ));
    let nginx = start("2", &config);
    assert_eq!(nginx.statuses("/?k=a", 2), [200, 429]);
    assert_eq!([(); 2].map(|()| gabiond.hit(&[("k", "b")]).0), [200, 429]);
    for (port, page) in [(nginx.port, "/admin/bans"), (gabiond.admin, "/bans")] {
        wait_for(page, || keys(port, page) == ["k=a false", "k=b false"]);
    }
    drop(nginx);
    let nginx = start("2", &config);
    wait_for("the bans return", || {
        keys(nginx.port, "/admin/bans").len() == 2
    });
    reset(gabiond.admin, "/reset?limiter=rule&entry=k=a");
    wait_for("the reset", || {
        keys(nginx.port, "/admin/bans") == ["k=b false"]
    });
    assert_eq!(nginx.get("/?k=a").status, 200);
    assert!(is_banned(&nginx, "/?k=b"));
}

#[test]
fn wrong_options_are_refused() {
    let zone = "gabion_limit_req_zone $uri zone=z:1m rate=1r/s";
    refused(&format!("{zone} ban=40d;"), "1s to 30d");
    refused(&format!("{zone} ban_after=2;"), "add ban=TIME");
    refused(
        "gabion_limit_zone zone=z:1m; gabion_limit_rule r $uri rate=1r/s ban=x;",
        "ban",
    );
}

#[test]
fn hashed_values_appear_neither_in_the_list_nor_in_the_log() {
    let nginx = start("2", &config("gabion_observe_values hashed;"));
    assert_eq!(nginx.statuses("/?k=private", 3), [200, 429, 429]);
    let listed = keys(nginx.port, "/admin/denied");
    assert!(
        listed.len() == 1 && listed[0].starts_with("k=#"),
        "{listed:?}"
    );
    nginx.log_line(listed[0].trim_end_matches(" false"));
}

// spec: ban-20
#[test]
fn the_ban_of_an_address_finds_its_mapped_form_and_is_refused_under_a_longer_key() {
    let config = "gabion_limit_req_zone $binary_remote_addr zone=plain:32k rate=1r/m;
        gabion_limit_req_zone $binary_remote_addr$uri zone=longer:32k rate=1r/m;
        server { listen 127.0.0.1:PORT; set_real_ip_from 127.0.0.1;
          location / { gabion_limit_req zone=plain burst=9 nodelay; empty_gif; }
          location /longer { gabion_limit_req zone=longer; empty_gif; }
          location /admin/ { gabion_admin token_file=token; } }";
    let nginx = start("1", config);
    let status = || {
        nginx
            .get_with("/", "X-Real-IP: ::ffff:192.0.2.1\r\n")
            .status
    };
    let ban = |zone: &str| {
        let line = format!("POST /admin/ban?limiter={zone}&entry=192.0.2.1&for=1h");
        let headers = token::header_line();
        let mut connection = Connection::open(nginx.port).unwrap();
        connection.request(&line, &headers).unwrap().status
    };
    assert_eq!([status(), ban("plain"), status()], [200, 200, 503]);
    assert_eq!(ban("longer"), 400);
}
