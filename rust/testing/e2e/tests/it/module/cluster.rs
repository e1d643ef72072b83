//! Envoys as members of one cluster.

use std::net::SocketAddr;
use std::process::Command;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy_config::ANY_PORT;
use gabion_testkit::member::{Member, free_udp_ports, module_text, peers_up};
use gabion_testkit::wait::{block_on, wait_for};
use gabion_testkit::{Scratch, retry_after_stall};

use crate::module::in_flight::Held;
use crate::module::proxy::{Backend, Proxy, per_user};

/// The settings of one member. No wait for an owner times out on a busy machine.
pub(crate) fn joining(at: usize, all: &[SocketAddr]) -> String {
    module_text("exact_timeout_min: 1m\n", ANY_PORT, at, all)
}

fn wait_for_owners(proxies: &[&Proxy]) {
    wait_for("every member to know all owners", || {
        proxies.iter().all(|proxy| {
            let exact = &proxy.json("/snapshot")["exact"];
            let mut limiters = exact["limiters"].as_object().into_iter().flatten();
            exact["owners"].as_array().map(Vec::len) == Some(proxies.len())
                && limiters.all(|(_, limiter)| limiter["reason"].is_null())
        })
    });
}

/// Sends 40 requests at once, in turn to each proxy. Returns how many were admitted.
fn burst(pair: &[Proxy; 2], user: &str) -> usize {
    std::thread::scope(|scope| {
        let to = pair.each_ref().map(|proxy| proxy.envoy.listener);
        let ask = |to| scope.spawn(move || wire::ask(to, "GET /", &[("x-user", user)]).unwrap());
        let all = Vec::from_iter(to.into_iter().cycle().take(40).map(ask));
        let statuses = all.into_iter().map(|each| each.join().unwrap().status);
        statuses
            .inspect(|status| assert!([200, 429].contains(status)))
            .filter(|status| *status == 200)
            .count()
    })
}

/// A busy machine can stall a member until its peer gives up on it. Only such a burst may miss
/// the limit, and it is repeated for another user.
// spec: exa-12, exa-15
#[test]
fn an_exact_limit_holds_under_a_burst_at_two_envoys() {
    let (backend, ports) = (Backend::start(), free_udp_ports(2).unwrap());
    let rule = per_user("rate: 1r/d, burst: 5, pace: exact");
    let pair = [0, 1].map(|i| backend.plain(&(joining(i, &ports) + &rule)));
    let own = |proxy: &Proxy| proxy.json("/snapshot")["exact"]["peer_timeouts"].as_u64();
    let timeouts = || pair.iter().filter_map(own).sum::<u64>();
    let mut admitted = Vec::new();
    for _ in 0..4 {
        retry_after_stall(|| {
            let before = timeouts();
            wait_for_owners(&[&pair[0], &pair[1]]);
            let count = burst(&pair, &format!("user-{}", admitted.len()));
            admitted.push(count);
            if count == 5 {
                return Ok(());
            }
            let what = format!("a peer timeout that explains {count} admissions");
            wait_for(&what, || timeouts() > before);
            Err(what)
        });
    }
    assert_eq!(backend.0.served(), admitted.iter().sum::<usize>() as u64);
    pair[0].wait_for_stat("gabion_members", 2);
}

#[test]
fn a_slot_at_one_envoy_counts_at_another() {
    let (backend, ports) = (Backend::start(), free_udp_ports(2).unwrap());
    let yaml = |i: usize| {
        joining(i, &ports).replace("1m", "300ms") + &per_user("concurrency: 1, pace: exact")
    };
    let (held, other) = (Held::start(&yaml(0)), backend.plain(&yaml(1)));
    wait_for_owners(&[&held.0, &other]);
    let ends = held.open();
    wait_for("a denial", || other.as_user("ann").status == 429);
    drop(ends);
    wait_for("an admission", || other.as_user("ann").status == 200);
}

#[test]
fn a_rule_written_for_gabiond_shares_its_count_with_it() {
    let (backend, ports, dir) = (Backend::start(), free_udp_ports(2).unwrap(), Scratch::new());
    let rule = "limits: [{name: per_ip, domain: edge, descriptors: [{key: remote_address}],
        rate: 1r/d, burst: 3}]";
    let config = format!("envoy_bind: 127.0.0.1:0\n{}{rule}", joining(0, &ports));
    let mut command = Command::new(gabion_envoy_e2e::gabiond().unwrap());
    command.arg(dir.file("gabiond.yaml", &config));
    let gabiond = block_on(Member::launch("gabiond", command, &dir.0)).unwrap();
    let proxy = backend.plain(&(joining(1, &ports) + rule));
    wait_for("gossip", || peers_up(&proxy.json("/snapshot")) == 1);
    assert_eq!(
        [0; 4].map(|_| proxy.get("/", &[]).status),
        [200, 200, 200, 429]
    );
    wait_for("gabiond to deny the address", || {
        let line = "GET /explain?domain=edge&descriptor=remote_address=127.0.0.1";
        let body = wire::ask(gabiond.admin, line, &[]).unwrap().body;
        serde_json::from_str::<serde_json::Value>(&body).unwrap()["answer"]["code"] == "OVER_LIMIT"
    });
}
