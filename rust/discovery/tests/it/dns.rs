//! `DnsPeers` against a real name server on loopback, over UDP and, for long answers, over TCP.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use gabion_discovery::{
    DnsPeers, FilePeers, ListedPeers, PeerAddress, PeerDiscovery, PeerSet, PeerStream, Report,
    Resolver,
};
use tokio::time::timeout;

const A: u16 = 1;
const SOA: u16 = 6;
const AAAA: u16 = 28;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const REFUSED: u8 = 5;

/// The records and faults that the server responds with.
#[derive(Clone, Default)]
struct Zone {
    addresses: BTreeSet<IpAddr>,
    ttl_s: u32,
    /// Response code to A and to AAAA questions; 0 is a good answer.
    codes: [u8; 2],
    /// UDP responses are truncated, so that the client retries over TCP.
    truncate: bool,
    /// Queries of this type get no reply.
    dropped: Option<u16>,
    /// Responses without records have an SOA record, which makes them conclusive.
    has_soa: bool,
    /// No response is sent before this is set.
    held_until: Option<Arc<OnceLock<()>>>,
    /// Records by name. When there are any, no other name exists.
    named: Vec<(&'static str, &'static str)>,
}

impl Zone {
    /// Narrows the zone to the records of one name.
    fn select(&mut self, name: &str) {
        let records = self.named.iter().filter(|(owner, _)| *owner == name);
        self.addresses
            .extend(records.map(|(_, ip)| ip.parse::<IpAddr>().expect("an address")));
        if name.starts_with("broken.") {
            self.codes = [SERVFAIL; 2];
        } else if !self.named.is_empty() && self.addresses.is_empty() {
            self.codes = [NXDOMAIN; 2];
        }
    }
}

#[derive(Clone)]
struct Server {
    addr: SocketAddr,
    zone: Arc<Mutex<Zone>>,
    names: Arc<Mutex<BTreeSet<String>>>,
    /// Set once the first UDP response has been sent.
    has_replied: Arc<OnceLock<()>>,
}

impl Server {
    /// Serves on a port that the kernel picks, until the program ends.
    fn start(zone: Zone) -> Server {
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").expect("a port");
            // Try another port if this one is taken for TCP.
            if let Ok(tcp) = TcpListener::bind(udp.local_addr().expect("bound")) {
                break (udp, tcp);
            }
        };
        let addr = udp.local_addr().expect("bound");
        let names = Arc::default();
        let server = Server {
            addr,
            zone: Arc::new(Mutex::new(zone)),
            names,
            has_replied: Arc::default(),
        };
        let by_udp = server.clone();
        std::thread::spawn(move || {
            let mut question = [0u8; 1500];
            while let Ok((len, from)) = udp.recv_from(&mut question) {
                if let Some(answer) = by_udp.answer(&question[..len], false) {
                    let _ = udp.send_to(&answer, from);
                    let _ = by_udp.has_replied.set(());
                }
            }
        });
        let by_tcp = server.clone();
        std::thread::spawn(move || {
            for mut stream in tcp.incoming().flatten() {
                let mut len = [0u8; 2];
                while stream.read_exact(&mut len).is_ok() {
                    let mut question = vec![0u8; usize::from(u16::from_be_bytes(len))];
                    if stream.read_exact(&mut question).is_err() {
                        break;
                    }
                    let Some(answer) = by_tcp.answer(&question, true) else {
                        break;
                    };
                    let len = u16::try_from(answer.len())
                        .expect("a short answer")
                        .to_be_bytes();
                    let _ = stream.write_all(&[&len[..], &answer].concat());
                }
            }
        });
        server
    }

    fn set(&self, change: impl FnOnce(&mut Zone)) {
        change(&mut self.zone.lock().expect("the zone"));
    }

    fn answer(&self, question: &[u8], tcp: bool) -> Option<Vec<u8>> {
        let mut zone = self.zone.lock().expect("the zone").clone();
        let mut at = 12;
        let mut name = String::new();
        while *question.get(at)? != 0 {
            let len = usize::from(question[at]);
            name += &String::from_utf8_lossy(question.get(at + 1..at + 1 + len)?);
            name.push('.');
            at += 1 + len;
        }
        let kind = u16::from_be_bytes([*question.get(at + 1)?, *question.get(at + 2)?]);
        let asked = question.get(12..at + 5)?;
        self.names.lock().expect("the names").insert(name.clone());
        if zone.dropped == Some(kind) {
            return None;
        }
        if let Some(event) = &zone.held_until {
            event.wait();
        }
        zone.select(&name);
        let code = zone.codes[usize::from(kind != A)];
        let cut = zone.truncate && !tcp;
        let wanted = |ip: &&IpAddr| code == 0 && !cut && ip.is_ipv4() == (kind == A);
        let records: Vec<&IpAddr> = zone
            .addresses
            .iter()
            .filter(wanted)
            .filter(|_| kind == A || kind == AAAA)
            .collect();
        let count = u16::try_from(records.len())
            .expect("few records")
            .to_be_bytes();
        let mut out = vec![
            question[0],
            question[1],
            0x85 | u8::from(cut) << 1,
            0x80 | code,
        ];
        let has_soa = zone.has_soa && records.is_empty();
        out.extend([0, 1, count[0], count[1], 0, u8::from(has_soa), 0, 0]);
        out.extend(asked);
        if has_soa {
            // The root's name, then type, class IN, TTL, length, two names and five numbers.
            out.push(0);
            out.extend(SOA.to_be_bytes());
            out.extend([0, 1, 0, 0, 0, 0, 0, 22]);
            out.extend([0; 22]);
        }
        for ip in records {
            let data = match ip {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            };
            // A pointer to the question's name, then type, class IN, TTL, length and address.
            out.extend([0xC0, 12]);
            out.extend(kind.to_be_bytes());
            out.extend([0, 1]);
            out.extend(zone.ttl_s.to_be_bytes());
            out.extend([0, u8::try_from(data.len()).expect("an address")]);
            out.extend(data);
        }
        Some(out)
    }
}

