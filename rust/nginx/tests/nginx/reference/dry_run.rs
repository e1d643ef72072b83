//! A dry run in front of a limit changes nothing that a client sees.

use crate::common::clock::{Frozen, LOCATIONS};
use crate::common::server::{AssertText, Nginx, wait_for};
use crate::http::Connection;

const LIMITS: &str = "gabion_limit_zone zone=z:1m; root DIR/html;
    gabion_limit_rule trial $arg_k rate=1r/w dry_run; gabion_limit_rule real $arg_k rate=3r/w;
    gabion_limit_rule paced $arg_k rate=1r/m burst=9 delay=0 dry_run;
    gabion_limit_req_zone $arg_k zone=a:1m rate=1r/m; gabion_limit_req_status 429;
    gabion_limit_req_zone $arg_k zone=b:1m rate=1r/m;";

fn site(locations: &str) -> String {
    format!("{LIMITS} server {{ listen 127.0.0.1:PORT; {LOCATIONS} {locations} }}")
}

#[test]
fn no_dry_run_switches_off_the_limits_behind_a_redirect() {
    let dry = |limit| format!("gabion_limit_req {limit}; gabion_limit_req_dry_run on;");
    let trials = [
        String::new(),
        "gabion_limit trial;".to_owned(),
        "gabion_limit paced;".to_owned(),
        "gabion_limit trial; gabion_after_access on;".to_owned(),
        dry("zone=a"),
        dry("zone=a burst=9"),
        dry("zone=b"),
        dry("zone=b burst=9"),
        dry("zone=b burst=9; gabion_after_access on"),
    ];
    let limits = [
        "gabion_limit real;",
        "gabion_limit_req zone=b burst=2 nodelay;",
    ];
    let redirects = [
        "try_files /none /to/N?$args;",
        "try_files /none @N;",
        "error_page 404 = @N; try_files /none =404;",
    ];
    let mut locations = Vec::new();
    for trial in &trials {
        for (limit, redirect) in limits.iter().flat_map(|l| redirects.map(|r| (l, r))) {
            let text = format!(
                "location = /N {{ {trial} {redirect} }} location = /to/N {{ {limit} empty_gif; }}
                 location @N {{ {limit} empty_gif; }}"
            );
            locations.push(text.replace('N', &locations.len().to_string()));
        }
    }
    let nginx = Frozen::start("1", &site(&locations.concat())).nginx;
    for (n, text) in locations.iter().enumerate() {
        assert_eq!(
            nginx.statuses(&format!("/{n}?k={n}"), 5),
            [200, 200, 200, 429, 429],
            "{text}"
        );
    }
}

#[test]
fn a_dry_run_counts_once_and_is_still_reported() {
    let dry = "gabion_limit_req zone=a; gabion_limit_req_dry_run on;";
    let locations = format!(
        "location /rule {{ gabion_limit trial; gabion_after_access on; try_files /none @rule; }}
         location @rule {{ gabion_limit trial real; empty_gif; }}
         location /zone {{ {dry} try_files /none @hop; }}
         location @hop {{ {dry} try_files /none @zone; }}
         location @zone {{ gabion_limit_req zone=b burst=9 nodelay; empty_gif; }}"
    );
    let nginx = Nginx::start("1", &site(&locations));
    for (path, trial, real) in [("/rule?k=x", "trial", "real"), ("/zone?k=x", "a", "b")] {
        assert_eq!(nginx.statuses(path, 2), [200; 2]);
        nginx
            .counts(trial)
            .assert_fields("passed=1 rejected_dry_run=1");
        nginx.counts(real).assert_fields("passed=2 hits=2");
        let line = format!("200 REJECTED_DRY_RUN {trial}\n");
        wait_for(&line, || nginx.access_log().contains(&line));
    }
}

#[test]
fn a_zone_that_a_dry_run_has_charged_still_delays() {
    let locations = "gabion_limit_req zone=b burst=2; location @app { empty_gif; }
        location / { gabion_limit_req_dry_run on; try_files /none @app; }";
    let site = Frozen::start("1", &site(locations));
    assert_eq!(site.nginx.get("/?k=x").status, 200);
    let mut waiting = Connection::open(site.nginx.port).unwrap();
    waiting.send(&["/?k=x"], "").unwrap();
    site.nginx.log_line("delaying request, excess: 1.000");
    site.advance(62_500);
    assert_eq!(waiting.receive().unwrap().status, 200);
    site.nginx.counts("b").assert_fields("hits=2 delayed=1");
}
