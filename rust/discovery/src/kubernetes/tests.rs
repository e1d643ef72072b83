//! Against a fake API server: in memory and in virtual time, and over real connections.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use kube::Client;

use super::connection::Connection;
use super::*;
use fake::{Fake, InMemory, slice};

mod fake;
mod faults;
mod real;

/// A running source and the errors that it has reported.
struct Member {
    peers: PeerStream,
    health: Health,
    directory: Directory,
    reports: Arc<Mutex<Vec<DiscoveryError>>>,
}

impl Member {
    /// At 10.0.0.1:7946, in namespace `here`.
    fn new(fake: &Fake, watched: Watched) -> Self {
        let own = OwnAddresses::new(addr("0.0.0.0:7946"), None, &[addr("10.0.0.1:1").ip()]);
        Member::with(fake, watched, own, 100)
    }

    fn with(fake: &Fake, watched: Watched, own: OwnAddresses, capacity: usize) -> Self {
        let connection = Connection {
            client: Client::new(InMemory(fake.clone()), "here"),
            namespace: "here".to_owned(),
            server: "https://127.0.0.1/".to_owned(),
        };
        let source = KubernetesPeers::with_access(watched, Access::Through(connection), own);
        Member::of(source.capacity(capacity).seeded(7))
    }

    fn of(source: KubernetesPeers) -> Self {
        let reports = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&reports);
        let source = source.reporting(Arc::new(move |error| {
            heard.lock().unwrap().push(error.clone())
        }));
        let health = source.health.clone();
        Member {
            directory: source.directory.clone(),
            peers: Box::new(source).peers(),
            health,
            reports,
        }
    }

    /// The next set, within two minutes.
    async fn set(&mut self) -> Vec<String> {
        let set = tokio::time::timeout(Duration::from_secs(120), self.peers.next()).await;
        let set = set.expect("a set").expect("sources never end");
        set.iter().map(ToString::to_string).collect()
    }

    /// Lets time pass and asserts that no set is yielded.
    async fn quiet(&mut self, time: Duration) {
        let update = tokio::time::timeout(time, self.peers.next()).await;
        assert!(update.is_err(), "{update:?}");
    }

    /// Runs the source, which must yield no set, until a condition holds.
    async fn quiet_until(&mut self, done: impl Fn(&Self) -> bool) {
        let deadline = tokio::time::Instant::now() + 120 * SECOND;
        while !done(self) {
            assert!(
                tokio::time::Instant::now() < deadline,
                "{:?}",
                self.reports()
            );
            self.quiet(SECOND / 50).await;
        }
    }

    fn reports(&self) -> Vec<String> {
        let reports = self.reports.lock().unwrap();
        reports.iter().map(ToString::to_string).collect()
    }

    #[track_caller]
    fn assert_first_report(&self, part: &str) {
        assert!(
            self.reports()[0].contains(part),
            "{part}: {:?}",
            self.reports()
        );
    }

    /// The failure count of a kind, which must be a pre-registered metric label.
    fn errors(&self, kind: &str) -> u64 {
        let errors = self.health.view().errors;
        assert_eq!(errors.len(), KINDS.len(), "{errors:?}");
        let found = errors.iter().find(|(own, _)| *own == kind);
        found.map_or(0, |(_, count)| *count)
    }
}

fn edge(pods: &[(&str, &str)]) -> serde_json::Value {
    slice("edge", "gossip", 7946, pods)
}

