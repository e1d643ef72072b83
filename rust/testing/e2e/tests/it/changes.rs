//! Plans, bans and exemptions that change while nginx, the Envoy module and the library run as one
//! cluster.

use std::net::SocketAddr;
use std::process::Command;

use gabion::{Cluster, KeyRing, Limiter};
use gabion_envoy_e2e::doors::{Programs, wire};
use gabion_testkit::member::free_udp_ports;
use gabion_testkit::nginx::{TEMP_PATHS, launch};
use gabion_testkit::process::Process;
use gabion_testkit::wait::{avoid_midnight, block_on, wait_for};
use gabion_testkit::{Scratch, port};
use serde_json::{Value, json};

use crate::module::proxy::{Backend, Proxy};

const TOKEN: &str = "0123456789abcdef";
const KEYS: &str = "1:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n";
/// `plain` takes each adapter's short path.
const POLICY: &str = "attributes: {plan: {lookup: {from: user, file: plans, copy_dir: copies}}}
limits:
- {name: plans, domain: plans, match: request, descriptors: [{key: user}], rate: 1r/d, burst: 1,
   limit_from: plan}
- {name: bytes, domain: bytes, match: request, descriptors: [{key: user}], rate: 1GB/d,
   limit_from: plan}
- {name: plain, domain: plain, descriptors: [{key: user}], rate: 2r/d}
";

struct Site {
    nginx: (Process, SocketAddr),
    envoy: [Proxy; 2],
    library: Limiter,
    dir: Scratch,
    _backend: Backend,
}

fn start_nginx(dir: &Scratch, gossip: &[SocketAddr], workers: usize) -> (Process, SocketAddr) {
    let programs = Programs::find().unwrap();
    let address = port::reserve().unwrap();
    let peers = Vec::from_iter(gossip.iter().map(ToString::to_string)).join(" ");
    let config = format!(
        "load_module {}; daemon off; worker_processes {workers}; pid nginx.pid; events {{}}
http {{
    access_log off; {TEMP_PATHS}
    gabion_limit_zone zone=all:4m; gabion_rules_file policy.yaml;
    gabion_bind user $http_x_user; gabion_limit_rule plain user:$http_x_user;
    gabion_limit_req_zone $http_x_user zone=req:1m rate=1r/m;
    gabion_limit_conn_zone $http_x_user zone=conn:1m;
    gabion_gossip_bind {}; gabion_peers {peers}; gabion_auth_key_file keys;
    server {{
        listen {address};
        location /plans {{ gabion_domain plans; empty_gif; }}
        location /bytes {{ gabion_domain bytes; empty_gif; }}
        location /plain {{ gabion_limit plain; empty_gif; }}
        location /req {{ gabion_limit_req zone=req burst=1 nodelay; empty_gif; }}
        location /conn {{ gabion_limit_conn conn 1; empty_gif; }}
        location /admin/ {{ gabion_admin token_file=token; }}
    }}
}}",
        programs.module.display(),
        gossip[0]
    );
    dir.file("nginx.conf", &config);
    let process = block_on(launch(Command::new(programs.nginx), &dir.0, workers));
    (process.unwrap(), address)
}

impl Site {
    fn start() -> Site {
        Site::with_workers(2)
    }

    /// Each worker takes up a new list by itself, so only with one does an answer speak for all.
    fn with_workers(workers: usize) -> Site {
        avoid_midnight(120);
        let dir = Scratch::new();
        let backend = Backend::start();
        let gossip = free_udp_ports(4).unwrap();
        let [policy, keys, ..] = [
            ("policy.yaml", POLICY),
            ("keys", KEYS),
            ("token", TOKEN),
            ("plans", "ann 6\n"),
        ]
        .map(|(name, text)| dir.file(name, text));
        // nginx's workers may run as another user.
        let copies = dir.0.join("copies");
        std::fs::create_dir(&copies).unwrap();
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o1777);
        std::fs::set_permissions(copies, open).unwrap();
        let envoy =
            [(1, "plans"), (2, "plain")].map(|(at, domain)| {
                backend.plain(&json!({
                "domain": domain, "rules_file": policy, "bind": {"user": {"header": "x-user"}},
                "gossip": {"bind": gossip[at], "auth_key_file": keys},
                "discovery": {"static": gossip}, "admin_bind": "127.0.0.1:0",
            }).to_string())
            });
        let mut cluster = Cluster::new(gossip[3]);
        cluster.keys = Some(KeyRing::parse(KEYS).unwrap());
        cluster.peers.listed =
            Vec::from_iter(gossip.iter().map(|a| a.to_string().parse().unwrap()));
        let library = gabion::Builder::from_file(policy)
            .unwrap()
            .domain("plain")
            .cluster(cluster);
        let site = Site {
            nginx: start_nginx(&dir, &gossip, workers),
            envoy,
            library: library.build().unwrap(),
            dir,
            _backend: backend,
        };
        wait_for("nginx to be ready", || site.admin("GET /readyz").0 == 200);
        site
    }

    fn admin(&self, line: &str) -> (u16, Value) {
        let line = line.replace(" /", " /admin/");
        let bearer = format!("Bearer {TOKEN}");
        let answer = wire::ask(self.nginx.1, &line, &[("authorization", &bearer)]).unwrap();
        (
            answer.status,
            serde_json::from_str(&answer.body).unwrap_or_default(),
        )
    }

    fn nginx_admits(&self, path: &str, user: &str) -> bool {
        let answer = wire::ask(self.nginx.1, &format!("GET /{path}"), &[("x-user", user)]);
        answer.unwrap().status == 200
    }

    /// The verdicts of nginx, Envoy and the library under the rule `plain`.
    fn verdicts(&self, user: &str) -> [bool; 3] {
        [
            self.nginx_admits("plain", user),
            self.envoy[1].as_user(user).status == 200,
            self.library.check(&[("user", user)]).is_allowed(),
        ]
    }
}

