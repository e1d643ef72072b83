//! Bans and exemptions of clients, and keys that hold a client's address in another form.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use gabion_observe::sampling::EVERY_DEFAULT;

use crate::common::server::{Folder, Nginx};
use crate::http::{Connection, Response};

pub(crate) const TOKEN: &str = "0123456789abcdef";

/// Each location admits two requests of a client, or nine at a time.
const SITE: &str = "gabion_limit_zone zone=z:1m;
    set_real_ip_from 127.0.0.1; set_real_ip_from 10.1.0.0/16; real_ip_header X-Ip;
    geo $limited { default 1; 10.0.0.0/8 0; }
    map $limited $key { 0 ''; 1 $binary_remote_addr; }
    gabion_limit_req_zone $key zone=req:1m rate=1r/m;
    gabion_limit_conn_zone $key zone=conn:1m;
    gabion_limit_rule short $gabion_client_network rate=2r/w;
    gabion_limit_rule pair a:$remote_addr b:$uri rate=2r/w;
    gabion_limit_rule general c:$remote_addr rate=2r/w ban=1h ban_after=9;
    server { listen 127.0.0.1:PORT; root DIR/html;
      location /req { gabion_limit_req zone=req burst=1 nodelay; try_files /x.txt =404; }
      location /conn { gabion_limit_conn conn 9; try_files /x.txt =404; }
      location /short { gabion_limit short; try_files /x.txt =404; }
      location /pair { gabion_limit pair; try_files /x.txt =404; }
      location /general { gabion_limit general; try_files /x.txt =404; }
      location /free { try_files /x.txt =404; }
      location /admin/ { gabion_admin token_file=token; } }";

fn start(http: &str, policy: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    folder.write("policy.yaml", policy);
    Nginx::start_in(folder, "2", http)
}

pub(crate) fn post(port: u16, command: &str) -> Response {
    let mut connection = Connection::open(port).unwrap();
    let head = format!("Host: localhost\r\nAuthorization: Bearer {TOKEN}\r\nContent-Length: 0");
    let request = format!("POST /admin/{command} HTTP/1.1\r\n{head}\r\n\r\n");
    connection.send_raw(&request).unwrap();
    connection.receive().unwrap()
}

fn give(nginx: &Nginx, command: &str) {
    let response = post(nginx.port, command);
    assert_eq!(response.status, 200, "{command}: {}", response.body);
}

/// How many of four requests pass.
fn passed(nginx: &Nginx, path: &str, header: &str) -> usize {
    let header = format!("{header}\r\n");
    let statuses = (0..4).map(|_| nginx.get_with(path, &header).status);
    statuses.filter(|status| *status == 200).count()
}

