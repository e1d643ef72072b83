//! The console's routes and the cluster's busiest keys, from any worker.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use serde_json::{json, Value};

use crate::http::{get_with, Connection};
use crate::peer::Gabiond;
use crate::server::*;

const ADMIN: &str = "location /ops/gabion/ { gabion_admin; }";

/// The texts of the busiest keys, if every peer has answered.
fn busiest(port: u16, prefix: &str) -> Option<Vec<Value>> {
    let page = get_with(port, &format!("{prefix}/ui/state"), "").body;
    let state = &serde_json::from_str::<Value>(&page).unwrap()[0];
    let keys = state["keys"]["busiest"].as_array()?.iter();
    let is_whole = state["members"]["count"] == 2 && state["members"]["no_answer"] == json!([]);
    is_whole.then(|| keys.map(|row| row["entry"].clone()).collect())
}

// spec: srv-1, srv-2
#[test]
fn nginx_and_gabiond_list_each_other_s_clients_but_no_local_rule() {
    let [own, other] = [(); 2].map(|()| udp_port());
    let rule = |name| {
        format!("- {{name: {name}, domain: edge, rate: 9000r/d, descriptors: [{{key: {name}}}]}}\n")
    };
    let peer = Gabiond::start(&(rule("user") + &rule("private")), other, own);
    let http = format!(
        "gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{other};
        gabion_gossip_cluster test;
        gabion_limit_rule user user:$arg_user rate=9000r/d domain=edge;
        gabion_limit_rule private private:$arg_user rate=9000r/d domain=edge local;"
    );
    let locations = format!("{ADMIN} location /a {{ gabion_limit user private; empty_gif; }}");
    let nginx = Nginx::start("2", &site(&http, &locations));
    // A thread samples at least one in 31 decisions.
    assert_eq!(nginx.statuses("/a?user=at-nginx", 64), [200; 64]);
    (0..64).for_each(|_| _ = peer.hit(&[("user", "at-gabiond")]));
    let lists = |port, prefix, keys: &[&str]| {
        wait_for("the keys", || {
            let found = busiest(port, prefix).unwrap_or_default();
            found.len() == keys.len() && keys.iter().all(|key| found.contains(&json!(key)))
        });
    };
    let all = ["user=at-nginx", "user=at-gabiond", "private=at-nginx"];
    lists(peer.admin, "", &all[..2]);
    lists(nginx.port, "/ops/gabion", &all);
    let own = get_with(nginx.port, "/ops/gabion/keys?scope=member", "").body;
    assert!(own.contains(all[0]) && !own.contains(all[1]), "{own}");
    // More clients than a worker has threads for them, half of which leave.
    let clients = (0..12).map(|_| {
        let mut client = Connection::open(nginx.port).unwrap();
        let request = "GET /ops/gabion/keys HTTP/1.1\r\nHost: x\r\n\r\n";
        client.send_raw(request).unwrap();
        client
    });
    for mut client in Vec::from_iter(clients.step_by(2)) {
        client.receive().unwrap().body.assert_contains(all[0]);
    }
    nginx.reload(&site(&http, &locations));
    lists(peer.admin, "", &all[..2]);
}

#[test]
fn the_page_is_served_below_a_prefix_and_cannot_be_framed() {
    let nginx = Nginx::start("1", &site("", ADMIN));
    for path in ["/ops/gabion/ui/", "/ops/gabion/ui"] {
        let page = nginx.get(path);
        page.body.assert_contains("<title>Gabion</title>");
        let policy = page.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'"), "{policy}");
        assert!(policy.contains("frame-ancestors 'none'"), "{policy}");
    }
    let state = nginx.get("/ops/gabion/ui/state").body;
    state.assert_contains("there are no rules");
    assert_eq!(nginx.get("/ops/gabion/ui/other").status, 404);
}