#[test]
fn a_changed_plan_holds_in_nginx_and_envoy_on_one_count() {
    let site = Site::with_workers(1);
    let usage = |of: Value| [&of["usage"][0]["used"], &of["usage"][0]["limit"]].map(Value::as_u64);
    let wait_for_usage = |used, limit| {
        wait_for("both to agree", || {
            let path = "/usage?lookup=plan&rule=plans";
            let both = [
                site.admin(&format!("GET {path}")).1,
                site.envoy[0].json(path),
            ];
            both.map(usage) == [[Some(used), Some(limit)]; 2]
        });
    };
    wait_for_usage(0, 6);
    assert!((0..3).all(|_| site.envoy[0].as_user("ann").status == 200));
    wait_for_usage(3, 6);
    site.dir.replace("plans", "ann 12\n");
    wait_for_usage(3, 12);
    assert!((0..4).all(|_| site.nginx_admits("plans", "ann")));
    wait_for_usage(7, 12);
    assert!((0..5).all(|_| site.envoy[0].as_user("ann").status == 200));
    wait_for_usage(12, 12);
    assert!(!site.nginx_admits("plans", "ann"));
    let log = site.nginx.0.log()
        + &std::fs::read_to_string(site.dir.0.join("error.log")).unwrap_or_default();
    assert!(!log.contains("no copy can be kept"), "{log}");
}

#[test]
fn a_plan_beyond_32_bits_holds_in_nginx_and_envoy() {
    let site = Site::with_workers(1);
    assert!(site.nginx_admits("bytes", "ann"));
    site.dir.replace("plans", "ann 5GB/d\n");
    wait_for("the plan", || {
        let path = "/usage?rule=bytes&entry=ann";
        let both = [
            site.admin(&format!("GET {path}")).1,
            site.envoy[0].json(path),
        ];
        let mut rows = both.iter().map(|page| &page["usage"][0]);
        rows.all(|row| row["limit"] == 5_000_000_000u64 && row["used"] == 1)
    });
    assert!(site.nginx_admits("bytes", "ann"));
}

#[test]
fn what_nginx_is_told_by_hand_holds_in_every_adapter() {
    let site = Site::start();
    let give = |command: &str| {
        let (status, answer) = site.admin(&format!("POST /{command}"));
        assert_eq!(
            (status, &answer["reach"]),
            (200, &json!("cluster")),
            "{answer}"
        );
    };
    give("ban?rule=plain&entry=mallory&for=1h");
    wait_for("the ban", || {
        site.envoy[1].json("/bans")["rules"][0]["keys"][0]["key"] == "user=mallory"
            && !site.library.check_n(&[("user", "mallory")], 0).is_allowed()
    });
    assert_eq!(site.verdicts("mallory"), [false; 3]);
    wait_for("the limit", || site.verdicts("bob") == [false; 3]);
    give("exempt?rule=plain&entry=bob&for=1h");
    wait_for("the exemption", || site.verdicts("bob") == [true; 3]);
    give("exempt?rule=plain&entry=bob&for=0");
    wait_for("its end", || site.verdicts("bob") == [false; 3]);
    for zone in ["req", "conn"] {
        assert!(site.nginx_admits(zone, "cy"));
        give(&format!("ban?rule={zone}&entry=cy&for=1h"));
        assert!(!site.nginx_admits(zone, "cy"), "{zone}");
        give(&format!("exempt?rule={zone}&entry=cy&for=1h"));
        assert!((0..5).all(|_| site.nginx_admits(zone, "cy")), "{zone}");
    }
}