fn addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn services(names: &[&str]) -> Watched {
    Watched {
        services: names.iter().map(|name| name.parse().unwrap()).collect(),
        ..Watched::default()
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_pod_is_a_peer_from_its_slice_until_it_leaves_it() {
    let fake = Fake::default();
    fake.put("here", "edge-1", edge(&[("10.0.0.1", "me")]));
    let mut member = Member::new(&fake, Watched::default());
    assert!(member.set().await.is_empty(), "alone");
    let began = tokio::time::Instant::now();
    let both = edge(&[("10.0.0.1", "me"), ("10.0.0.2", "b")]);
    fake.put("here", "edge-1", both.clone());
    assert_eq!(member.set().await, ["10.0.0.2:7946"]);
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    // Terminating: still a peer, and nothing has changed.
    let mut leaving = both;
    leaving["endpoints"][1]["conditions"] =
        serde_json::json!({ "ready": false, "serving": true, "terminating": true });
    fake.put("here", "edge-1", leaving);
    member.quiet(SECOND).await;
    fake.put("here", "edge-1", edge(&[("10.0.0.1", "me")]));
    assert!(member.set().await.is_empty());
    fake.put("here", "edge-2", edge(&[("10.0.0.3", "c")]));
    assert_eq!(member.set().await, ["10.0.0.3:7946"]);
    fake.remove("here", "edge-2");
    assert!(member.set().await.is_empty());
    assert_eq!(member.reports(), [] as [&str; 0]);
    assert_eq!(fake.lists(), 1);
    assert_eq!(member.health.view().peers, Some(0));
}

#[tokio::test(start_paused = true)]
async fn one_member_for_several_slices_families_and_services() {
    let fake = Fake::default();
    let pods = [("10.0.0.2", "b"), ("10.0.0.3", "c")];
    fake.put("here", "edge-1", edge(&pods));
    fake.put("here", "edge-2", edge(&pods[..1]));
    let six = [("fd00::1", "me"), ("fd00::2", "b"), ("fd00::3", "c")];
    fake.put("here", "edge-6", edge(&six));
    fake.put("here", "gossip-1", slice("gossip", "gossip", 7946, &pods));
    let own = [("10.0.0.1", "me"), ("10.0.0.9", "")];
    fake.put("here", "gossip-2", slice("gossip", "gossip", 7946, &own));
    let mut member = Member::new(&fake, Watched::default());
    let four = ["10.0.0.2:7946", "10.0.0.3:7946", "10.0.0.9:7946"];
    assert_eq!(member.set().await, four);
    // A pod may send from its other address, and so may this member's predecessor.
    let hosts = Vec::from_iter(member.directory.hosts().iter().map(ToString::to_string));
    let all = "10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.9 fd00::1 fd00::2 fd00::3";
    assert_eq!(hosts.join(" "), all);

    // An IPv6 member prefers IPv6 peers. Both Services are configured, in one namespace.
    let own = OwnAddresses::new(addr("[::]:7946"), Some(addr("[fd00::1]:7946")), &[]);
    let watched = services(&["edge", "here/gossip"]);
    let mut member = Member::with(&fake, watched, own, 100);
    let six = ["10.0.0.9:7946", "[fd00::2]:7946", "[fd00::3]:7946"];
    assert_eq!(member.set().await, six);
    let (_, _, query) = &fake.world().asked[2];
    assert!(query.contains("labelSelector"), "{query}");
}

#[tokio::test(start_paused = true)]
async fn not_ready_at_cold_start_is_found() {
    let fake = Fake::default();
    let mut cold = edge(&[("10.0.0.1", "me"), ("10.0.0.2", "b")]);
    for at in 0..2 {
        cold["endpoints"][at]["conditions"] =
            serde_json::json!({ "ready": false, "serving": false, "terminating": false });
    }
    fake.put("here", "edge-1", cold);
    let mut member = Member::new(&fake, services(&["edge"]));
    assert_eq!(member.set().await, ["10.0.0.2:7946"]);
}

#[tokio::test(start_paused = true)]
async fn an_empty_list_at_start_is_an_empty_set_and_the_first_peer_is_found_at_once() {
    let fake = Fake::default();
    let mut member = Member::new(&fake, services(&["edge"]));
    assert!(member.set().await.is_empty());
    let reports = member.reports();
    assert_eq!(reports.len(), 1, "{reports:?}");
    member.assert_first_report("Service edge in namespace here");
    fake.put("here", "edge-1", edge(&[("10.0.0.2", "b")]));
    let began = tokio::time::Instant::now();
    assert_eq!(member.set().await, ["10.0.0.2:7946"]);
    assert!(began.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn several_namespaces_are_one_set_and_one_that_is_refused_hides_no_other() {
    let fake = Fake::default();
    fake.put("here", "a", edge(&[("10.0.0.2", "b")]));
    fake.put("there", "a", edge(&[("10.0.1.2", "c")]));
    fake.put("far", "a", edge(&[("10.0.2.2", "d")]));
    let forbidden = fake::Answer::status(403, "Forbidden", "no");
    fake.world().next.push_back(forbidden);
    let watched = Watched {
        namespaces: vec!["there".into(), "here".into()],
        ..services(&["edge"])
    };
    let mut member = Member::new(&fake, watched);
    let first = member.set().await;
    assert_eq!(first.len(), 1, "{first:?}");
    assert_eq!(member.set().await, ["10.0.0.2:7946", "10.0.1.2:7946"]);
    assert_eq!(member.errors("forbidden"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_service_without_pods_is_not_said_to_lack_the_port() {
    let fake = Fake::default();
    let mut placeholder = slice("web", "gossip", 7946, &[]);
    placeholder["ports"].take();
    placeholder["endpoints"].take();
    fake.put("here", "web-1", placeholder);
    for watched in [services(&["web"]), Watched::default()] {
        let mut member = Member::new(&fake, watched);
        assert!(member.set().await.is_empty());
        assert_eq!(member.reports(), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn services_and_ports_that_are_not_there_are_named() {
    let fake = Fake::default();
    fake.put(
        "here",
        "web-1",
        slice("web", "http", 80, &[("10.0.0.8", "w")]),
    );
    let mut member = Member::new(&fake, services(&["web", "edge"]));
    assert!(member.set().await.is_empty());
    let reports = member.reports();
    member.assert_first_report("no EndpointSlice of Service edge in namespace here");
    let lacks = "Service web lacks the port gossip and has http (80 UDP)";
    assert!(reports[1].contains(lacks), "{reports:?}");
    assert_eq!(
        (member.errors("no_service"), member.errors("no_port")),
        (1, 1)
    );
    // A numeric port need not be listed by a Service that is configured by name.
    let watched = Watched {
        port: GossipPort::Number(7946),
        ..services(&["web"])
    };
    let mut member = Member::new(&fake, watched);
    assert_eq!(member.set().await, ["10.0.0.8:7946"]);
    assert!(member.reports().is_empty());
    // With no Services configured, every Service that has the port counts.
    let mut member = Member::new(&fake, Watched::default());
    assert!(member.set().await.is_empty());
    member.assert_first_report("every Service in namespace here lacks");
}

#[tokio::test(start_paused = true)]
async fn a_thousand_foreign_endpoints_are_bounded_and_the_service_is_named() {
    let fake = Fake::default();
    fake.put("here", "edge-1", edge(&[("10.0.0.2", "b")]));
    let foreign: Vec<String> = (0..1_000)
        .map(|n| format!("10.9.{}.{}", n / 250, n % 250 + 1))
        .collect();
    for (at, part) in foreign.chunks(100).enumerate() {
        let endpoints: Vec<(&str, &str)> =
            part.iter().map(|ip| (ip.as_str(), ip.as_str())).collect();
        fake.put(
            "here",
            &format!("other-{at}"),
            slice("other", "gossip", 7946, &endpoints),
        );
    }
    let own = OwnAddresses::new(addr("0.0.0.0:7946"), None, &[]);
    let mut member = Member::with(&fake, Watched::default(), own, 64);
    let set = member.set().await;
    assert_eq!(set.len(), 64);
    assert!(set.contains(&"10.0.0.2:7946".to_owned()), "the lowest stay");
    let reports = member.reports();
    assert_eq!(reports.len(), 1, "{reports:?}");
    for part in [
        "1001 endpoints",
        "64 peers",
        "Service here/other (1000)",
        "service_allow",
    ] {
        member.assert_first_report(part);
    }
    assert_eq!(member.errors("too_many"), 1);
}

#[test]
fn settings_that_contradict_each_other_are_refused() {
    let mut watched = services(&["prod/edge"]);
    assert!(watched.check().is_ok());
    assert_eq!(watched.namespaces(), [Some("prod".to_owned())]);
    watched.namespaces = vec!["test".into()];
    let why = watched.check().unwrap_err().to_string();
    assert!(
        why.contains("namespace_allow lacks the namespace of Service prod/edge"),
        "{why}"
    );
    assert_eq!(Watched::default().namespaces(), [None]);
}
