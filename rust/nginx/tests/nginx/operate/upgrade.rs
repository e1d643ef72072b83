//! Binary upgrades (USR2): the new instance has new memory and recovers the counts by gossip.

use gabion_testkit::wait::until;

use crate::common::peer::Gabiond;
use crate::common::server::{Nginx, children, signal_to, udp_port, wait_for, wait_for_remaining};

fn member(own: u16, peers: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; gabion_limit_rule a k:$arg_k rate=100r/w domain=edge;
         gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test; {peers}
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location = /state {{ gabion off; gabion_status; }}
             location / {{ gabion_limit a; try_files /x.txt =404; }} }}"
    )
}

/// Starts the new instance beside the old one, and waits until only the new one takes requests. The
/// old master keeps running. Returns the new master's pid.
pub(crate) fn upgrade(nginx: &Nginx, meanwhile: impl FnOnce(u32)) -> u32 {
    let new_master = start_new_instance(nginx);
    meanwhile(new_master);
    signal_to(nginx.master_pid(), "WINCH");
    wait_for("the old worker's end", || nginx.workers() == [new_master]);
    new_master
}

/// Returns the new master's pid, once that has a worker.
fn start_new_instance(nginx: &Nginx) -> u32 {
    let old = nginx.workers();
    signal_to(nginx.master_pid(), "USR2");
    let is_new = |pid: &u32| !old.contains(pid) && !children(*pid).is_empty();
    until("the new master", || {
        nginx.workers().into_iter().find(is_new)
    })
}

pub(crate) fn end(nginx: &Nginx, new_master: u32) {
    signal_to(new_master, "TERM");
    wait_for("its end", || !nginx.workers().contains(&new_master));
}

#[test]
fn counts_come_back_from_the_old_instance_while_it_still_runs() {
    let own = udp_port();
    let nginx = Nginx::start("daemon", &member(own, ""));
    wait_for("the socket", || nginx.log().contains("socket is bound"));
    assert_eq!(nginx.statuses("/?k=x", 60), [200; 60]);
    let new_master = upgrade(&nginx, |_| {
        nginx.log_line("gossip goes through another port");
        wait_for("both to hear each other", || {
            nginx.log().matches("peer up").count() >= 2
        });
        // Both instances accept connections; only the old one has passed requests.
        wait_for("the new instance to catch up", || {
            let state = nginx.state();
            let is_new = state["zones"][0]["rules"][0]["counts"]["passed"] == 0;
            is_new && state["gossip"]["node_counters"]["cells"].as_u64() >= Some(1)
        });
    });
    let left = nginx.wait_for_remaining("/?k=x", 40);
    wait_for("its own port", || {
        nginx.state()["gossip"]["bound"] == format!("127.0.0.1:{own}")
    });
    assert_eq!(nginx.get("/?k=x").number("X-RateLimit-Remaining"), left - 1);
    end(&nginx, new_master);
}

// spec: slt-14
#[test]
fn an_instance_that_drains_frees_the_gossip_port_and_still_shares_its_hits() {
    let own = udp_port();
    let nginx = Nginx::start("daemon", &member(own, ""));
    wait_for("the socket", || nginx.log().contains("socket is bound"));
    let mut slow = nginx.slow_client("/?k=x");
    let new_master = start_new_instance(&nginx);
    signal_to(nginx.master_pid(), "WINCH");
    nginx.log_line("gracefully shutting down");
    wait_for("the port, and the old instance as a peer", || {
        let gossip = nginx.state()["gossip"].take();
        let mut peers = gossip["peers"].as_array().into_iter().flatten();
        gossip["bound"] == format!("127.0.0.1:{own}") && peers.any(|peer| peer["up"] == true)
    });
    slow.send_raw("Connection: close\r\n\r\n").expect("sent");
    wait_for("the old worker's end", || nginx.workers() == [new_master]);
    nginx.wait_for_remaining("/?k=x", 99);
    end(&nginx, new_master);
}

// spec: slt-14
#[test]
fn an_instance_that_ends_right_after_it_has_freed_the_port_still_shares_its_hits() {
    let own = udp_port();
    let nginx = Nginx::start("daemon", &member(own, ""));
    wait_for("the socket", || nginx.log().contains("socket is bound"));
    let mut slow = nginx.slow_client("/?k=x");
    let new_master = start_new_instance(&nginx);
    wait_for("both to hear each other", || {
        nginx.log().matches("peer up").count() >= 2
    });
    let binds = || nginx.log().matches("socket is bound").count();
    let before = binds();
    signal_to(nginx.master_pid(), "WINCH");
    wait_for("the move", || binds() > before);
    slow.send_raw("Connection: close\r\n\r\n").expect("sent");
    wait_for("the old worker's end", || nginx.workers() == [new_master]);
    nginx.wait_for_remaining("/?k=x", 99);
    end(&nginx, new_master);
}

