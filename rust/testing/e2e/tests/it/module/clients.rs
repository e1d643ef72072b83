//! Bans and exemptions of clients in the Envoy module.

use crate::module::proxy::{Backend, Proxy, allowing};

/// How many of four requests of a user pass.
fn passed(proxy: &Proxy, user: &str, forwarded: &str) -> usize {
    let headers = [("x-user", user), ("x-forwarded-for", forwarded)];
    let statuses = (0..4).map(|_| proxy.get("/", &headers).status);
    statuses.filter(|status| *status == 200).count()
}

fn post(proxy: &Proxy, command: &str) -> u16 {
    proxy.admin(&format!("POST /{command}"), &[]).status
}

// spec: ban-18
#[test]
fn a_rule_by_user_follows_the_client_of_its_policy() {
    let backend = Backend::start();
    let client = "attributes: {client: {client_address: {trusted_proxies: [127.0.0.1]}}}";
    // The second takes the short path.
    for rule in [allowing(2), allowing(2).replace("match: request, ", "")] {
        let proxy = backend.plain(&format!("admin_bind: 127.0.0.1:0\n{client}\n{rule}"));
        assert_eq!(post(&proxy, "ban?client=203.0.113.0/24&for=1h"), 200);
        assert_eq!(post(&proxy, "exempt?client=192.0.2.1&for=1h"), 200);
        for (user, forwarded, expected) in [
            ("a", "203.0.113.1", 0),
            ("192.0.2.1", "192.0.2.1, 203.0.113.1", 0),
            ("192.0.2.1", "192.0.2.1, 198.51.100.1", 2),
            ("b", "192.0.2.1", 4),
        ] {
            assert_eq!(passed(&proxy, user, forwarded), expected, "{forwarded}");
        }
    }
}

// spec: ban-18, ban-21
#[test]
fn without_a_client_address_envoys_own_is_the_client() {
    let backend = Backend::start();
    let proxy = backend.plain(&format!("admin_bind: 127.0.0.1:0\n{}", allowing(9)));
    assert_eq!(post(&proxy, "ban?client=127.0.0.1&for=1h"), 409);
    assert_eq!(proxy.as_user("a").status, 200);
    assert_eq!(
        post(&proxy, "ban?client=127.0.0.1&for=1h&confirm=true"),
        200
    );
    assert_eq!(proxy.as_user("a").status, 429);
}

// spec: ban-21
#[test]
fn the_ban_of_a_later_hop_in_a_key_needs_a_confirmation() {
    let backend = Backend::start();
    let rule = allowing(9).replace("user", "client_ip");
    let proxy = backend.plain(&format!("admin_bind: 127.0.0.1:0\n{rule}"));
    proxy.get("/", &[("x-client_ip", "192.0.2.1, 198.51.100.7")]);
    assert_eq!(post(&proxy, "ban?client=198.51.100.0/24&for=1h"), 409);
    assert_eq!(post(&proxy, "ban?client=192.0.2.0/24&for=1h"), 200);
}

// spec: ban-21
#[test]
fn a_ban_behind_a_proxy_that_is_not_trusted_needs_a_confirmation() {
    let backend = Backend::start();
    for (trusted, status, passes) in [("127.0.0.1", 409, 4), ("127.0.0.1, 198.51.100.7", 200, 0)] {
        let client = format!("{{client: {{client_address: {{trusted_proxies: [{trusted}]}}}}}}");
        let rule = allowing(9);
        let proxy = backend.plain(&format!(
            "admin_bind: 127.0.0.1:0\nattributes: {client}\n{rule}"
        ));
        let hops = "203.0.113.9, 198.51.100.7";
        assert_eq!(passed(&proxy, "a", hops), 4);
        let command = "ban?client=203.0.113.0/24&for=1h";
        assert_eq!(post(&proxy, command), status);
        assert_eq!(post(&proxy, &format!("{command}&confirm=true")), 200);
        assert_eq!(passed(&proxy, "a", hops), passes);
    }
}

// spec: ban-21
#[test]
fn so_does_one_behind_a_cdn_that_names_the_client_in_its_own_header() {
    let backend = Backend::start();
    let client = "attributes: {client: {client_address: {trusted_proxies: [127.0.0.1]}}}";
    for (forwarded, status) in [("198.51.100.7", 409), ("203.0.113.9", 200)] {
        let rule = allowing(9);
        let proxy = backend.plain(&format!("admin_bind: 127.0.0.1:0\n{client}\n{rule}"));
        let headers = [
            ("x-user", "a"),
            ("x-forwarded-for", forwarded),
            ("cf-connecting-ip", "203.0.113.9"),
        ];
        for _ in 0..4 {
            assert_eq!(proxy.get("/", &headers).status, 200);
        }
        assert_eq!(post(&proxy, "ban?client=203.0.113.0/24&for=1h"), status);
    }
}
