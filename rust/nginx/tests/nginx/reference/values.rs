//! Nothing in a request switches a rule off.

use crate::common::http2::Http2;
use crate::common::peer::Gabiond;
use crate::common::server::{Folder, Nginx, udp_port, wait_for_remaining};
use crate::http::Connection;

const POLICY: &str = "
- {name: api, domain: edge, match: request, rate: 30r/w, only_if: [{path: '/api/*'}],
   descriptors: [{key: client}, {key: http_user, fallback: nobody}]}
attributes:
  client: {client_address: {trusted_proxies: [127.0.0.1]}}
";

fn start(limits: &str, listen: &str, more: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("policy.yaml", &format!("limits:\n{limits}"));
    let http = format!(
        "gabion_limit_zone zone=z:4m; gabion_rules_file policy.yaml; {more}
         large_client_header_buffers 8 64k;
         server {{ listen 127.0.0.1:PORT {listen}; location = /state {{ gabion_status; }}
             location / {{ gabion_domain edge; empty_gif; }} }}"
    );
    Nginx::start_in(folder, "1", &http)
}

#[test]
fn a_padded_request_has_the_same_counter_in_nginx_and_gabiond() {
    let own = udp_port();
    let other = udp_port();
    let gabiond = Gabiond::start(POLICY, other, own);
    let gossip = format!(
        "gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test;
         gabion_peers localhost:{other};"
    );
    let nginx = start(POLICY, "", &gossip);
    let path = format!("/api/{}", "p".repeat(30_000));
    let user = "\u{fc}".repeat(15_000);
    let forged = "192.0.2.9, ".repeat(3_000) + "192.0.2.8";
    let headers =
        format!("User: {user}\r\nX-Forwarded-For: {forged}\r\nX-Forwarded-For: 192.0.2.1\r\n");
    for left in (20..30).rev() {
        assert_eq!(
            nginx
                .get_with(&path, &headers)
                .number("X-RateLimit-Remaining"),
            left
        );
    }
    let entries = [
        ("path", &*path),
        ("http_user", &user),
        ("peer", "127.0.0.1"),
        ("forwarded", &(forged + ",192.0.2.1")),
    ];
    wait_for_remaining(20, || gabiond.hit(&entries).1);
}

#[test]
fn values_that_are_not_utf_8_are_counted_byte_for_byte() {
    let nginx = start(POLICY, "", "");
    let mut connection = Connection::open(nginx.port).unwrap();
    for (user, left) in [(0xff, 29), (0xfe, 29), (0xff, 28)] {
        let head = b"GET /api/%ff HTTP/1.1\r\nHost: x\r\nX-Forwarded-For: \xff\r\nUser: ";
        connection
            .send_raw(&[&head[..], &[user], b"\r\n\r\n"].concat())
            .unwrap();
        assert_eq!(
            connection
                .receive()
                .unwrap()
                .number("X-RateLimit-Remaining"),
            left
        );
    }
}

#[test]
fn a_long_path_is_counted_over_http_2() {
    // The directive matters before nginx 1.19.7, and is ignored since.
    let nginx = start(POLICY, "http2", "http2_max_field_size 16k;");
    let path = format!("/api/{}", "p".repeat(10_000));
    let statuses = Http2::open(nginx.port).get_all(&[path.as_str(); 32]);
    assert_eq!(statuses[28..], [200, 200, 429, 429]);
}

#[test]
fn matching_many_rules_does_not_push_another_out() {
    let rule = "domain: edge, match: request, descriptors: []";
    for count in [20, 300] {
        let mut limits = String::new();
        for n in 0..count {
            limits += &format!("- {{name: r{n}, {rule}, rate: 9r/w}}\n");
        }
        limits += &format!("- {{name: tight, {rule}, rate: 2r/w, only_if: [{{path: /}}]}}\n");
        let nginx = start(&limits, "", "");
        assert_eq!(nginx.get("/").all("RateLimit-Name"), ["tight"]);
        assert_eq!(nginx.statuses("/", 3), [200, 429, 429]);
        assert_eq!(nginx.get("/other").number("X-RateLimit-Remaining"), 6);
    }
}

#[test]
fn a_rule_of_a_file_counts_by_more_keys_than_a_directive_can_bind() {
    let keys: Vec<_> = (0..12).map(|n| format!("{{key: arg_k{n}}}")).collect();
    let rule = format!(
        "- {{name: wide, domain: d, rate: 1r/w, descriptors: [{}]}}",
        keys.join(",")
    );
    let nginx = start(&(rule + POLICY), "", "gabion_limit wide;");
    let query: Vec<_> = (0..12).map(|n| format!("k{n}=x")).collect();
    assert_eq!(
        nginx.statuses(&format!("/?{}", query.join("&")), 2),
        [200, 429]
    );
}
