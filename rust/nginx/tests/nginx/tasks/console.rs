//! The console's routes and the cluster's busiest keys, from any worker.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use serde_json::{Value, json};

use crate::common::peer::Gabiond;
use crate::common::server::*;
use crate::http::{Connection, get_with};

const ADMIN: &str = "location /ops/gabion/ { gabion_admin; }";

/// The texts of the busiest keys, if every peer has answered.
fn busiest(port: u16, prefix: &str) -> Option<Vec<Value>> {
    let page = get_with(port, &format!("{prefix}/ui/state"), &token::header_line()).body;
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
    let own = nginx.admin("/ops/gabion/keys?scope=member").body;
    assert!(own.contains(all[0]) && !own.contains(all[1]), "{own}");
    // More clients than a worker has threads for them, half of which leave.
    let clients = (0..12).map(|_| {
        let mut client = Connection::open(nginx.port).unwrap();
        client
            .send(&["/ops/gabion/keys"], &token::header_line())
            .unwrap();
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
    let state = nginx.admin("/ops/gabion/ui/state").body;
    state.assert_contains("there are no rules");
    assert_eq!(nginx.get("/ops/gabion/ui/other").status, 404);
}

fn history(port: u16, path: &str) -> Value {
    serde_json::from_str(&get_with(port, path, &token::header_line()).body).unwrap()
}

// spec: his-1, his-4, srv-5
#[test]
fn a_peer_learns_of_the_denials_of_all_workers_through_a_reload_but_of_no_local_rule() {
    let [own, other] = [(); 2].map(|()| udp_port());
    let rule = "- {name: user, domain: edge, rate: 1r/d, burst: 1, descriptors: [{key: user}]}\n";
    let peer = Gabiond::start(rule, other, own);
    let http = format!(
        "gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{other};
        gabion_gossip_cluster test;
        gabion_limit_rule user user:$arg_user rate=1r/d burst=1 domain=edge;
        gabion_limit_rule private private:$arg_user rate=1r/d burst=1 domain=edge local;"
    );
    let locations = format!("{ADMIN} location /a {{ gabion_limit user private; empty_gif; }}");
    let nginx = Nginx::start("2", &site(&http, &locations));
    let mut statuses = nginx.statuses("/a?user=ann", 21);
    nginx.reload(&site(&http, &locations));
    statuses.extend(nginx.statuses("/a?user=ann", 20));
    assert_eq!(statuses.iter().filter(|status| **status == 429).count(), 40);
    let spells = |port, path| {
        let past = history(port, path);
        let all = past["keys"].as_array().unwrap().iter();
        let mut all = Vec::from_iter(all.map(|own| format!("{} {}", own["key"], own["count"])));
        all.sort();
        all
    };
    let both = ["\"private=ann\" 40", "\"user=ann\" 40"];
    assert_eq!(spells(nginx.port, "/ops/gabion/history?key=ann"), both);
    wait_for("the reply", || spells(peer.admin, "/history") == both[1..]);
    let events = history(nginx.port, "/ops/gabion/history")["events"].take();
    assert_eq!(events[0]["type"], "reloaded");
    // spec: srv-9
    let own = history(nginx.port, "/ops/gabion/ui/traffic?range=1h");
    assert_eq!(own["members"][0]["totals"], json!([1, 0, 40, 0]));
    wait_for("the totals", || {
        let traffic = history(peer.admin, "/ui/traffic?range=1h");
        traffic["rules"] == json!([["edge", "user", [1, 0, 40, 0]]])
            && traffic["members"][1]["program"] == "nginx"
    });
}

// spec: his-1, srv-6
#[test]
fn delays_waits_and_the_networks_of_binary_addresses_are_shown() {
    let http = "gabion_limit_req_zone $binary_remote_addr zone=paced:1m rate=1r/s;
        gabion_limit_rule queued queued:$arg_user rate=1r/s burst=1 queue=5 queue_timeout=30s;
        gabion_limit_rule wide $binary_remote_addr rate=9000r/d;";
    let locations = format!(
        "{ADMIN} location /a {{ gabion_limit_req zone=paced burst=9; empty_gif; }}
        location /b {{ gabion_limit queued; empty_gif; }}
        location /c {{ gabion_limit wide; empty_gif; }}"
    );
    let nginx = Nginx::start("1", &site(http, &locations));
    for (path, key, what) in [
        ("/a", "127.0.0.1", "delayed"),
        ("/b?user=ann", "ann", "waited"),
    ] {
        wait_for(what, || {
            assert_eq!(nginx.statuses(path, 2), [200; 2]);
            let past = history(nginx.port, &format!("/ops/gabion/history?key={key}"));
            let spell = &past["keys"][0];
            spell["what"] == what && spell["key"].as_str().unwrap().ends_with(key)
        });
    }
    // A thread samples at least one in 31 decisions.
    assert_eq!(nginx.statuses("/c", 64), [200; 64]);
    let page = history(nginx.port, "/ops/gabion/ui/state");
    assert_eq!(page[0]["networks"]["busiest"][0]["network"], "127.0.0.0/24");
    let anonymous = nginx.get("/ops/gabion/keys");
    anonymous.body.assert_contains("\"is_hidden\":true");
    assert!(!anonymous.body.contains("127.0.0"), "{}", anonymous.body);
    let rules = page[1].to_string();
    assert!(
        rules.contains("\"delayed\":[") && rules.contains("\"waited\":["),
        "{rules}"
    );
}

// spec: srv-7
#[test]
fn a_key_that_is_lost_with_a_zone_is_missed_unless_it_was_optional() {
    let config = |more: &str| {
        let rules = format!(
            "gabion_limit_rule always $arg_a rate=900r/d;
             gabion_limit_rule optional $arg_b rate=900r/d; {more}"
        );
        let limited = "location /a { gabion_limit always optional; empty_gif; }";
        site(&rules, &format!("{ADMIN} {limited}"))
    };
    let nginx = Nginx::start("1", &config(""));
    nginx.statuses("/a?a=1", 300);
    nginx.statuses("/a?a=1&b=1", 1);
    nginx.reload(&config("gabion_limit_rule more $host rate=1r/s;"));
    nginx.statuses("/a", 200);
    let state = || nginx.admin("/ops/gabion/ui/state").body;
    wait_for("the warning", || {
        state().contains("rule always has stopped")
    });
    assert!(!state().contains("rule optional has stopped"));
}

// spec: srv-8
#[test]
fn a_zone_s_key_is_listed_with_its_location_s_burst_until_a_reload_changes_that() {
    let config = |small: u32, large: u32| {
        let locations = format!(
            "{ADMIN} location /a {{ gabion_limit_req zone=users burst={small} nodelay; empty_gif; }}
            location /b {{ gabion_limit_req zone=users burst={large} nodelay; empty_gif; }}"
        );
        let zone = "gabion_limit_req_zone $arg_user zone=users:1m rate=1r/m;";
        site(zone, &locations)
    };
    let nginx = Nginx::start("1", &config(1, 4));
    assert!(nginx.statuses("/a?user=ann", 5).contains(&503));
    let limit = || history(nginx.port, "/ops/gabion/keys")["rules"][0]["keys"][0]["limit"].take();
    assert_eq!(limit(), 2);
    nginx.reload(&config(9, 9));
    assert_eq!(limit(), 10);
}
