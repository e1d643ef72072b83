//! What a site that moves from `limit_req` relies on, beyond the differential test.

use std::process::Command;

use crate::common::clock::{Frozen, LOCATIONS};
use crate::common::server::{Nginx, check, udp_port, wait_for};

const ZONE: &str = "limit_req_zone $uri zone=z:32k rate=1r/m;";

fn prefixed(text: &str) -> String {
    text.replace("limit_req", "gabion_limit_req")
}

fn site(location: &str) -> String {
    prefixed(&format!(
        "{ZONE} server {{ listen 127.0.0.1:PORT; {LOCATIONS}
             location / {{ {location} empty_gif; }} }}"
    ))
}

#[test]
fn the_same_arguments_are_accepted_and_refused() {
    let zones = "32k|32767|32768|1M|1g|1.5m|1mb||-1|99999999999999999999";
    let rates = "7|007r/s|1r/m|9999999999r/s|0r/s|1r/h|0.5r/s|+1r/s|1R/S|r/s||1r/s x";
    let limits = "|zone=|zone=y|burst=1|z|off|nodelay burst=5 zone=z|zone=z; limit_req zone=z";
    let options = "burst=0|burst=-1|burst=1k|burst=99999999999|delay=0|delay=9|delay|nodelay=1\
                   |nodelay delay=1|burst=1 burst=2|burst=2 delay=1 nodelay";
    let declarations = "|$uri zone=y:1m|zone=y:1m rate=1|$uri zone=z:32k rate=1|k zone=y rate=1\
        |k zone=:1m rate=1|'' rate=1 zone=a.$=b:1m|$none zone=y:1m rate=1|'${' zone=y:1m rate=1";
    for (directive, form, values) in [
        ("limit_req_zone", "$uri zone=y:% rate=1r/s", zones),
        ("limit_req_zone", "$uri zone=y:1m rate=%", rates),
        ("limit_req_zone", "%", declarations),
        ("limit_req", "%", limits),
        ("limit_req", "zone=z %", options),
        (
            "limit_req_status",
            "%",
            "399|400|0599|600|x|429 503|429; limit_req_status 429",
        ),
        (
            "limit_req_log_level",
            "%",
            "WARN|debug|crit|info; limit_req_log_level info",
        ),
        (
            "limit_req_dry_run",
            "%",
            "On|off|1||on; limit_req_dry_run on",
        ),
    ] {
        for value in values.split('|') {
            let http = format!(
                "{directive} {}; {ZONE} server {{ listen 127.0.0.1:PORT; }}",
                form.replace('%', value)
            );
            let (accepted, message) = check(&prefixed(&http));
            assert_eq!(accepted, check(&http).0, "{http}\n{message}");
            let is_clear = message.contains(&format!("\"gabion_{directive}\""))
                && message.contains("nginx.conf:");
            assert!(accepted || is_clear, "{http}\n{message}");
        }
    }
}

#[test]
fn rates_per_minute_are_rounded_as_in_nginx() {
    let stock = format!("{ZONE} limit_req zone=z; {}", site("gabion off;"));
    for http in [stock, site("limit_req zone=z;")] {
        let site = Frozen::start("1", &http);
        for (wait_ms, status) in [(0, 200), (62_400, 503), (100, 200)] {
            site.advance(wait_ms);
            assert_eq!(site.nginx.get("/").status, status, "{http}");
        }
    }
}

#[test]
fn the_smallest_zone_holds_as_many_keys_as_nginxs() {
    let nginx = Frozen::start("1", &site("limit_req zone=z;")).nginx;
    for status in [200, 503] {
        assert!((0..(32 << 10) / 128).all(|key| nginx.get(&format!("/{key}")).status == status));
    }
}

#[test]
fn a_rejection_waits_for_the_rules_and_the_zones_whichever_denies_first() {
    // The zone's wait is 63 s, since nginx rounds its rate down.
    for (rule, status, wait_s) in [
        ("rate=1r/s burst=1", 429, 63),
        ("rate=1r/h burst=1 delay=0", 420, 3_600),
    ] {
        let location = "limit_req zone=z; limit_req_status 420; gabion_limit r; gabion_headers on;";
        let config = format!(
            "gabion_limit_zone zone=g:1m; gabion_limit_rule r $uri {rule}; {}",
            site(location)
        );
        let nginx = Frozen::start("1", &config).nginx;
        assert_eq!(nginx.get("/").status, 200);
        let rejected = nginx.get("/");
        assert_eq!(
            (rejected.status, rejected.number("Retry-After")),
            (status, wait_s)
        );
    }
}

#[test]
fn headers_and_bodies_are_available_on_request() {
    let location = "limit_req zone=z burst=1 nodelay; gabion_headers on;
        gabion_reject_body $gabion_rule:$gabion_limit;";
    let nginx = Frozen::start("1", &site(location)).nginx;
    assert_eq!(
        [(); 2].map(|()| nginx.get("/").number("X-RateLimit-Remaining")),
        [1, 0]
    );
    let rejected = nginx.get("/");
    assert_eq!(
        (
            rejected.status,
            rejected.number("Retry-After"),
            &*rejected.body
        ),
        (503, 63, "z:2")
    );
    assert_eq!(
        ["passed", "rejected"].map(|what| nginx.count("z", what)),
        [2, 1]
    );
}

#[test]
fn instances_with_different_bursts_share_a_zone() {
    let ports = [udp_port(), udp_port()];
    let [wide, narrow] = [(0, 50), (1, 20)].map(|(me, burst): (usize, u32)| {
        let bind = ports[me];
        let peer = ports[1 - me];
        let http = site(&format!("limit_req zone=z burst={burst} nodelay;"));
        let gossip = format!("gabion_gossip_bind 127.0.0.1:{bind}; gabion_peers 127.0.0.1:{peer};");
        Nginx::start("1", &(gossip + &http))
    });
    assert_eq!(wide.statuses("/", 40), [200; 40]);
    // The probes back off, so they cannot use up the burst themselves.
    let mut probes = 0;
    wait_for("the peer's hits", || {
        probes += 1;
        std::thread::sleep(std::time::Duration::from_millis(4 << probes));
        narrow.get("/").status == 503
    });
}

#[test]
#[ignore = "needs fail2ban: tools/nginx-module fail2ban"]
fn fail2ban_matches_every_rejection() {
    let location = "limit_req zone=z; set_real_ip_from 127.0.0.1;
        location /dry { limit_req_dry_run on; empty_gif; }";
    let nginx = Nginx::start("1", &site(location));
    assert_eq!(
        [nginx.statuses("/dry", 2), nginx.statuses("/", 1)].concat(),
        [200; 3]
    );
    let clients = ["192.0.2.1", "2001:db8::1", "192.0.2.2"];
    for client in clients {
        let headers = format!("X-Real-IP: {client}\r\nReferer: x, client: 192.0.2.9,\r\n");
        assert_eq!(nginx.get_with("/", &headers).status, 503);
    }
    let root = std::env::var("GABION_FAIL2BAN").unwrap_or_default();
    let output = Command::new(format!("{root}/usr/bin/fail2ban-regex"))
        .env(
            "PYTHONPATH",
            format!("{root}/usr/lib/python3/dist-packages"),
        )
        .args(["--usedns=no", "--out=ip"])
        .arg(nginx.folder.0.join("error.log"))
        .arg(format!("{root}/etc/fail2ban/filter.d/nginx-limit-req.conf"))
        .output()
        .expect("fail2ban-regex runs");
    let banned = String::from_utf8_lossy(&output.stdout);
    assert_eq!(banned.lines().collect::<Vec<_>>(), clients, "{output:?}");
}
