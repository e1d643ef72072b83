//! Which real source addresses a driver without a gossip key accepts, and how long it waits for
//! peers that ignore it. Each loopback address stands for one host. spec: link-5

use gabion_discovery::Directory;

use super::*;

/// Peers that the test controls, and that count as coming from DNS or Kubernetes.
struct LookedUp(ManualPeers, Directory);

impl PeerDiscovery for LookedUp {
    fn peers(self: Box<Self>) -> PeerStream {
        Box::new(self.0).peers()
    }

    fn directories(&self) -> Vec<Directory> {
        vec![self.1.clone()]
    }
}

fn at(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

/// A member on `ip` that has counted one hit, and whose discovery begins with `listed`.
fn start(ip: &str, listed: &[SocketAddr], edit: impl FnOnce(&mut DriverConfig)) -> Member {
    let (sub, limiter) = rule(3, LIMIT);
    let table = Arc::new(Table::private(1 << 20, std::slice::from_ref(&sub)).unwrap());
    let (peers, current) = watch::channel(listed.iter().copied().collect());
    let source = LookedUp(ManualPeers(current), Directory::default());
    let mut config = config(at(ip, 0), source);
    edit(&mut config);
    let shared = Arc::clone(&table);
    let started = spawn_with(config, shared, vec![sub], vec![limiter], UdpBinder, None);
    let (driver, replacer) = started.unwrap();
    let member = Member {
        table,
        driver,
        replacer,
        peers,
    };
    member.hit(1);
    member
}

fn list(member: &Member, peers: &[SocketAddr]) {
    member.peers.send_replace(peers.iter().copied().collect());
}

fn until_shared(a: &Member, b: &Member) {
    until_true("both count both hits", || a.used() == 2 && b.used() == 2);
}

fn until_ignored(member: &Member, source: SocketAddr) {
    until_true("the sender is named", || {
        member.driver.snapshot().unlisted_senders == [source]
    });
    assert_eq!(member.used(), 1);
}

#[test]
fn a_dual_stack_socket_accepts_a_listed_ipv4_host_and_names_an_unlisted_one() {
    let both = start("::", &[], |_| {});
    let four = start("127.0.0.2", &[at("127.0.0.1", both.addr().port())], |_| {});
    until_ignored(&both, four.addr());
    list(&both, &[four.addr()]);
    until_shared(&both, &four);
}

#[test]
fn a_peer_may_send_from_another_address_that_its_directory_gives() {
    // Kubernetes has listed the peer only by an address at which it does not listen.
    let directory = Directory::default();
    let (_set, current) = watch::channel([at("127.0.0.4", 9)].into());
    let member = start("127.0.0.2", &[], |config| {
        config.discovery = Box::new(LookedUp(ManualPeers(current), directory.clone()));
    });
    let peer = start("127.0.0.3", &[member.addr()], |_| {});
    until_ignored(&member, peer.addr());
    directory.set_hosts([peer.addr().ip()].into());
    until_shared(&member, &peer);
}

#[test]
fn a_member_whose_source_differs_from_its_listed_address_is_named_by_its_source() {
    // A wildcard socket is reached at 127.0.0.3, but the kernel sends from 127.0.0.1.
    let strict = start("127.0.0.2", &[], |_| {});
    let wild = start("0.0.0.0", &[strict.addr()], |_| {});
    let port = wild.addr().port();
    list(&strict, &[at("127.0.0.3", port)]);
    until_ignored(&strict, at("127.0.0.1", port));
}

#[test]
fn self_addr_is_no_peer_but_its_host_is_accepted() {
    let outside = at("127.0.0.3", 9);
    let member = start("127.0.0.2", &[outside], |config| {
        config.self_addr = Some(outside);
    });
    // The process that it replaces reaches it through the same NAT, and so from that host.
    let predecessor = start("127.0.0.3", &[member.addr()], |_| {});
    until_shared(&member, &predecessor);
    assert_eq!(member.driver.snapshot().discovered, Some(0));
}

// spec: rep-16
#[test]
fn a_new_member_waits_for_the_peers_that_may_only_be_late() {
    let old = start("127.0.0.2", &[], |_| {});
    let new = start("127.0.0.3", &[old.addr()], |_| {});
    until_ignored(&old, new.addr());
    let since = monotonic_now();

    // Neither of these has a reason to wait for more than a few seconds.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap();
    let other_family = start("127.0.0.4", &[at("::1", silent.port())], |_| {});
    let sign = |config: &mut DriverConfig| {
        config.keys = KeyRing::parse("1:000102030405060708090a0b0c0d0e0f").ok();
    };
    let answering = start("127.0.0.5", &[], sign);
    let signed = start("127.0.0.6", &[answering.addr(), silent], sign);
    until_true("those two are ready", || {
        other_family.driver.is_caught_up() && signed.driver.is_caught_up()
    });

    // Had they waited for a minute, the new member would have given up by now.
    assert!(monotonic_now() - since >= gabion_pump::READY_WITHOUT_PEERS_NS);
    assert!(!new.driver.is_caught_up());
    list(&old, &[new.addr()]);
    until_true("it is ready", || new.driver.is_caught_up());
    assert_eq!(new.used(), 2);
}
