//! Zones that are full, and configurations that are large.

use crate::http::Connection;
use crate::server::Nginx;

fn config(http: &str) -> String {
    format!(
        "{http} keepalive_requests 1000000;
         server {{ listen 127.0.0.1:PORT; location = /state {{ gabion_status; }}
             location = /metrics {{ gabion_status prometheus; }}
             location / {{ gabion_limit r0; empty_gif; }} }}"
    )
}

#[test]
fn evictions_are_logged_sparingly_and_exported() {
    let http = "gabion_limit_zone zone=z:64k; gabion_limit_rule r0 $arg_k rate=5r/w;";
    let nginx = Nginx::start("1", &config(http));
    let warnings = || nginx.log().matches("the counter table is full: evicted").count();
    assert_eq!(nginx.get("/?k=x").status, 200);
    assert_eq!(warnings(), 0);
    let mut connection = Connection::open(nginx.port).unwrap();
    for n in 0..3_000 {
        assert_eq!(connection.get(&format!("/?k={}", n / 2)).unwrap().status, 200);
    }
    let state = nginx.state();
    let evicted = state["zones"][0]["table"]["evicted_rows"].as_u64().unwrap();
    assert!(evicted > 100 && (1..30).contains(&warnings()), "{evicted}");
    let metrics = nginx.get("/metrics").body;
    let doorkeeper = &state["zones"][0]["table"]["doorkeeper_hits"];
    for line in [
        format!("gabion_table_evicted_rows_total{{zone=\"z\"}} {evicted}\n"),
        format!("gabion_fail_open_total{{cause=\"doorkeeper\"}} {doorkeeper}\n"),
    ] {
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
}
