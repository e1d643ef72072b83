//! `pace=exact`: parallel requests get the limit, whichever instance or worker they reach.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};

use gabion_testkit::wait::until;
use serde_json::Value;

use crate::common::http2::Http2;
use crate::common::server::*;
use crate::common::stalls;
use crate::http::Connection;

const PATIENT: &str = "gabion_exact_timeout min=30s max=30s;";
const POLICY: &str = "limits:
- {name: failed, domain: login, match: request, descriptors: [{key: arg_k}], rate: 5r/w,
   pace: exact, charge: {after: response, status: [401]}}";

/// Instances with the same rules, and the backend of their `/login`.
struct Cluster {
    members: Vec<Nginx>,
    configs: Vec<String>,
    backend: TcpListener,
}

fn config(gossip: &str, backend: u16, timeout: &str) -> String {
    format!(
        "gabion_limit_zone zone=z:1m; gabion_rules_file policy.yaml; {gossip} {timeout}
        gabion_limit_rule fixed $arg_k rate=5r/w pace=exact;
        gabion_limit_rule sliding $arg_k rate=5r/w bucket=1d pace=exact;
        gabion_limit_rule bucket $arg_k rate=1r/d burst=5 pace=exact;
        gabion_limit_rule many $arg_k rate=300r/w pace=exact;
        gabion_limit_rule absent $arg_absent rate=5r/w;
        gabion_limit_req_zone $arg_k zone=slow:1m rate=1r/m exact;
        gabion_limit_req_zone $arg_absent zone=empty:1m rate=1r/m;
        server {{ listen 127.0.0.1:PORT reuseport; listen 127.0.0.2:PORT; root DIR/html;
          gabion_limit_req_status 429;
          location = /state {{ gabion_status; }}
          location /admin/ {{ gabion_admin; }}
          location /fixed {{ gabion_limit fixed absent; empty_gif; }}
          location /sliding {{ gabion_limit sliding; gabion_after_access on; empty_gif; }}
          location /bucket {{ gabion_limit bucket; empty_gif; }}
          location /many {{ gabion_limit many; empty_gif; }}
          location /zone {{ gabion_limit_req zone=slow burst=4 nodelay;
            gabion_limit_req zone=empty; empty_gif; }}
          location /all {{ gabion_limit fixed bucket; gabion_domain login;
            gabion_limit_req zone=slow burst=4 nodelay; empty_gif; }}
          location /redirect {{ try_files /none /fixed?$args; }}
          location /mirror {{ mirror /zone; mirror /zone2; empty_gif; }}
          location /delay {{ gabion_limit_req zone=slow burst=4; empty_gif; }}
          location /trial {{ gabion_limit_req zone=slow; gabion_limit_req_dry_run on; empty_gif; }}
          location /login {{ gabion_domain login; proxy_pass http://127.0.0.1:{backend}/$pid;
            proxy_intercept_errors on; error_page 401 /x.txt; }} }}"
    )
}

impl Cluster {
    /// A size of 0 gives one instance without gossip.
    fn start(size: usize, timeout: &str) -> Cluster {
        let backend = TcpListener::bind("127.0.0.1:0").unwrap();
        backend.set_nonblocking(true).unwrap();
        let peers = Vec::from_iter((0..size).map(|_| format!("127.0.0.1:{}", udp_port())));
        let gossip = |own| {
            format!(
                "gabion_gossip_bind {own}; gabion_peers {};",
                peers.join(" ")
            )
        };
        let config = |at| {
            let gossip = peers.get(at).map(gossip).unwrap_or_default();
            config(&gossip, backend.local_addr().unwrap().port(), timeout)
        };
        let configs = Vec::from_iter((0..size.max(1)).map(config));
        let start = |config: &String| {
            let folder = Folder::new();
            folder.write("policy.yaml", POLICY);
            Nginx::start_in(folder, "2", config)
        };
        let cluster = Cluster {
            members: configs.iter().map(start).collect(),
            configs,
            backend,
        };
        cluster.wait_until_exact();
        cluster
    }

    /// Runs `test` on a new cluster, and again if a stall made it fail.
    fn check(size: usize, test: impl Fn(&Cluster)) {
        stalls::retry(|| Cluster::start(size, PATIENT), |c| &c.members, test);
    }

    fn wait_until_exact(&self) {
        for member in &self.members {
            wait_for("exact rules", || {
                let exact = member.state()["zones"][0]["rules"][0]["exact"].take();
                exact["active"] == true && exact["owners"] == self.members.len()
            });
        }
    }

