//! Panics injected into a debug build: requests are admitted and workers survive.

use crate::common::server::{Environment, Folder, Nginx, limited, udp_port, wait_for};

fn planted(place: &str, gossip: &str) -> Nginx {
    let more = format!("env GABION_PLANT={place};");
    let environment = Environment {
        more: &more,
        env: &[],
    };
    let http = format!("gabion_limit_rule a k:$arg_k rate=5r/w; {gossip}");
    Nginx::start_with(Folder::new(), "2", &environment, &limited(&http, "a"))
}

#[test]
fn a_panic_in_a_decision_is_caught_and_the_request_is_admitted() {
    let nginx = planted("decision", "");
    let workers = nginx.workers();
    assert_eq!(nginx.statuses("/?k=x", 20), [200; 20]);
    assert!((1..20).contains(&nginx.log().matches("gabion failed inside").count()));
    assert_eq!(nginx.state()["fail_open"]["internal"], 20);
    assert_eq!(nginx.workers(), workers, "no worker died");
    assert_eq!(nginx.count("a", "passed"), 0);
}

#[test]
fn a_panic_in_gossip_never_stops_decisions() {
    let gossip = format!("gabion_gossip_bind 127.0.0.1:{};", udp_port());
    let nginx = planted("gossip", &gossip);
    let workers = nginx.workers();
    wait_for("the complaint of several attempts", || {
        nginx
            .log()
            .matches("gossip failed inside this worker")
            .count()
            >= 3
    });
    let statuses = nginx.statuses("/?k=x", 8);
    let admitted = statuses.iter().filter(|status| **status == 200).count();
    assert_eq!(admitted, 5, "{statuses:?}");
    assert_eq!(nginx.workers(), workers, "no worker died");
    let state = nginx.state();
    assert_eq!(
        state["gossip"]["state"], "nothing was posted yet",
        "{state}"
    );
}