fn zone(addresses: &[&str]) -> Zone {
    let addresses = addresses
        .iter()
        .map(|a| a.parse().expect("an address"))
        .collect();
    Zone {
        addresses,
        ..Zone::default()
    }
}

fn watch(server: &Server) -> (PeerStream, Arc<Mutex<Vec<String>>>) {
    let reports: Arc<Mutex<Vec<String>>> = Arc::default();
    let sink = reports.clone();
    let report: Report =
        Arc::new(move |error| sink.lock().expect("the list").push(error.to_string()));
    let peers = DnsPeers::new("peers.gabion.test.", 7946);
    (
        Box::new(peers.asking(vec![server.addr]).reporting(report)).peers(),
        reports,
    )
}

/// The next set; the bound is far beyond what is expected, so that a slow machine does not matter.
async fn next(peers: &mut PeerStream) -> PeerSet {
    timeout(Duration::from_secs(120), peers.next())
        .await
        .expect("no set")
        .expect("it ended")
}

/// Runs the source, which must yield no set, until it reports another problem.
async fn await_report(peers: &mut PeerStream, reports: &Mutex<Vec<String>>) {
    reports.lock().expect("the list").clear();
    let deadline = Instant::now() + Duration::from_secs(120);
    while reports.lock().expect("the list").is_empty() {
        assert!(Instant::now() < deadline, "nothing was reported");
        let set = timeout(Duration::from_millis(20), peers.next()).await;
        assert!(set.is_err(), "a failure must not change the peers: {set:?}");
    }
}

/// Waits for exactly these peers. Subsets may come first when some replies are slow.
async fn await_peers(peers: &mut PeerStream, expected: &[&str]) {
    while next(peers).await != set(expected) {}
}

fn set(addresses: &[&str]) -> PeerSet {
    addresses
        .iter()
        .map(|a| a.parse().expect("an address"))
        .collect()
}

#[tokio::test]
async fn both_families_are_found_and_changes_follow_by_time_to_live() {
    let server = Server::start(zone(&["10.0.0.1", "10.0.0.2", "fd00::1"]));
    let (mut peers, reports) = watch(&server);
    await_peers(
        &mut peers,
        &["10.0.0.1:7946", "10.0.0.2:7946", "[fd00::1]:7946"],
    )
    .await;
    assert_eq!(
        *server.names.lock().expect("the names"),
        BTreeSet::from(["peers.gabion.test.".into()])
    );
    server.set(|z| *z = zone(&["10.0.0.3"]));
    await_peers(&mut peers, &["10.0.0.3:7946"]).await;
    assert!(reports.lock().expect("the list").is_empty());
}

#[tokio::test]
async fn a_name_server_that_fails_keeps_the_peers_and_is_asked_again() {
    let server = Server::start(Zone {
        codes: [SERVFAIL; 2],
        ..zone(&["10.0.0.1"])
    });
    let (mut peers, reports) = watch(&server);
    await_report(&mut peers, &reports).await;
    server.set(|z| z.codes = [0; 2]);
    assert_eq!(next(&mut peers).await, set(&["10.0.0.1:7946"]));
    assert!(reports.lock().expect("the list")[0].contains("peers.gabion.test."));
    // It fails again, then only for one family: what was found stays, what is new is added.
    server.set(|z| {
        *z = Zone {
            codes: [SERVFAIL; 2],
            ..zone(&["10.0.0.2"])
        }
    });
    await_report(&mut peers, &reports).await;
    server.set(|z| {
        *z = Zone {
            codes: [0, SERVFAIL],
            ..zone(&["10.0.0.2"])
        }
    });
    assert_eq!(next(&mut peers).await, set(&["10.0.0.2:7946"]));
}