// spec: ban-17, ban-18
#[test]
fn every_kind_of_limit_follows_a_network_also_after_a_reload() {
    for more in ["", "gabion_gossip_bind 127.0.0.1:0;"] {
        let nginx = start(&format!("{SITE} {more}"), "");
        give(&nginx, "ban?client=203.0.113.0/24&for=1h&reason=scraper");
        give(&nginx, "ban?client=2001:db8:1::/48&for=1h");
        give(&nginx, "exempt?client=203.0.113.64/26&for=1h");
        nginx.reload(&format!("{} {more}", SITE.replace("z:1m", "z:2m")));
        for (path, limit) in [
            ("/req", 2),
            ("/conn", 4),
            ("/short", 2),
            ("/pair", 2),
            ("/general", 2),
        ] {
            for (address, expected) in [
                ("203.0.113.1", 0),
                ("2001:db8:1:2::3", 0),
                ("203.0.113.65", 4),
                ("203.0.114.1", limit),
            ] {
                let passed = passed(&nginx, path, &format!("X-Ip: {address}"));
                assert_eq!(passed, expected, "{address} at {path}");
            }
        }
        assert_eq!(passed(&nginx, "/free", "X-Ip: 203.0.113.1"), 4);
        assert!(
            nginx
                .get_with("/admin/bans", &format!("Gabion-Token: {TOKEN}\r\n"))
                .body
                .contains(r#""reason":"scraper""#)
        );
        give(&nginx, "ban?client=203.0.113.0/24&for=0");
        assert_eq!(passed(&nginx, "/req", "X-Ip: 203.0.113.1"), 2);
        for (network, doubt) in [("127.0.0.1", "your own"), ("10.1.2.3", "trusted proxy")] {
            let response = post(nginx.port, &format!("ban?client={network}&for=1h"));
            assert!(
                response.status == 409 && response.body.contains(doubt),
                "{response:?}"
            );
        }
    }
}

// spec: ban-18
#[test]
fn the_client_of_a_policy_cannot_hide_behind_a_long_header() {
    let policy = "attributes: {client: {client_address: {trusted_proxies: [127.0.0.1]}}}
limits: [{name: all, domain: d, match: request, rate: 99r/w, descriptors: []}]";
    let http = "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml;
        gabion_storage_max_key_bytes 64;
        server { listen 127.0.0.1:PORT; root DIR/html;
          location / { gabion_domain d; try_files /x.txt =404; }
          location /admin/ { gabion_admin token_file=token; } }";
    let nginx = start(http, policy);
    give(&nginx, "ban?client=203.0.113.0/24&for=1h");
    give(&nginx, "exempt?client=192.0.2.1&for=1h");
    let padding = "192.0.2.1, ".repeat(20);
    for (last, expected) in [("203.0.113.1", 0), ("203.0.114.1", 4)] {
        let header = format!("X-Forwarded-For: {padding}{last}");
        assert_eq!(passed(&nginx, "/", &header), expected);
    }
}

// spec: ban-20
#[test]
fn a_key_is_banned_in_the_form_that_its_variable_gives_it() {
    let nginx = start(SITE, "");
    for (rule, typed, address) in [
        ("req", "203.0.113.1", "203.0.113.1"),
        ("conn", "2001:DB8::1", "2001:db8::1"),
        ("short", "2001:db8:1::7", "2001:db8:1::8"),
    ] {
        give(&nginx, &format!("ban?rule={rule}&entry={typed}&for=1h"));
        assert_eq!(
            passed(&nginx, &format!("/{rule}"), &format!("X-Ip: {address}")),
            0
        );
    }
    for entry in ["2001:db8::/48", "ann"] {
        let response = post(nginx.port, &format!("ban?rule=short&entry={entry}&for=1h"));
        assert_eq!(response.status, 400, "{entry}");
    }
}

// spec: ban-18
#[test]
fn a_network_is_banned_under_the_rules_that_count_by_a_forwarded_address() {
    let http = "gabion_limit_zone zone=z:1m;
        map $http_x_forwarded_for $client { default $remote_addr; ~^(?<first>[^,]+) $first; }
        gabion_limit_req_zone $client zone=req:1m rate=1r/m;
        gabion_limit_conn_zone $client zone=conn:1m;
        gabion_limit_rule whole $http_x_forwarded_for rate=2r/w;
        gabion_limit_rule target $arg_to rate=2r/w;
        server { listen 127.0.0.1:PORT; root DIR/html;
          location /req { gabion_limit_req zone=req burst=1 nodelay; try_files /x.txt =404; }
          location /conn { gabion_limit_conn conn 9; try_files /x.txt =404; }
          location /whole { gabion_limit whole; try_files /x.txt =404; }
          location /target { gabion_limit target; try_files /x.txt =404; }
          location /admin/ { gabion_admin token_file=token; } }";
    let nginx = start(http, "");
    give(&nginx, "ban?client=203.0.113.0/24&for=1h");
    give(&nginx, "exempt?client=192.0.2.1&for=1h");
    for (path, limit) in [("/req", 2), ("/conn", 4), ("/whole", 2)] {
        for (hops, expected) in [
            ("203.0.113.1, 10.0.0.1", 0),
            ("203.0.113.0/28", 0),
            ("for=203.0.113.1;proto=https", 0),
            ("192.0.2.1", 4),
            ("203.0.114.1", limit),
        ] {
            let header = format!("X-Forwarded-For: {hops}");
            assert_eq!(passed(&nginx, path, &header), expected, "{hops} at {path}");
        }
    }
    assert_eq!(passed(&nginx, "/target?to=203.0.113.1", "A: b"), 2);
    let said = post(nginx.port, "ban?client=203.0.115.0/24&for=1h").body;
    assert!(
        said.contains("but rule target takes the connection"),
        "{said}"
    );
    for header in [
        "X-Forwarded-For: 198.51.100.7",
        "Forwarded: for=\"198.51.100.7:4711\";proto=https",
        "CF-Connecting-IP: 198.51.100.7",
    ] {
        let head = format!("Host: localhost\r\nAuthorization: Bearer {TOKEN}\r\n{header}\r\n");
        let mut connection = Connection::open(nginx.port).unwrap();
        let response = connection.request("POST /admin/ban?client=198.51.100.0/24&for=1h", &head);
        let said = response.unwrap().body;
        assert!(said.contains("your own address, 198.51.100.7"), "{said}");
    }
}

// spec: ban-21, ban-22
#[test]
fn a_ban_that_stops_nobody_behind_a_proxy_says_so() {
    for (realip, is_effective) in [
        ("", false),
        ("set_real_ip_from 127.0.0.1;", false), // it reads X-Real-IP
        (
            "set_real_ip_from 10.0.0.1; real_ip_header X-Forwarded-For;",
            false,
        ),
        (
            "set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;",
            true,
        ),
    ] {
        let http = format!(
            "gabion_limit_zone zone=z:1m; {realip}
            gabion_limit_rule all $remote_addr rate=99r/w;
            server {{ listen 127.0.0.1:PORT; root DIR/html;
              location / {{ gabion_limit all; try_files /x.txt =404; }}
              location /admin/ {{ gabion_admin token_file=token; }} }}"
        );
        let nginx = start(&http, "");
        let scraper = "X-Forwarded-For: 203.0.113.1";
        assert_eq!(passed(&nginx, "/", scraper), 4);
        let command = "ban?client=203.0.113.0/24&for=1h";
        let response = post(nginx.port, command);
        assert_eq!(response.status == 200, is_effective, "{realip}");
        assert_eq!(response.body.contains("set_real_ip_from"), !is_effective);
        let said = post(nginx.port, "ban?client=127.0.0.0/24&for=1h").body;
        assert_eq!(said.contains("all clients behind it"), !is_effective);
        assert!(!said.contains("matches nothing"), "{said}");
        give(&nginx, &format!("{command}&confirm=true"));
        assert_eq!(passed(&nginx, "/", scraper) == 0, is_effective, "{realip}");
        // A worker samples its first request, and then at least one of so many.
        let mut direct = Connection::open(nginx.port).unwrap();
        for _ in 0..2 * EVERY_DEFAULT {
            direct.get("/").unwrap();
        }
        let response = post(nginx.port, command);
        assert_eq!(response.status, 200, "{realip}");
        assert_eq!(response.body.contains("some requests"), !is_effective);
    }
}

// spec: ban-22
#[test]
fn a_ban_has_a_caveat_exactly_if_its_client_still_passes() {
    const REALIP: &str = "set_real_ip_from 127.0.0.1;";
    const LIST: &str = "set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;";
    const BOTH: &str = "set_real_ip_from 127.0.0.1; set_real_ip_from 198.51.100.0/24;
        real_ip_header X-Forwarded-For; real_ip_recursive on;";
    const CDN: &str = "X-Real-IP: 198.51.100.7\r\nX-Forwarded-For: 203.0.113.9, 198.51.100.7";
    const NAMED: &str = "X-Real-IP: 198.51.100.7\r\nCF-Connecting-IP: 203.0.113.9";
    const AZURE: &str = "X-Real-IP: 198.51.100.7\r\nX-Azure-ClientIP: 203.0.113.9";
    const AWS: &str = "X-Real-IP: 198.51.100.7\r\nCloudFront-Viewer-Address: 203.0.113.9:46532";
    for (realip, key, headers, network, is_effective) in [
        (REALIP, "remote_addr", CDN, "203.0.113.0/24", false),
        (REALIP, "remote_addr", NAMED, "203.0.113.0/24", false),
        (REALIP, "remote_addr", AZURE, "203.0.113.0/24", false),
        (REALIP, "remote_addr", AWS, "203.0.113.0/24", false),
        (LIST, "remote_addr", CDN, "203.0.113.0/24", false),
        (BOTH, "remote_addr", CDN, "203.0.113.0/24", true),
        ("", "masked", CDN, "203.0.113.9", false),
        ("", "masked", CDN, "203.0.113.0/24", true),
        (BOTH, "http_x_api_key", CDN, "203.0.113.0/24", false),
        ("", "last", CDN, "203.0.113.0/24", false),
    ] {
        let http = format!(
            r"gabion_limit_zone zone=z:1m; {realip}
            map $http_x_forwarded_for $masked {{ ~^(?<net>\d+\.\d+\.\d+)\. $net.0; }}
            map $http_x_forwarded_for $last {{ ~(?<hop>[\d.]+)$ $hop; }}
            gabion_limit_rule all ${key} rate=9999r/w;
            server {{ listen 127.0.0.1:PORT; root DIR/html;
              location / {{ gabion_limit all; try_files /x.txt =404; }}
              location /admin/ {{ gabion_admin token_file=token; }} }}"
        );
        let nginx = start(&http, "");
        let mut client = Connection::open(nginx.port).unwrap();
        let head = format!("Host: localhost\r\n{headers}\r\n");
        for _ in 0..20 * EVERY_DEFAULT {
            assert_eq!(client.request("GET /", &head).unwrap().status, 200);
        }
        let command = format!("ban?client={network}&for=1h&confirm=true");
        let said = post(nginx.port, &command).body;
        let found = (passed(&nginx, "/", headers) == 0, !said.contains("; but"));
        assert_eq!(found, (is_effective, is_effective), "{http}: {said}");
    }
}
