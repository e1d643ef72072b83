//! How both adapters determine the client's address behind proxies.

use std::net::Ipv4Addr;

use gabion_envoy_e2e::doors::{Cluster, Doors, until};

use crate::examples::common::{checked, denied_by, name, policy, registry};

/// An untrusted peer. All of 127.0.0.0/8 is local.
const UNTRUSTED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const LINE: &str = "GET /v2/x";

/// Settings that admit two requests per address, with negligible refill.
fn settings(trusted: &str) -> String {
    format!("global_rps = 100000.0\nper_ip_rps = 0.0001\nburst = 2\ntrusted_proxies = [{trusted}]")
}

/// Exhausts the limit of `client`, then returns whether `forwarded` resolves to the same client.
fn same_client(doors: &Doors, forwarded: &str, client: &str) -> bool {
    for _ in 0..3 {
        doors.both(LINE, &[("X-Forwarded-For", client)]);
    }
    let answer = doors.both(LINE, &[("X-Forwarded-For", forwarded)]);
    assert!(matches!(answer.status, 200 | 429), "{answer:?}");
    answer.status == 429 && name(&answer) == "registry_per_ip"
}

#[test]
fn the_client_is_the_rightmost_untrusted_hop() {
    let doors = registry(
        Cluster::Apart,
        &settings("\"127.0.0.1\", \"10.0.0.0/8\", \"192.0.2.7\", \"fd00::/8\", \"2001:db8:f::1\""),
    );
    // Each line has its own client, so that a wrong match is admitted and fails the test.
    for (forwarded, client) in [
        // Hops that the client prepends are ignored.
        ("6.6.6.6, 203.0.113.1", "203.0.113.1"),
        ("10.0.0.1, 203.0.113.2", "203.0.113.2"),
        ("6.6.6.6, 10.9.9.9, 203.0.113.3, 10.1.2.3", "203.0.113.3"),
        // Trusted hops are skipped, whatever their form.
        ("203.0.113.4, 10.1.2.3", "203.0.113.4"),
        ("203.0.113.5,10.1.2.3 ,  192.0.2.7", "203.0.113.5"),
        ("203.0.113.6, fd00::7", "203.0.113.6"),
        ("203.0.113.7, 2001:db8:f:0::1", "203.0.113.7"),
        ("203.0.113.8, ::ffff:10.1.2.3", "203.0.113.8"),
        ("203.0.113.9, [fd00::7]:443", "203.0.113.9"),
        ("203.0.113.10, 10.1.2.3:8080", "203.0.113.10"),
        // Ways to write one client.
        ("203.0.113.11:4711", "203.0.113.11"),
        ("::ffff:203.0.113.12", "203.0.113.12"),
        ("2001:DB8:0:13:0::1", "2001:db8:0:13::1"),
        ("[2001:db8:0:14::1]:443", "2001:db8:0:14::1"),
        // An address just outside the trusted range is the client.
        ("203.0.113.15, 192.0.2.8, 10.1.2.3", "192.0.2.8"),
        ("203.0.113.16, 11.0.0.1", "11.0.0.1"),
        // All trusted: the leftmost.
        ("10.0.0.17, 10.1.2.3", "10.0.0.17"),
        // An invalid hop ends the search, and the last valid one is the client.
        ("203.0.113.18, unknown, 10.0.0.18", "10.0.0.18"),
        ("203.0.113.19, _hidden, 10.0.0.19, 10.1.2.3", "10.0.0.19"),
        ("203.0.113.20, 10.0.0.20, 300.1.1.1", "127.0.0.1"),
    ] {
        assert!(
            same_client(&doors, forwarded, client),
            "{forwarded} is {client}"
        );
    }
}

#[test]
fn several_header_lines_are_one_list() {
    let doors = registry(Cluster::Apart, &settings("\"127.0.0.1\", \"10.0.0.0/8\""));
    let lines = [
        ("X-Forwarded-For", "6.6.6.6"),
        ("X-Forwarded-For", "203.0.113.50"),
        ("X-Forwarded-For", "10.1.1.1"),
    ];
    assert_eq!(denied_by(&doors, LINE, &lines), "passed");
    assert_eq!(denied_by(&doors, LINE, &lines), "passed");
    assert_eq!(denied_by(&doors, LINE, &lines), "registry_per_ip");
    let one = [("X-Forwarded-For", "203.0.113.50")];
    assert_eq!(denied_by(&doors, LINE, &one), "registry_per_ip");
}

#[test]
fn without_trusted_proxies_the_peer_is_the_client() {
    let doors = registry(Cluster::Apart, &settings(""));
    for n in 0..2 {
        let forged = format!("203.0.113.{n}");
        let header = [("X-Forwarded-For", forged.as_str())];
        assert_eq!(denied_by(&doors, LINE, &header), "passed");
    }
    assert_eq!(
        denied_by(&doors, LINE, &[("X-Forwarded-For", "203.0.113.9")]),
        "registry_per_ip"
    );
    assert_eq!(doors.both_from(UNTRUSTED, LINE, &[]).status, 200);
}

