//! Updates of a flag and a lookup that several teams declare. Old listeners never finish draining.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{port, Scratch};

use crate::module::listeners::{draining_for, gateway_of, named, publish};
use crate::module::proxy::{plain_listener, Backend};

fn policy(quota: u64) -> String {
    format!(
        "response_headers: always\nbind: {{user: {{header: x-user}}}}\n\
         flags: {{f: {{default: {quota}%}}}}\n\
         attributes: {{quota: {{lookup: {{from: user, values: {{ann: {quota}}}}}}}}}\n\
         limits: [{{name: r, domain: edge, match: request, rate: 1000r/d, limit_from: quota, \
         descriptors: [{{key: user}}]}}]"
    )
}

fn limit(at: SocketAddr, team: usize) -> u64 {
    let ask = || wire::ask(at, &format!("GET /{team}/"), &[("x-user", "ann")]).ok();
    until("the listener", ask).number("x-ratelimit-limit")
}

#[test]
fn a_gateway_s_update_applies_exactly_if_its_teams_agree() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let at = port::reserve().unwrap();
    let update = |quotas: [u64; 2]| publish(&dir, &[gateway_of(at, &quotas.map(policy))]);
    update([10, 10]);
    let proxy = draining_for("3600", &backend, &dir);
    assert_eq!([limit(at, 0), limit(at, 1)], [10, 10]);
    for (quotas, rejections) in [[20, 10], [10, 20], [20, 30]].into_iter().zip(1..) {
        update(quotas);
        proxy.wait_for_stat("lds.update_rejected", rejections);
        assert_eq!([limit(at, 0), limit(at, 1)], [10, 10]);
    }
    // The other team is idle meanwhile.
    for (team, quota) in [(0, 20), (1, 30), (0, 10)] {
        update([quota; 2]);
        wait_for("the change", || limit(at, team) == quota);
    }
    let log = proxy.envoy.process.log();
    assert!(
        !log.contains("reload_refused") && !log.contains("filters_disagree"),
        "{log}"
    );
}

#[test]
fn another_listener_leaves_a_declaration_alone_until_both_agree() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let [a, b] = [(); 2].map(|()| port::reserve().unwrap());
    let team =
        |name, at, policy: String| named(name, plain_listener(at, &policy.replace("edge", name)));
    let owned = |owner: &str, quota| format!("owner: {owner}\n{}", policy(quota));
    let first = team("a", a, owned("web", 10));
    publish(&dir, std::slice::from_ref(&first));
    let proxy = draining_for("3600", &backend, &dir);
    assert_eq!(limit(a, 0), 10);

    publish(&dir, &[first.clone(), team("b", b, owned("jobs", 20))]);
    proxy.wait_for_stat("lds.update_rejected", 1);

    let second = team("b", b, owned("web", 20));
    publish(&dir, &[first, second.clone()]);
    assert_eq!([limit(b, 0), limit(a, 0)], [10, 10]);
    proxy.envoy.process.log_line("filters_disagree");

    publish(&dir, &[team("a", a, owned("web", 20)), second]);
    wait_for("the change", || limit(b, 0) == 20);
}
