//! Resets and flags that come from another member of the cluster.

use crate::common::server::*;
use crate::http::Connection;

const KEY: &str = "1:000102030405060708090a0b0c0d0e0f";

fn config(own: u16, peer: u16) -> String {
    format!(
        "gabion_limit_zone zone=z:1m;
         gabion_limit_rule shared k:$arg_k rate=3r/w domain=edge;
         gabion_limit_rule later j:$arg_j rate=2r/w domain=edge if_flag=later;
         gabion_flag later default=off;
         gabion_auth_key_file DIR/keys; gabion_gossip_cluster test;
         gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{peer};
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location / {{ gabion_limit shared later; try_files /x.txt =404; }} }}"
    )
}

fn admitted(nginx: &Nginx, path: &str) -> usize {
    let statuses = nginx.statuses(path, 5);
    statuses.iter().filter(|status| **status == 200).count()
}

#[test]
fn a_reset_and_a_flag_reach_nginx_and_outlive_a_reload_without_peers() {
    let own = udp_port();
    let other = udp_port();
    let start = |http: &str| {
        let folder = Folder::new();
        folder.write("keys", KEY);
        Nginx::start_in(folder, "2", http)
    };
    let admin = "location /admin/ { gabion_admin token_file=keys; } location / {";
    let operator = start(&config(other, own).replace("location / {", admin));
    let post = |path| {
        let mut connection = Connection::open(operator.port).expect("nginx listens");
        let token = format!("Authorization: Bearer {KEY}\r\n");
        let response = connection.request(&format!("POST /admin/{path}"), &token);
        response.expect(path).body.assert_contains("\"cluster\"");
    };
    let nginx = start(&config(own, other));
    operator.log_line("peer up");
    assert_eq!(admitted(&nginx, "/?k=x"), 3);
    assert_eq!(admitted(&nginx, "/?j=x"), 5, "its flag is off");
    post("reset?limiter=shared");
    wait_for("the reset", || nginx.get("/?k=x").status == 200);
    assert_eq!(admitted(&nginx, "/?k=x"), 2);
    post("flags/later?value=on");
    wait_for("the flag", || nginx.get("/?j=y").status == 429);
    assert_eq!(admitted(&nginx, "/?j=z"), 2);
    // With no peer left, the new workers get this state from the zone.
    drop(operator);
    nginx.reload(&config(own, other));
    assert_eq!(
        admitted(&nginx, "/?k=x"),
        0,
        "the counts since the reset are kept"
    );
    assert_eq!(admitted(&nginx, "/?j=z"), 0);
    // A resized zone is new memory, and inherits the old one's resets and flags.
    let larger = config(own, other).replace("zone=z:1m", "zone=z:2m");
    nginx.reload(&larger);
    assert!(nginx.log().contains("were carried over"));
    assert_eq!(admitted(&nginx, "/?k=x"), 0);
    assert_eq!(admitted(&nginx, "/?j=z"), 0);
    assert_eq!(admitted(&nginx, "/?k=fresh"), 3);
}