#[test]
fn forged_headers_from_others_are_ignored_and_take_no_memory() {
    let doors = registry(Cluster::Apart, &settings("\"127.0.0.1\""));
    let mut passed = 0;
    for n in 0..400 {
        let forged = format!("198.51.{}.{}, 127.0.0.1", n / 200, n % 200);
        let answer = doors.both_from(UNTRUSTED, LINE, &[("X-Forwarded-For", &forged)]);
        passed += u32::from(answer.status == 200);
    }
    assert_eq!(passed, 2);
    for rule in doors
        .json("/rules?rule=registry_per_ip")
        .unwrap()
        .as_array()
        .unwrap()
    {
        assert_eq!(rule["live_keys"], 1, "{rule}");
    }
}

#[test]
fn a_throttled_warning_names_the_untrusted_private_peer() {
    let doors = registry(Cluster::Apart, &settings("\"127.0.0.1\""));
    let start = std::time::Instant::now();
    for _ in 0..50 {
        doors.both_from(UNTRUSTED, LINE, &[("X-Forwarded-For", "203.0.113.50")]);
    }
    let advice = "forwarded headers from untrusted peer 127.0.0.2; add it to trusted_proxies if \
                  it is your proxy";
    for program in ["gabiond", "nginx"] {
        let lines = until("the warning", || {
            let count = doors.log(program).matches(advice).count();
            Ok((count > 0).then_some(count))
        });
        let most = 10.max(2 * (start.elapsed().as_secs() + 1));
        assert!(lines.unwrap() as u64 <= most, "{program}");
    }
    // Neither a trusted peer nor a request without the header causes a warning.
    let calm = registry(Cluster::Apart, &settings("\"127.0.0.1\""));
    calm.both(LINE, &[("X-Forwarded-For", "203.0.113.50")]);
    calm.both_from(UNTRUSTED, LINE, &[]);
    for program in ["gabiond", "nginx"] {
        assert!(!calm.log(program).contains("untrusted peer"), "{program}");
    }
}

#[test]
fn a_chain_of_very_many_hops_is_read_to_its_end() {
    let doors = registry(Cluster::Apart, &settings("\"127.0.0.1\", \"10.0.0.0/8\""));
    let long: Vec<String> = (0..300)
        .map(|n| format!("10.1.{}.{}", n / 100, n % 100))
        .collect();
    let long = long.join(", ");
    let statuses: Vec<u16> = (0..3)
        .map(|_| doors.both(LINE, &[("X-Forwarded-For", &long)]).status)
        .collect();
    assert_eq!(statuses, [200, 200, 429]);
    // The first untrusted hop is the client, however many trusted ones follow it.
    let longer = format!("6.6.6.6, 203.0.113.1, {long}");
    assert!(!same_client(&doors, &longer, "6.6.6.6"));
    assert!(same_client(&doors, &longer, "203.0.113.1"));
}

#[test]
fn a_preset_is_a_list_of_networks_with_a_date() {
    let doors = registry(
        Cluster::Apart,
        &settings("\"127.0.0.1\", \"preset:cloudflare\""),
    );
    for edge in [
        "173.245.48.5",
        "131.0.75.255",
        "2606:4700::1111",
        "2a06:98c7:ffff::1",
    ] {
        let forwarded = format!("203.0.113.70, {edge}");
        assert!(same_client(&doors, &forwarded, "203.0.113.70"), "{edge}");
    }
    // A last hop outside the preset's networks is the client.
    assert!(same_client(
        &doors,
        "203.0.113.71, 131.0.76.0",
        "131.0.76.0"
    ));
    let unknown = "[api.rate_limit]\ntrusted_proxies = [\"preset:cloudfare\"]\n";
    for (taken, printed) in checked("rate-limit.toml", unknown) {
        assert!(!taken && printed.contains("cloudflare"), "{printed}");
    }
}

#[test]
fn a_group_of_64_bits_is_one_client_of_ipv6_and_an_address_one_of_ipv4() {
    let doors = policy(
        Cluster::Apart,
        "attributes:
  client_ip:
    client_address: {peer: peer, forwarded: forwarded, trusted_proxies: [127.0.0.1], \
         ipv6_prefix: 64}
limits:
- {name: per, domain: edge, match: request, descriptors: [{key: client_ip}], rate: 1r/d, \
         raw_body: later}
",
    );
    let ask = |client: &str| denied_by(&doors, LINE, &[("X-Forwarded-For", client)]);
    assert_eq!(ask("2001:db8:1:2::1"), "passed");
    assert_eq!(ask("2001:db8:1:2:ffff:ffff:ffff:ffff"), "per");
    assert_eq!(ask("2001:db8:1:3::1"), "passed");
    assert_eq!(ask("203.0.113.50"), "passed");
    assert_eq!(ask("203.0.113.51"), "passed");
    assert_eq!(ask("::ffff:203.0.113.50"), "per");
}

#[test]
fn without_ipv6_prefix_a_group_of_64_bits_is_the_key() {
    let doors = registry(Cluster::Apart, &settings("\"127.0.0.1\""));
    let ask = |client: &str| denied_by(&doors, LINE, &[("X-Forwarded-For", client)]);
    assert_eq!(ask("2001:db8:1:2::1"), "passed");
    assert_eq!(ask("2001:db8:1:2::2"), "passed");
    assert_eq!(ask("2001:db8:1:2:ffff::3"), "registry_per_ip");
    assert_eq!(ask("2001:db8:1:3::1"), "passed");
}
