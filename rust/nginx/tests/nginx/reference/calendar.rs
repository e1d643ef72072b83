//! `window=calendar_month` across both adapters and a restart.

use crate::common::peer::Gabiond;
use crate::common::server::{Folder, Nginx, signal_to, udp_port, wait_for, wait_for_remaining};

#[test]
fn a_calendar_month_replicates_and_survives_a_restart() {
    let own = udp_port();
    let peer = udp_port();
    let disk = Folder::new();
    let site = format!(
        "gabion_limit_zone zone=z:1m; gabion_state_file {}/state;
         gabion_limit_rule plan k:$arg_k rate=100r/mo window=calendar_month domain=edge;
         gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test;
         gabion_peers 127.0.0.1:{peer};
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location / {{ gabion_limit plan; try_files /x.txt =404; }} }}",
        disk.0.display()
    );
    let limits = "- {name: plan, domain: edge, rate: 100r/mo, window: calendar_month, \
                  descriptors: [{key: k}]}\n";
    let gabiond = Gabiond::start(limits, peer, own);
    let nginx = Nginx::start("2", &site);
    assert_eq!(nginx.statuses("/?k=x", 40), [200; 40]);
    let left = wait_for_remaining(60, || gabiond.hit(&[("k", "x")]).1);
    let left = nginx.wait_for_remaining("/?k=x", left);
    drop(gabiond);
    signal_to(nginx.master_pid(), "QUIT");
    wait_for("the master's exit", || {
        !nginx.folder.0.join("nginx.pid").exists()
    });
    let response = Nginx::start("2", &site).get("/?k=x");
    assert_eq!(response.number("X-RateLimit-Remaining"), left - 1);
}