    /// Sends requests to the members in turn, without waiting for responses.
    fn send(&self, path: &str, count: usize) -> Vec<Connection> {
        let members = self.members.iter().cycle().take(count);
        let mut all = Vec::from_iter(members.map(|member| Connection::open(member.port).unwrap()));
        all.iter_mut().for_each(|c| c.send(&[path], "").unwrap());
        all
    }

    /// The next request at the backend, and the worker that sent it.
    fn login(&self) -> (TcpStream, u32) {
        until("a login", || {
            let (stream, _) = self.backend.accept().ok()?;
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            // nginx connects, and sends nothing, for a client that left while it was parked.
            let pid = head.first()?.split(['/', ' ']).nth(2).unwrap();
            Some((stream, pid.parse().unwrap()))
        })
    }

    fn logins(&self, count: usize) -> Vec<TcpStream> {
        (0..count).map(|_| self.login().0).collect()
    }

    /// The sum over all members of the waits that ended in one of these ways.
    fn waits(&self, results: &[&str]) -> u64 {
        let of = |member: &Nginx| {
            let counts = member.state()["exact"]["decisions"].take();
            let counts = results.iter().map(|name| counts[name].as_u64().unwrap());
            counts.sum::<u64>()
        };
        self.members.iter().map(of).sum()
    }

    fn lapses(&self) -> u64 {
        self.waits(&["timeout", "no_owner", "overloaded"])
    }

    fn assert_clean(&self) {
        assert_eq!(self.lapses(), 0);
        for member in &self.members {
            assert!(!member.log().contains("[alert]"));
        }
    }
}

/// How many requests got `status`. All others must be rejected.
fn count(connections: Vec<Connection>, status: u16) -> usize {
    let statuses = connections.into_iter();
    let statuses = Vec::from_iter(statuses.map(|mut c| c.receive().unwrap().status));
    assert!(
        statuses.iter().all(|got| [status, 429].contains(got)),
        "{statuses:?}"
    );
    statuses.iter().filter(|got| **got == status).count()
}

fn respond(logins: Vec<TcpStream>, status: u16) {
    for mut login in logins {
        write!(login, "HTTP/1.0 {status} X\r\nContent-Length: 0\r\n\r\n").unwrap();
    }
}

// spec: exa-1, exa-15
#[test]
fn a_parallel_burst_gets_exactly_the_limit() {
    Cluster::check(3, |cluster| {
        let paths = "fixed sliding bucket zone all redirect";
        for path in paths.split(' ') {
            let burst = cluster.send(&format!("/{path}?k={path}"), 48);
            assert_eq!(count(burst, 200), 5, "{path}");
        }
        let sum = |rule, what| -> u64 { cluster.members.iter().map(|m| m.count(rule, what)).sum() };
        let sliding = ["passed", "rejected"].map(|what| sum("sliding", what));
        assert_eq!(sliding, [5, 43]);
        assert_eq!(sum("absent", "empty_key"), 2 * 48);
        assert_eq!(sum("empty", "empty_key"), 48);
        let snapshot = |member: &Nginx| -> Value {
            serde_json::from_str(&member.get("/admin/snapshot").body).unwrap()
        };
        let requests = cluster.members.iter().map(|member| {
            let allowed = &snapshot(member)["decisions"]["allowed"];
            allowed.as_u64().unwrap()
        });
        assert_eq!(requests.sum::<u64>(), 6 * 5);

        let first = &cluster.members[0];
        let waits = cluster.waits(&["granted", "denied"]);
        assert_eq!(first.statuses("/trial?k=trial", 3), [200; 3]);
        assert_eq!(
            cluster.waits(&["granted", "denied"]),
            waits,
            "a dry run does not ask"
        );
        assert_eq!(first.statuses("/bucket?k=flood", 5), [200; 5]);
        assert_eq!(first.statuses("/bucket?k=flood", 20), [429; 20]);
        assert_eq!(
            cluster.waits(&["granted", "denied"]),
            waits + 5,
            "nor does a flood"
        );

        // Parallel subrequests count once.
        let before = first.count("slow", "passed");
        assert_eq!(first.get("/mirror?k=mirror").status, 200);
        wait_for("the mirror", || first.count("slow", "passed") > before);
        assert_eq!(count(cluster.send("/zone?k=mirror", 12), 200), 4);

        let owner = |member: &Nginx| {
            let explained = member
                .get("/admin/explain?domain=nginx&descriptor=arg_k=new")
                .body;
            let explained: Value = serde_json::from_str(&explained).unwrap();
            assert_eq!(explained["answer"]["code"], "OK", "{explained}");
            let node = &explained["descriptors"][0]["rules"][0]["exact"]["owner"]["node"];
            node.as_str().unwrap().to_owned()
        };
        assert!(cluster.members.iter().all(|m| owner(m) == owner(first)));
        wait_for("three owners in the metrics", || {
            let metrics = first.get("/admin/metrics").body;
            metrics.contains("gabion_exact_owners 3")
        });
        cluster.assert_clean();
    });
}