#[tokio::test]
async fn servers_that_refuse_fail_or_are_silent_do_not_hide_one_that_answers() {
    let failing = |code| Zone {
        codes: [code; 2],
        ..Zone::default()
    };
    let silent = Zone {
        dropped: Some(A),
        ..Zone::default()
    };
    for bad in [failing(REFUSED), failing(SERVFAIL), silent] {
        let zones = [bad.clone(), bad, zone(&["10.0.0.1"])];
        let servers = zones.map(|zone| Server::start(zone).addr);
        let source = DnsPeers::new("peers.gabion.test.", 7946).asking(servers.to_vec());
        let mut peers = Box::new(source).peers();
        assert_eq!(next(&mut peers).await, set(&["10.0.0.1:7946"]));
    }
}

/// Keeps a paused clock from advancing by itself, which tokio does not do during a blocking task.
/// It ends when the result is dropped, or after two minutes, so that a test cannot hang.
fn stop_the_clock() -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(Duration::from_secs(120)));
    guard
}

#[tokio::test(start_paused = true)]
async fn a_fast_reply_does_not_hide_an_earlier_server_that_knows_the_name() {
    let _stopped = stop_the_clock();
    let dir = tempfile::tempdir().expect("a directory");
    let resolv_conf = dir.path().join("resolv.conf");
    // With one query per server, the public server's first reply is the one that matters.
    std::fs::write(&resolv_conf, "options no-aaaa\n").expect("a file");
    // The name does not exist, has no address, or has a public one.
    for (code, addresses) in [(NXDOMAIN, &[][..]), (0, &[]), (0, &["192.0.2.1"])] {
        let public = Server::start(Zone {
            codes: [code; 2],
            has_soa: addresses.is_empty(),
            ..zone(addresses)
        });
        // It replies second, and then needs a retry over TCP, so the client reads it second too.
        let internal = Server::start(Zone {
            held_until: Some(public.has_replied.clone()),
            truncate: true,
            ..zone(&["10.0.0.1"])
        });
        let resolver = Resolver::with_servers(vec![internal.addr, public.addr])
            .files(resolv_conf.clone(), dir.path().join("hosts"));
        let source = DnsPeers::new("peers.gabion.test.", 7946).with_resolver(resolver);
        let mut peers = Box::new(source).peers();
        assert_eq!(next(&mut peers).await, set(&["10.0.0.1:7946"]), "{code}");
    }
}

#[tokio::test]
async fn a_name_that_does_not_exist_is_an_empty_set_and_found_when_it_appears() {
    let server = Server::start(Zone {
        codes: [NXDOMAIN; 2],
        ..zone(&["10.0.0.1"])
    });
    let (mut peers, _) = watch(&server);
    assert_eq!(next(&mut peers).await, PeerSet::new());
    server.set(|z| z.codes = [0; 2]);
    assert_eq!(next(&mut peers).await, set(&["10.0.0.1:7946"]));
}

#[tokio::test]
async fn five_hundred_peers_come_over_tcp_when_the_answer_is_cut() {
    let many: Vec<String> = (0..500)
        .map(|i| format!("10.1.{}.{}", i / 250, i % 250))
        .collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let server = Server::start(Zone {
        truncate: true,
        ..zone(&many)
    });
    let (mut peers, _) = watch(&server);
    assert_eq!(next(&mut peers).await.len(), 500);
}

/// A name server with its own `resolv.conf` and hosts file.
struct Host {
    server: Server,
    dir: tempfile::TempDir,
}

impl Host {
    fn new(named: &[(&'static str, &'static str)]) -> Host {
        let server = Server::start(Zone {
            named: named.to_vec(),
            ..Zone::default()
        });
        let dir = tempfile::tempdir().expect("a directory");
        Host { server, dir }
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path("new"), content).expect("a file");
        std::fs::rename(self.path("new"), self.path(name)).expect("a rename");
    }

    fn resolver(&self) -> Resolver {
        Resolver::with_servers(vec![self.server.addr])
            .files(self.path("resolv.conf"), self.path("hosts"))
    }

    fn listed(&self, peers: &[&str]) -> PeerStream {
        Box::new(ListedPeers::new(list(peers)).with_resolver(self.resolver())).peers()
    }
}

