//! Hand-overs between couriers on real nodes, with a network that delivers everything at once.

use std::net::SocketAddr;

use gabion_node::{Config, Input, LimiterSpec, Now, Tunables};
use gabion_rule::in_flight::Part;
use gabion_rule::{ClusterTime, Key};

use super::*;

const SECOND: u64 = 1_000 * MS;
const SLOTS: u64 = 0x11;
const TOKENS: u64 = 0x22;

/// A lessor that records what it is told.
#[derive(Default)]
struct Book {
    leases: BTreeMap<u64, Transfer>,
    fates: Vec<(Transfer, Fate)>,
}

impl Lessor for Book {
    fn release(&mut self, lease: u64, _: &Report) -> bool {
        self.leases.remove(&lease).is_some()
    }

    fn miss(&mut self, _: &Report) {}

    fn adopt(&mut self, transfer: &Transfer) -> bool {
        self.leases.insert(transfer.lease, transfer.clone());
        true
    }

    fn pack(&mut self) -> Vec<Transfer> {
        std::mem::take(&mut self.leases).into_values().collect()
    }

    fn unpack(&mut self, transfers: &[Transfer], fate: Fate) {
        let all = transfers.iter().map(|transfer| (transfer.clone(), fate));
        self.fates.extend(all);
    }

    fn save_releases(&mut self, _: &[Release]) {}

    fn take_saved_releases(&mut self) -> Vec<Release> {
        Vec::new()
    }
}

struct Member {
    node: Node,
    courier: Courier,
    book: Book,
    is_alive: bool,
}

struct Cluster {
    members: Vec<Member>,
    mono: Monotonic,
    random: u64,
}

/// Marks the name of a rule that has other settings.
const CHANGED: u64 = 1 << 32;

fn addr(member: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7_000 + u16::try_from(member).unwrap()))
}

fn node(id: u64, names: &[u64]) -> Node {
    let limiter = |name: &u64| LimiterSpec {
        short: *name & !CHANGED,
        digest: 1 + (*name & CHANGED),
        epoch_ns: 3_600 * SECOND,
        live_epochs: 1,
        limit: 100,
        error_budget_ppm: 0,
    };
    let config = Config {
        node: id,
        incarnation: id,
        session: 1,
        cluster: 7,
        keys: None,
        limiters: names.iter().map(limiter).collect(),
        tunables: Tunables::default(),
    };
    let mut node = Node::new(config, Monotonic::ZERO);
    node.reset_channels(true);
    node
}

fn lease(lease: u64, names: &[u64]) -> Transfer {
    let part = |name: &u64| Part {
        name: *name,
        key: Key::new(1, 2),
        hits: 1,
        limit: None,
        plan: None,
    };
    Transfer {
        lease,
        expiry_ns: u64::MAX,
        is_paid: false,
        parts: names.iter().map(part).collect(),
    }
}

impl Cluster {
    /// Members with these rules, which have met.
    fn new(rules: &[&[u64]]) -> Cluster {
        let member = |(id, names): (u64, &&[u64])| Member {
            node: node(id, names),
            courier: Courier::default(),
            book: Book::default(),
            is_alive: true,
        };
        let mut cluster = Cluster {
            members: (1..).zip(rules).map(member).collect(),
            mono: Monotonic::ZERO,
            random: 0,
        };
        let now = cluster.now();
        for (at, member) in cluster.members.iter_mut().enumerate() {
            let peers = Vec::from_iter((0..rules.len()).filter(|peer| *peer != at).map(addr));
            member.node.handle(Input::Peers(&peers), now);
        }
        cluster.run(SECOND);
        cluster
    }

    fn now(&self) -> Now {
        Now {
            mono: self.mono,
            cluster: ClusterTime::from_nanos(1_800_000_000 * SECOND + self.mono.as_nanos()),
        }
    }

    fn run(&mut self, for_ns: u64) {
        for _ in 0..for_ns / MS {
            self.mono += MS;
            for at in 0..self.members.len() {
                if self.members[at].is_alive {
                    self.turn(at);
                }
            }
        }
    }