#[test]
fn streams_of_one_connection_are_parked_separately() {
    let cluster = Cluster::start(1, PATIENT);
    let nginx = &cluster.members[0];
    let port = tcp_port();
    let listen = format!("listen 127.0.0.1:{port} http2; root");
    nginx.reload(&cluster.configs[0].replace("root", &listen));
    let statuses = Http2::open(port).get_all(&["/all?k=a"; 40]);
    let count = |status| statuses.iter().filter(|got| **got == status).count();
    assert_eq!([count(200), count(429)], [5, 35]);
    cluster.assert_clean();
}

#[test]
fn delays_are_spaced_across_instances() {
    Cluster::check(3, |cluster| {
        let _waiting = cluster.send("/delay?k=a", 24);
        let lines = |part: &str| {
            let log = String::from_iter(cluster.members.iter().map(Nginx::log));
            let excess = |rest: &str| rest[..5].parse::<f64>().unwrap();
            Vec::from_iter(log.split(part).skip(1).map(excess))
        };
        wait_for("rejections", || {
            lines("limiting requests, excess: ").len() == 19
        });
        wait_for("delays", || lines("delaying request, excess: ").len() >= 4);
        // One request is served, and each other waits one more interval.
        let mut places =
            Vec::from_iter(lines("delaying request, excess: ").iter().map(|e| e.ceil()));
        places.sort_by(f64::total_cmp);
        assert_eq!(places, [1.0, 2.0, 3.0, 4.0]);
        cluster.assert_clean();
    });
}

// spec: exa-10
#[test]
fn logins_in_flight_count_until_their_response() {
    for size in [0, 2] {
        Cluster::check(size, |cluster| {
            let successes = cluster.send("/login?k=a", 15);
            (0..3).for_each(|_| respond(cluster.logins(5), 200));
            assert_eq!(count(successes, 200), 15);

            // Clients that leave, while parked or at the backend, hold nothing.
            let at_backend = (cluster.send("/login?k=a", 5), cluster.logins(5));
            let aborts = || {
                let log = String::from_iter(cluster.members.iter().map(Nginx::access_log));
                log.matches("499 ").count()
            };
            drop(cluster.send("/login?k=a", 4));
            drop(at_backend.0);
            wait_for("the aborts", || aborts() == 9);

            let guesses = cluster.send("/login?k=a", 24);
            respond(cluster.logins(5), 401);
            assert_eq!(count(guesses, 401), 5);
            cluster.assert_clean();
        });
    }
}

#[test]
fn a_killed_workers_grants_return() {
    let cluster = Cluster::start(1, PATIENT);
    let nginx = &cluster.members[0];
    let leader = nginx.state()["gossip"]["leader_pid"].take();
    let (_client, _login, holder) = until("a login through the other worker", || {
        let client = cluster.send("/login?k=a", 1);
        let (login, pid) = cluster.login();
        (leader != pid).then_some((client, login, pid))
    });
    signal_to(holder, "KILL");
    wait_for("its end", || !nginx.workers().contains(&holder));
    let guesses = cluster.send("/login?k=a", 12);
    respond(cluster.logins(5), 401);
    assert_eq!(count(guesses, 401), 5);
    assert_eq!(cluster.lapses(), 0);
}

// spec: exa-9
#[test]
fn a_stopped_owner_causes_lapses_that_are_counted_and_logged() {
    const HASTY: &str = "gabion_exact_timeout max=100ms;";
    let cluster = Cluster::start(2, HASTY);
    let [asker, owner] = &cluster.members[..] else {
        unreachable!()
    };
    let timeouts = || asker.state()["exact"]["decisions"]["timeout"].take();
    let address = owner.state()["gossip"]["bind"].take();
    let address = address.as_str().unwrap();
    owner
        .workers()
        .iter()
        .for_each(|pid| signal_to(*pid, "STOP"));
    let statuses = (0..40).map(|key| asker.get(&format!("/fixed?k={key}")).status);
    let statuses = Vec::from_iter(statuses);
    wait_for("an error that names the silent peer", || {
        asker.errors().contains(&format!("loss peer={address} "))
    });
    owner
        .workers()
        .iter()
        .for_each(|pid| signal_to(*pid, "CONT"));
    assert_eq!(statuses, [200; 40]);
    let counted = timeouts();
    assert_ne!(counted, 0);
    asker
        .errors()
        .assert_contains("cause=timeout (0 more were not logged) event=exact_lapsed");

    // The new size replaces the zone's memory.
    for (member, config) in cluster.members.iter().zip(&cluster.configs) {
        member.reload(&config.replace(HASTY, PATIENT).replace("z:1m", "z:2m"));
    }
    cluster.wait_until_exact();
    assert_eq!(count(cluster.send("/fixed?k=later", 32), 200), 5);
    assert_eq!(timeouts(), counted);
}

