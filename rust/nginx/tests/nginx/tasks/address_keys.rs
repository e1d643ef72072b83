//! The key of a client's address, whether a rule reads it as text or as bytes. spec: rule-38
#![allow(clippy::unwrap_used)] // a test fails by panicking

use serde_json::Value;

use super::clients::{TOKEN, post};
use crate::common::server::{Folder, Nginx, site};

const VARIABLES: [&str; 2] = ["$remote_addr", "$binary_remote_addr"];
/// Limits of two requests for each `ADDRESS`, and the directives that apply them.
const OF_DIRECTIVE: [&str; 2] = [
    "gabion_limit_rule ip client:ADDRESS rate=2r/d;",
    "gabion_limit ip;",
];
const OF_DOMAIN: [&str; 2] = [
    "gabion_limit_rule ip client:ADDRESS rate=2r/d domain=edge;",
    "gabion_limit ip;",
];
const OF_FILE: [&str; 2] = [
    "gabion_rules_file policy.yaml; gabion_bind client ADDRESS;",
    "gabion_domain api;",
];
const RULES: [[&str; 2]; 3] = [OF_DIRECTIVE, OF_DOMAIN, OF_FILE];

fn config([limit, selector]: [&str; 2], variable: &str) -> String {
    let server = format!(
        "set_real_ip_from 127.0.0.1; location / {{ {selector} empty_gif; }}
         location /admin/ {{ gabion_admin token_file=token; }}"
    );
    site(&limit.replace("ADDRESS", variable), &server)
}

fn start(limit: [&str; 2], variable: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    folder.write(
        "policy.yaml",
        "limits: [{name: ip, by: client, rate: 2r/d}]",
    );
    Nginx::start_in(folder, "1", &config(limit, variable))
}

fn status(nginx: &Nginx, address: &str) -> u16 {
    let header = format!("X-Real-IP: {address}\r\n");
    nginx.get_with("/", &header).status
}

/// The statuses of the first three addresses that start with `network`.
fn three_of(nginx: &Nginx, network: &str) -> [u16; 3] {
    [1, 2, 3].map(|host| status(nginx, &format!("{network}{host}")))
}

#[test]
fn an_ipv6_subscriber_has_one_key_and_other_neighbours_have_their_own() {
    for limit in RULES {
        for variable in VARIABLES {
            let nginx = start(limit, variable);
            for (network, last) in [
                ("2001:db8:1:2::", 429),
                ("2001:db8:1:3:a:b:c:", 429),
                ("192.0.2.", 200),
                ("::ffff:198.51.100.", 200),
                ("64:ff9b::c000:", 200),
                ("fd00::", 200),
            ] {
                let statuses = three_of(&nginx, network);
                assert_eq!(statuses, [200, 200, last], "{network} {variable} {limit:?}");
            }
        }
    }
}

#[test]
fn a_prefixed_zone_counts_each_address_as_nginx_does() {
    let zone = [
        "gabion_limit_req_zone ADDRESS zone=ip:1m rate=1r/m;",
        "gabion_limit_req zone=ip;",
    ];
    for variable in VARIABLES {
        let nginx = start(zone, variable);
        assert_eq!(three_of(&nginx, "2001:db8::"), [200; 3], "{variable}");
        assert_eq!(three_of(&nginx, "2001:db8::"), [503; 3], "{variable}");
    }
}

#[test]
fn the_admin_api_lists_resets_and_bans_a_subscriber_s_key() {
    for limit in RULES {
        for variable in VARIABLES {
            let case = format!("{variable} {limit:?}");
            let nginx = start(limit, variable);
            let give = |command: &str| {
                let response = post(nginx.port, command);
                assert_eq!(response.status, 200, "{command} {case}: {}", response.body);
            };
            assert_eq!(three_of(&nginx, "2001:db8:1:2::"), [200, 200, 429]);
            let page = nginx.get_with("/admin/denied", &format!("Gabion-Token: {TOKEN}\r\n"));
            let page: Value = serde_json::from_str(&page.body).unwrap();
            let listed = &page["rules"][0]["keys"][0]["key"];
            assert_eq!(listed, "client=2001:db8:1:2::/64", "{case}");
            give("reset?rule=ip&entry=2001:db8:1:2::99");
            assert_eq!(status(&nginx, "2001:db8:1:2::1"), 200, "{case}");
            for (entry, address) in [
                ("2001:db8:2:2::/64", "2001:db8:2:2::1"),
                ("2001:db8:3:2::99", "2001:db8:3:2::1"),
                ("192.0.2.1", "192.0.2.1"),
            ] {
                give(&format!("ban?rule=ip&entry={entry}&for=1h"));
                assert_eq!(status(&nginx, address), 429, "{entry} {case}");
            }
            assert_eq!(status(&nginx, "2001:db8:3:3::1"), 200, "{case}");
        }
    }
}

#[test]
fn a_shared_rule_has_the_same_key_for_the_bytes_and_the_text_of_an_address() {
    for limit in [OF_DOMAIN, OF_FILE] {
        let addresses = ["192.0.2.1", "2001:db8::1", "fd00::1"];
        let nginx = start(limit, "$binary_remote_addr");
        let round = || addresses.map(|address| status(&nginx, address));
        assert_eq!(round(), [200; 3]);
        nginx.reload(&config(limit, "$remote_addr"));
        assert_eq!([round(), round()], [[200; 3], [429; 3]], "{limit:?}");
    }
}