fn list(peers: &[&str]) -> Vec<PeerAddress> {
    peers.iter().map(|peer| peer.parse().expect(peer)).collect()
}

#[tokio::test]
async fn dropped_queries_of_one_family_do_not_hide_the_end_of_the_search_list() {
    let case = |dropped, ip, peer| async move {
        let host = Host::new(&[("edge.f.test.", ip)]);
        host.server.set(|zone| zone.dropped = Some(dropped));
        host.write(
            "resolv.conf",
            "search a.test b.test c.test d.test e.test f.test\n",
        );
        assert_eq!(next(&mut host.listed(&["edge:1"])).await, set(&[peer]));
    };
    tokio::join!(
        case(AAAA, "10.0.0.1", "10.0.0.1:1"),
        case(A, "fd00::1", "[fd00::1]:1")
    );
}

#[tokio::test]
async fn unknown_parts_of_resolv_conf_are_ignored_and_the_rest_applies() {
    let host = Host::new(&[
        ("edge.ns.", "10.0.0.1"),
        ("edge.ns.a.test.", "10.0.0.2"),
        ("edge.ns.b.test.", "fd00::3"),
    ]);
    for (ndots, expected) in [(1, "10.0.0.1:1"), (5, "10.0.0.2:1")] {
        let options = format!("options strict-error retrans:1 ndots:{ndots} timeout:x\n");
        let rest = b"unknown \xFF\nnameserver nonsense\nsearch a..b a.test b.test .\r\n";
        host.write("resolv.conf", [options.as_bytes(), rest].concat());
        assert_eq!(
            next(&mut host.listed(&["edge.ns:1"])).await,
            set(&[expected])
        );
    }
}

#[tokio::test]
async fn the_hosts_file_takes_precedence_and_is_read_again() {
    let host = Host::new(&[("edge_1.a.test.", "10.0.0.9")]);
    host.write("resolv.conf", "search a.test\n");
    host.write("hosts", "10.0.0.1 edge-1.example edge_1\n");
    let mut peers = host.listed(&["Edge_1:1"]);
    assert_eq!(next(&mut peers).await, set(&["10.0.0.1:1"]));
    host.write("hosts", "10.0.0.2 edge_1\n");
    assert_eq!(next(&mut peers).await, set(&["10.0.0.2:1"]));
    assert!(host.server.names.lock().expect("the names").is_empty());
}

#[tokio::test]
async fn a_listed_name_follows_its_address_beside_names_that_fail() {
    let host = Host::new(&[("a.test.", "10.0.0.1")]);
    let mut peers = host.listed(&["a.test:1", "late.test:2", "broken.test:3", "10.0.0.4:4"]);
    await_peers(&mut peers, &["10.0.0.1:1", "10.0.0.4:4"]).await;
    host.server
        .set(|zone| zone.named = vec![("a.test.", "10.0.0.5"), ("late.test.", "10.0.0.2")]);
    await_peers(&mut peers, &["10.0.0.5:1", "10.0.0.2:2", "10.0.0.4:4"]).await;
}

#[tokio::test]
async fn several_dns_names_are_one_source() {
    let host = Host::new(&[("a.test.", "10.0.0.1"), ("b_1.test.", "10.0.0.2")]);
    let source = DnsPeers::many(list(&["a.test:1", "b_1.test:2"])).with_resolver(host.resolver());
    let [health] = &source.health()[..] else {
        panic!("metrics need one series per source")
    };
    await_peers(&mut Box::new(source).peers(), &["10.0.0.1:1", "10.0.0.2:2"]).await;
    assert_eq!(health.view().peers, Some(2));
    assert!(health.view().age_s.is_some());
}

#[tokio::test]
async fn a_peer_file_follows_both_its_names_and_its_edits() {
    let host = Host::new(&[("a.test.", "10.0.0.1")]);
    host.write("peers", "\u{feff}a.test:1\r\n10.0.0.4:4\r\n");
    let source = FilePeers::new(host.path("peers")).with_resolver(host.resolver());
    let mut peers = Box::new(source).peers();
    await_peers(&mut peers, &["10.0.0.1:1", "10.0.0.4:4"]).await;
    host.server
        .set(|zone| zone.named = vec![("a.test.", "10.0.0.2")]);
    assert_eq!(next(&mut peers).await, set(&["10.0.0.2:1", "10.0.0.4:4"]));
    host.write("peers", "10.0.0.4:4\n");
    assert_eq!(next(&mut peers).await, set(&["10.0.0.4:4"]));
}