/// Also returns nginx's configuration.
fn beside_gabiond(workers: &'static str) -> (Nginx, Gabiond, String) {
    let own = udp_port();
    let other = udp_port();
    let limits = "- {name: a, domain: edge, rate: 100r/w, descriptors: [{key: k}]}\n";
    let gabiond = Gabiond::start(limits, other, own);
    let peers = format!("gabion_peers 127.0.0.1:{other};");
    let config = member(own, &peers);
    let nginx = Nginx::start(workers, &config);
    wait_for("the peer", || {
        nginx.state()["gossip"]["peers"][0]["up"] == true
    });
    (nginx, gabiond, config)
}

// spec: slt-14
#[test]
fn a_graceful_stop_right_after_a_reload_passes_the_last_hit_on() {
    let (nginx, gabiond, config) = beside_gabiond("1");
    let mut slow = nginx.slow_client("/?k=x");
    nginx.reload_while_busy(&config);
    signal_to(nginx.master_pid(), "QUIT");
    wait_for("the new worker's end", || nginx.workers().len() == 1);
    slow.send_raw("Connection: close\r\n\r\n").expect("sent");
    assert_eq!(slow.receive().expect("a response").status, 200);
    drop(slow);
    wait_for_remaining(99, || gabiond.hit(&[("k", "x")]).1);
}

#[test]
fn counts_come_back_from_a_peer() {
    let (nginx, gabiond, _) = beside_gabiond("daemon");
    assert_eq!(nginx.statuses("/?k=x", 60), [200; 60]);
    let left = wait_for_remaining(40, || gabiond.hit(&[("k", "x")]).1);
    // The old instance is gone before the new one gets a request.
    let new_master = upgrade(&nginx, |_| {});
    nginx.wait_for_remaining("/?k=x", left);
    end(&nginx, new_master);
}

#[test]
fn hits_counted_in_replaced_memory_are_passed_on() {
    let old_port = udp_port();
    let nginx = Nginx::start("1", &member(old_port, ""));
    assert_eq!(nginx.statuses("/?k=x", 4), [200; 4]);
    let session = || nginx.state()["gossip"]["session"].as_u64();
    let first = until("a driver", session);
    let mut slow = nginx.slow_client("/?k=x");
    let old = nginx.workers();
    nginx.change(&member(udp_port(), "").replace("zone=z:1m", "zone=z:2m"));
    nginx.signal(nginx.master_pid(), "HUP");
    wait_for("the new worker", || {
        nginx.workers().iter().any(|pid| !old.contains(pid))
    });
    let shut = "gracefully shutting down";
    wait_for("the old worker to leave", || nginx.log().contains(shut));
    // Until it has stopped, the old driver would still pass the hit on.
    wait_for("the old driver's end", || {
        std::net::UdpSocket::bind(("127.0.0.1", old_port)).is_ok()
    });
    wait_for("the next driver", || session() > Some(first));
    slow.send_raw("Connection: close\r\n\r\n").expect("sent");
    wait_for("the old worker's end", || {
        nginx.workers().iter().all(|pid| !old.contains(pid))
    });
    nginx.wait_for_remaining("/?k=x", 95);
}

// spec: slt-14
#[test]
fn hits_that_peers_have_and_that_are_passed_on_count_once() {
    let ports = [udp_port(), udp_port()];
    let config = |at: usize, mib: u32| {
        member(
            ports[at],
            &format!("gabion_peers 127.0.0.1:{};", ports[1 - at]),
        )
        .replace("z:1m", &format!("z:{mib}m"))
        .replace("100r/w", "1000000r/w")
    };
    let [nginx, peer] = [0, 1].map(|at| Nginx::start("2", &config(at, 1)));
    wait_for("the peer", || {
        peer.state()["gossip"]["peers"][0]["up"] == true
    });
    let mut sent = 0;
    for mib in 2..5 {
        let session = || nginx.state()["gossip"]["session"].as_u64();
        let before = until("a driver", session);
        nginx.change(&config(0, mib));
        nginx.signal(nginx.master_pid(), "HUP");
        wait_for("the next driver", || {
            sent += nginx.statuses("/?k=x", 5).len() as u64;
            session() > Some(before)
        });
        wait_for("the old workers' end", || nginx.workers().len() == 2);
    }
    // Its next driver has all that was relayed or returned.
    nginx.reload(&config(0, 4));
    let used = 999_999 - peer.get("/?k=x").number("X-RateLimit-Remaining");
    assert!(used <= sent, "{used} of {sent}");
}