#[test]
fn workers_leave_a_stopped_leader() {
    // Without gossip, the workers would not ask the leader about a rate.
    let cluster = Cluster::start(1, "gabion_exact_timeout max=100ms;");
    let nginx = &cluster.members[0];
    // One of the workers is the leader. The second address is served by whichever runs.
    let get = |path: &str| {
        let connection = Connection::to(([127, 0, 0, 2], nginx.port).into());
        connection.unwrap().get(path).unwrap()
    };
    let granted = || {
        let state: Value = serde_json::from_str(&get("/state").body).unwrap();
        state["exact"]["decisions"]["granted"].as_u64()
    };
    assert_eq!(count(cluster.send("/many?k=a", 32), 200), 32);
    let mut keys = 0..;
    for worker in nginx.workers() {
        signal_to(worker, "STOP");
        wait_for("it to stop accepting", || {
            let status = std::fs::read_to_string(format!("/proc/{worker}/status"));
            status.unwrap().contains("State:\tT")
        });
        let before = granted();
        wait_for("a grant", || {
            assert_eq!(
                get(&format!("/fixed?k={}", keys.next().unwrap())).status,
                200
            );
            granted() > before
        });
        signal_to(worker, "CONT");
    }
    assert_ne!(cluster.lapses(), 0);
}

#[test]
fn reloads_keep_the_limit_and_the_logins_in_flight() {
    Cluster::check(2, |cluster| {
        let nginx = &cluster.members[0];
        let config = &cluster.configs[0];
        let in_flight = (cluster.send("/login?k=a", 5), cluster.logins(5));
        let old = nginx.workers();
        let mut passed = 0;
        let leader = || nginx.state()["gossip"]["leader_pid"].as_u64().unwrap();
        nginx.signal(nginx.master_pid(), "HUP");
        wait_for("a new leader", || {
            passed += count(cluster.send("/many?k=a", 8), 200);
            old.iter()
                .chain(&[0])
                .all(|pid| leader() != u64::from(*pid))
        });
        wait_for("the limit", || {
            passed += count(cluster.send("/many?k=a", 48), 200);
            passed >= 300
        });
        assert_eq!(passed + count(cluster.send("/many?k=a", 32), 200), 300);

        let guesses = cluster.send("/login?k=a", 12);
        respond(in_flight.1, 401);
        assert_eq!([count(in_flight.0, 401), count(guesses, 401)], [5, 0]);
        wait_for("the old workers' end", || nginx.workers().len() == 2);
        cluster.assert_clean();

        assert_eq!(nginx.statuses("/zone?k=b", 5), [200; 5]);
        let fast = config.replace(" pace=exact", "").replace(" exact;", ";");
        for config in [&fast, config] {
            nginx.reload(config);
            assert_eq!(nginx.get("/many?k=a").status, 429);
            assert_eq!(nginx.get("/zone?k=b").status, 429);
        }
    });
}

#[test]
fn a_lone_instance_asks_nobody() {
    let rules = "gabion_limit_rule a $uri rate=5r/w pace=exact;";
    let nginx = Nginx::start("1", &limited(rules, "a"));
    assert_eq!(nginx.statuses("/", 6), [200, 200, 200, 200, 200, 429]);
    assert_eq!(nginx.state()["exact"], Value::Null);
}

#[test]
fn bad_input_is_refused_with_a_fix() {
    let zone = "gabion_limit_req_zone $uri zone=r:1m rate=1r/s";
    for (http, fix) in [
        (
            "gabion_limit_rule r $uri rate=9r/s pace=exact local;",
            "remove pace=",
        ),
        (&format!("{zone} local exact;"), "remove exact"),
        (&format!("{zone} exact exact;"), "[sync | local] [exact]"),
    ] {
        refused(&site(http, ""), fix);
    }
    let (accepted, printed) = check(&format!(
        "{zone} exact sync; gabion_exact_timeout max=20ms;"
    ));
    assert!(accepted, "{printed}");
}
