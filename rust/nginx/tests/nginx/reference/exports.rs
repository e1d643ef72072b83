//! What an export has of an nginx that is down. spec: use-8, use-15

use gabion_testkit::wait::until;
use serde_json::{Value, json};

use crate::common::server::*;
use crate::http::Connection;

const POLICY: &str = "attributes: {plan: {lookup: {from: arg_k, values: {ann: pro}}}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: arg_k}], rate: 100r/d,
   tiers: {by: plan, rates: {pro: 200r/d}}}";
const TOKEN: &str = "0123456789abcdef";

struct Member {
    nginx: Nginx,
    http: String,
    admin: u16,
}

impl Member {
    fn start(workers: &'static str, [own, peer]: [u16; 2], policy: &str) -> Member {
        let folder = Folder::new();
        folder.write("policy.yaml", policy);
        folder.write("token", TOKEN);
        let admin = tcp_port();
        let settings = format!(
            "gabion_rules_file DIR/policy.yaml; gabion_admin_token_file DIR/token;
            gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{peer};
            server {{ listen 127.0.0.1:{admin}; location / {{ gabion_admin; }} }}"
        );
        let http = site(&settings, "location /gif { gabion_domain d; empty_gif; }");
        let nginx = Nginx::start_in(folder, workers, &http);
        Member { nginx, http, admin }
    }

    /// The export, once `is_wanted` accepts it.
    fn export(&self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        until("the export", || {
            let mut connection = Connection::open(self.admin).expect("it listens");
            let request = format!(
                "GET /usage?lookup=plan HTTP/1.1\r\nHost: localhost\r\n\
                 Authorization: Bearer {TOKEN}\r\n\r\n"
            );
            connection.send_raw(&request).expect("it reads");
            let response = connection.receive().expect("it answers");
            Some(response.body.parse().expect("JSON")).filter(&is_wanted)
        })
    }

    fn complete_export(&self) -> Value {
        self.export(|page| page["complete"] == true)
    }

    fn wait_until_alone(&self) {
        wait_for("the peer's leave", || {
            self.nginx.state()["gossip"]["peers"][0]["up"] == false
        });
    }
}

/// The second has several workers, and this policy.
fn pair(policy: &str) -> [Member; 2] {
    let [a, b] = [udp_port(), udp_port()];
    let pair = [
        Member::start("1", [a, b], POLICY),
        Member::start("3", [b, a], policy),
    ];
    for member in &pair {
        member.complete_export();
    }
    pair
}

#[test]
fn an_nginx_that_has_stopped_is_no_gap_also_after_a_reload_of_its_peer() {
    let [staying, stopping] = pair(POLICY);
    assert_eq!(stopping.nginx.statuses("/gif?k=ann", 4), [200; 4]);
    signal_to(stopping.nginx.master_pid(), "QUIT");
    staying.wait_until_alone();
    assert_eq!(staying.complete_export()["usage"][0]["used"], 4);
    staying.nginx.reload(&staying.http);
    assert_eq!(staying.complete_export()["usage"][0]["used"], 4);
}

#[test]
fn an_nginx_that_serves_without_gossip_after_a_reload_is_a_gap() {
    let [staying, leaving] = pair(POLICY);
    let lines = leaving.http.lines();
    let alone = String::from_iter(lines.filter(|line| !line.contains("gabion_gossip_bind")));
    // The old leader stays until a new worker has started.
    let _open = leaving.nginx.slow_client("/state");
    leaving.nginx.reload_while_busy(&alone);
    assert_eq!(leaving.nginx.get("/gif?k=ann").status, 200);
    staying.wait_until_alone();
    let page = staying.export(|page| page["complete"] == false);
    assert_eq!(page["missing"][0]["reason"], "unreachable");
}

#[test]
fn the_customers_of_every_worker_reach_a_peer_whose_list_lacks_them() {
    let names = Vec::from_iter((0..30).map(|n| format!("c{n:02}")));
    let values = String::from_iter(names.iter().map(|name| format!("{name}: pro, ")));
    let [staying, stopping] = pair(&POLICY.replace("ann: pro", &(values + "ann: pro")));
    for name in &names {
        assert_eq!(stopping.nginx.get(&format!("/gif?k={name}")).status, 200);
    }
    assert_eq!(stopping.nginx.get("/gif?k=stranger").status, 200);
    signal_to(stopping.nginx.master_pid(), "QUIT");
    staying.wait_until_alone();
    let page = staying.complete_export();
    let rows = page["usage"].as_array().expect("rows").iter().skip(1);
    let found = Vec::from_iter(rows.map(|row| json!([row["key"], row["state"], row["used"]])));
    assert_eq!(
        found,
        Vec::from_iter(names.iter().map(|name| json!([name, "removed", 1])))
    );
}

// spec: use-11
#[test]
fn calls_from_before_a_signup_by_a_reload_keep_their_row() {
    let [member, _peer] = pair(POLICY);
    assert_eq!(member.nginx.statuses("/gif?k=bob", 2), [200; 2]);
    for policy in [&POLICY.replace("ann: pro", "ann: pro, bob: pro"), POLICY] {
        member.nginx.folder.write("policy.yaml", policy);
        member.nginx.reload(&member.http);
    }
    let row = &member.complete_export()["usage"][1];
    assert_eq!(json!([row["key"], row["used"]]), json!(["bob", 2]));
}