    fn turn(&mut self, at: usize) {
        let now = self.now();
        let member = &mut self.members[at];
        member.node.handle(Input::Tick, now);
        (member.courier).turn(&mut member.node, &mut member.book, now.mono);
        let mut buffer = [0; 1_200];
        let mut draw = || {
            self.random += 1;
            self.random
        };
        while let Some((to, length)) =
            (self.members[at].node).poll_transmit(now, &mut buffer, &mut draw)
        {
            let receiver = &mut self.members[usize::from(to.port() - 7_000)];
            let datagram = Input::Datagram {
                from: addr(at),
                bytes: &buffer[..length],
            };
            if receiver.is_alive {
                receiver.node.handle(datagram, now);
            }
        }
    }

    /// Stops member 0 with these leases, and returns what became of them.
    fn stop(&mut self, leases: &[Transfer]) -> Vec<(Transfer, Fate)> {
        for transfer in leases {
            self.members[0].book.adopt(transfer);
        }
        self.members[0].courier.leave(self.mono + 2 * SECOND);
        self.run(2 * SECOND + MS);
        assert!(self.members[0].courier.is_done(self.mono));
        let mut fates = std::mem::take(&mut self.members[0].book.fates);
        fates.sort_by_key(|(transfer, _)| transfer.lease);
        fates
    }

    fn leases_of(&self, member: usize) -> Vec<Transfer> {
        self.members[member].book.leases.values().cloned().collect()
    }
}

// spec: slt-12
#[test]
fn no_lease_is_offered_to_a_peer_that_has_just_crashed() {
    let leases = Vec::from_iter((1..=2_000).map(|number| lease(number, &[TOKENS])));
    for (dead, alive) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::new(&[&[TOKENS][..]; 3]);
        cluster.members[dead].is_alive = false;
        let fates = cluster.stop(&leases);
        assert!(fates.iter().all(|(_, fate)| *fate == Fate::Moved));
        assert_eq!(cluster.leases_of(alive), leases);
    }
}

// spec: slt-12
#[test]
fn a_lease_is_stranded_and_not_lost_if_the_only_peer_has_just_crashed() {
    let mut cluster = Cluster::new(&[&[TOKENS][..]; 2]);
    cluster.members[1].is_alive = false;
    let only = lease(1, &[TOKENS]);
    let fates = cluster.stop(std::slice::from_ref(&only));
    assert_eq!(fates, [(only, Fate::Stranded)]);
}

// spec: slt-12
#[test]
fn an_undelivered_release_goes_to_the_peer_that_is_alive() {
    let mut cluster = Cluster::new(&[&[TOKENS][..]; 4]);
    cluster.members[3].book.adopt(&lease(1, &[TOKENS]));
    let release = Release {
        issuer: cluster.members[3].node.member_id(),
        lease: 1,
        token: 9,
        report: Report::costing(Some(7)),
    };
    cluster.members[1].is_alive = false;
    cluster.members[3].is_alive = false;
    cluster.members[0].courier.releases.add(release, None);
    cluster.stop(&[]);
    cluster.members[0].is_alive = false;
    // The issuer was only paused.
    cluster.members[3].is_alive = true;
    cluster.run(2 * SECOND);
    assert_eq!(cluster.leases_of(3), []);
}

// spec: slt-12
#[test]
fn leases_go_to_the_peer_that_has_their_rules() {
    for canary in [&[SLOTS][..], &[SLOTS, TOKENS | CHANGED]] {
        let mut cluster = Cluster::new(&[&[SLOTS, TOKENS], canary, &[SLOTS, TOKENS]]);
        let leases = Vec::from_iter((1..=10).map(|number| lease(number, &[TOKENS, SLOTS])));
        cluster.stop(&leases);
        assert_eq!(cluster.leases_of(2), leases);
    }
}

// spec: slt-12
#[test]
fn a_peer_with_fewer_rules_gets_only_what_it_can_settle() {
    let mut cluster = Cluster::new(&[&[SLOTS, TOKENS], &[SLOTS], &[SLOTS, TOKENS]]);
    cluster.members[2].is_alive = false;
    let fates = cluster.stop(&[lease(1, &[TOKENS, SLOTS]), lease(2, &[TOKENS])]);
    let expected = [
        (lease(1, &[SLOTS]), Fate::Moved),
        (lease(2, &[TOKENS]), Fate::Stranded),
    ];
    assert_eq!(fates, expected);
    assert_eq!(cluster.leases_of(1), [lease(1, &[SLOTS])]);
}
