//! Tests drivers over loopback sockets, with injected errors where needed.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use gabion_admit::{Outcome, Plan};
use gabion_discovery::{PeerDiscovery, PeerSet, PeerStream};
use gabion_node::{LimiterSpec, PeerView};
use gabion_rule::{
    Algorithm, ControlCommand, ControlState, CounterIdentity, Key, Mode, Share, Sliding,
};
use gabion_table::{Charge, RawMem, SubSpec, Table};
use gabion_wire::KeyRing;
use tokio::sync::watch;

use crate::blueprint::DriverConfig;
use crate::clock::{difference_ns, monotonic_now};
use crate::driver::{DriverHandle, spawn_with};
use crate::replace::{Next, Replacer};
use crate::socket::{Binder, Link, UdpBinder};
use crate::{ClusterClock, ControlConfig, ControlError, random_incarnation, random_node_id};

mod allowlist;
mod reset;
mod saves;
mod snapshots;

const KEY: Key = Key { a: 7, b: 9 };
const LIMIT: u32 = 1_000;
const PATIENCE: Duration = Duration::from_secs(120);
/// Long enough that no test crosses the end of a window.
const WINDOW_NS: u64 = 3_600_000_000_000;

/// A clock that all members of this process share, and that starts with a window.
fn clock() -> Arc<ClusterClock> {
    static OFFSET_NS: LazyLock<i64> =
        LazyLock::new(|| difference_ns(500_000 * WINDOW_NS, monotonic_now().as_nanos()));
    Arc::new(ClusterClock::with_offset(*OFFSET_NS))
}

/// A peer set that the test controls.
struct ManualPeers(watch::Receiver<PeerSet>);

impl PeerDiscovery for ManualPeers {
    fn peers(self: Box<Self>) -> PeerStream {
        Box::pin(futures_util::stream::unfold(
            (self.0, true),
            |(mut current, first)| async move {
                if !first && current.changed().await.is_err() {
                    return std::future::pending().await;
                }
                let set = current.borrow_and_update().clone();
                Some((set, (current, false)))
            },
        ))
    }
}

pub(crate) fn rule(name: u8, limit: u32) -> (SubSpec, LimiterSpec) {
    let plan = Plan::new(&Algorithm::Window {
        limit,
        window_ns: WINDOW_NS,
        bucket_ns: WINDOW_NS,
        sliding: Sliding::Live,
    });
    let sub = SubSpec {
        identity: CounterIdentity([name; 16]),
        plan,
        cardinality: None,
    };
    let limiter = LimiterSpec {
        short: sub.identity.short(),
        digest: 5,
        epoch_ns: plan.epoch_ns(),
        live_epochs: plan.live_epochs(),
        limit,
        error_budget_ppm: 10_000,
    };
    (sub, limiter)
}

/// A discovery source that never answers.
struct Silent;

impl PeerDiscovery for Silent {
    fn peers(self: Box<Self>) -> PeerStream {
        Box::pin(futures_util::stream::pending())
    }
}

fn config(bind: SocketAddr, peers: impl PeerDiscovery + 'static) -> DriverConfig {
    DriverConfig {
        bind,
        self_addr: None,
        node: random_node_id(),
        incarnation: random_incarnation(),
        session: 1,
        cluster: 77,
        keys: None,
        rule_names: Vec::new(),
        discovery: Box::new(peers),
        former_peers: Vec::new(),
        members_hint: 2,
        node_tunables: gabion_node::Tunables::default(),
        pump_tunables: gabion_pump::Tunables::default(),
        rng_seed: None,
        clock: clock(),
        on_offset: None,
        control: ControlConfig::default(),
    }
}

struct Member {
    table: Arc<Table<RawMem>>,
    driver: DriverHandle,
    replacer: Replacer<Table<RawMem>>,
    peers: watch::Sender<PeerSet>,
}

impl Member {
    fn start() -> Self {
        Self::start_with("127.0.0.1:0".parse().unwrap(), UdpBinder)
    }

    fn start_with(bind: SocketAddr, binder: impl Binder) -> Self {
        Self::start_all(bind, binder, ControlConfig::default(), None)
    }

    fn start_all(
        bind: SocketAddr,
        binder: impl Binder,
        control: ControlConfig,
        keys: Option<KeyRing>,
    ) -> Self {
        let (sub, limiter) = rule(3, LIMIT);
        let table = Arc::new(Table::private(1 << 20, std::slice::from_ref(&sub)).unwrap());
        let (peers, current) = watch::channel(PeerSet::new());
        let config = DriverConfig {
            keys,
            control,
            ..config(bind, ManualPeers(current))
        };
        let (driver, replacer) = spawn_with(
            config,
            Arc::clone(&table),
            vec![sub],
            vec![limiter],
            binder,
            None,
        )
        .unwrap();
        Member {
            table,
            driver,
            replacer,
            peers,
        }
    }

    fn addr(&self) -> SocketAddr {
        until("the socket is bound", || self.driver.local_addr())
    }

    fn hit(&self, hits: u32) -> Outcome {
        let mut charges = [Charge::new(0, KEY, hits, Mode::Enforce, 0)];
        self.table
            .decide(&mut charges, self.driver.clock().now())
            .outcome
    }

    fn used(&self) -> u64 {
        self.table.read(0, KEY, self.driver.clock().now()).used
    }
}

/// Introduces all members to each other. Each hits the key once, because a small remote count
/// enters only a table that has a row for the key.
fn introduce(members: &[&Member]) {
    for member in members {
        member.hit(1);
    }
    let all: PeerSet = members.iter().map(|member| member.addr()).collect();
    members
        .iter()
        .for_each(|member| drop(member.peers.send_replace(all.clone())));
}

/// Polls until `look` returns a value.
fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(
            start.elapsed() < PATIENCE,
            "not within {PATIENCE:?}: {what}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn until_true(what: &str, mut look: impl FnMut() -> bool) {
    until(what, || look().then_some(()));
}

#[test]
fn two_drivers_converge() {
    let a = Member::start();
    let b = Member::start();
    introduce(&[&a, &b]);
    assert_eq!(a.hit(39), Outcome::Allowed);
    assert_eq!(b.hit(4), Outcome::Allowed);
    until_true("both count 45", || a.used() == 45 && b.used() == 45);
    assert_eq!(b.hit(LIMIT - 45), Outcome::Allowed);
    until_true("a sees the limit reached", || a.used() == u64::from(LIMIT));
    assert_eq!(a.hit(1), Outcome::Denied);
    until_true("it is counted", || a.driver.snapshot().stats.received > 0);
    assert!(a.driver.snapshot().running);
}

#[test]
fn a_member_finds_itself_in_the_peer_set_and_leaves_itself_out() {
    let a = Member::start();
    introduce(&[&a]);
    until_true("the set was taken", || {
        a.driver.snapshot().discovered == Some(0)
    });
}

#[test]
fn a_taken_port_is_waited_for_while_decisions_go_on() {
    let squatter = UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = squatter.local_addr().unwrap();
    let a = Member::start_with(addr, UdpBinder);
    assert_eq!(a.hit(1), Outcome::Allowed);
    until_true("a failed attempt", || {
        a.driver.snapshot().stats.bind_failures > 0
    });
    assert_ne!(a.driver.local_addr(), Some(addr));
    drop(squatter);
    until_true("its own port", || a.driver.local_addr() == Some(addr));
}

/// Real sockets with errors that a test switches on.
#[derive(Clone, Default)]
struct Faulty {
    broken: Arc<AtomicBool>,
    /// How many further sends fail with `WouldBlock`.
    full: Arc<AtomicU32>,
}

struct FaultyLink {
    inner: Box<dyn Link>,
    faults: Faulty,
}

impl Binder for Faulty {
    fn bind(&mut self, addr: SocketAddr) -> io::Result<Box<dyn Link>> {
        let inner = UdpBinder.bind(addr)?;
        let faults = self.clone();
        Ok(Box::new(FaultyLink { inner, faults }))
    }
}

impl FaultyLink {
    fn check(&self) -> io::Result<()> {
        match self.faults.broken.load(Ordering::SeqCst) {
            true => Err(io::Error::from_raw_os_error(9)), // EBADF
            false => Ok(()),
        }
    }
}

type Ready<'a> = std::pin::Pin<Box<dyn std::future::Future<Output = io::Result<()>> + Send + 'a>>;

impl Link for FaultyLink {
    fn try_recv(&self, inbox: &mut crate::batch::Inbox) -> io::Result<usize> {
        self.check()?;
        self.inner.try_recv(inbox)
    }
    fn try_send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.check()?;
        let left = self.faults.full.load(Ordering::SeqCst);
        if left > 0 {
            self.faults.full.store(left - 1, Ordering::SeqCst);
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.inner.try_send(bytes, to)
    }
    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }
    fn buffers(&self) -> (usize, usize) {
        self.inner.buffers()
    }
    fn readable(&self) -> Ready<'_> {
        self.inner.readable()
    }
    fn writable(&self) -> Ready<'_> {
        self.inner.writable()
    }
}

#[test]
fn a_socket_that_fails_is_replaced_at_the_same_port_and_counts_catch_up() {
    let faulty = Faulty::default();
    let broken = Arc::clone(&faulty.broken);
    let a = Member::start_with("127.0.0.1:0".parse().unwrap(), faulty);
    let b = Member::start();
    introduce(&[&a, &b]);
    until_true("they talk", || a.used() == 2 && b.used() == 2);
    let addr = a.addr();
    broken.store(true, Ordering::SeqCst);
    until_true("the socket was closed", || {
        a.driver.snapshot().stats.socket_faults > 0
    });
    assert_eq!(a.hit(10), Outcome::Allowed, "decisions go on");
    until_true("it is tried again and again", || {
        a.driver.snapshot().stats.socket_faults > 1
    });
    broken.store(false, Ordering::SeqCst);
    until_true("the count arrives", || b.used() == 12);
    assert_eq!(a.addr(), addr);
}

#[test]
fn a_frame_is_kept_while_the_send_buffer_is_full() {
    let faulty = Faulty::default();
    let full = Arc::clone(&faulty.full);
    let a = Member::start_with("127.0.0.1:0".parse().unwrap(), faulty);
    let b = Member::start();
    introduce(&[&a, &b]);
    until_true("they talk", || a.used() == 2 && b.used() == 2);
    full.store(50, Ordering::SeqCst);
    a.hit(100);
    until_true("the count arrives", || b.used() == 102);
    until_true("it waited", || a.driver.snapshot().stats.send_waits >= 50);
    assert_eq!(a.driver.snapshot().stats.socket_faults, 0);
}

/// Panics inside the loop a few times, then works.
struct Panicking {
    left: Arc<AtomicU32>,
}

impl Binder for Panicking {
    fn bind(&mut self, addr: SocketAddr) -> io::Result<Box<dyn Link>> {
        let left = self.left.load(Ordering::SeqCst);
        if left > 0 {
            self.left.store(left - 1, Ordering::SeqCst);
            panic!("planted by a test");
        }
        UdpBinder.bind(addr)
    }
}

#[test]
fn a_loop_that_panics_starts_again_with_a_higher_session() {
    let left = Arc::new(AtomicU32::new(2));
    let panicking = Panicking {
        left: Arc::clone(&left),
    };
    let a = Member::start_with("127.0.0.1:0".parse().unwrap(), panicking);
    let b = Member::start();
    introduce(&[&a, &b]);
    a.hit(3);
    until_true("its counts arrive all the same", || b.used() == 5);
    let snapshot = until("a snapshot", || {
        Some(a.driver.snapshot()).filter(|s| s.stats.restarts > 0)
    });
    assert_eq!((snapshot.stats.restarts, snapshot.session), (2, 3));
    assert_eq!(left.load(Ordering::SeqCst), 0);
}

#[test]
fn shutdown_says_goodbye_and_ends_the_thread() {
    let a = Member::start();
    let b = Member::start();
    introduce(&[&a, &b]);
    until_true("they talk", || a.used() == 2 && b.used() == 2);
    a.hit(2);
    assert!(a.driver.shutdown(PATIENCE));
    assert!(!a.driver.is_running() && !a.driver.snapshot().running);
    assert!(a.driver.shutdown(Duration::ZERO), "once more does no harm");
    until_true("the last hits were replicated", || b.used() == 4);
    assert_eq!(
        a.hit(1),
        Outcome::Allowed,
        "decisions go on without a driver"
    );
}

#[test]
fn an_idle_driver_does_not_spin() {
    let a = Member::start();
    a.addr();
    let before = a.driver.turns();
    let start = Instant::now();
    until_true("50 turns", || a.driver.turns() >= before + 50);
    // An idle turn lasts 10 ms, and a busy machine only makes it longer.
    let turns = u32::try_from(a.driver.turns() - before).unwrap();
    let each = start.elapsed() / turns;
    assert!(
        each >= Duration::from_millis(3),
        "{turns} turns of {each:?}"
    );
}

/// Collects control commands in one atomic word, as an adapter does.
fn word(control: &mut ControlConfig) -> Arc<AtomicU64> {
    let word = Arc::new(AtomicU64::new(0));
    let cell = Arc::clone(&word);
    control.on_command = Some(Box::new(move |command: ControlCommand| {
        let before = ControlState::from_word(cell.load(Ordering::SeqCst));
        cell.store(
            gabion_rule::applied(before, command).word(),
            Ordering::SeqCst,
        );
    }));
    word
}

fn block<T>(future: impl std::future::Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

#[test]
fn a_control_command_applies_locally_on_return_and_then_on_peers() {
    let ring = || KeyRing::parse("1:000102030405060708090a0b0c0d0e0f\n").ok();
    let bind: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let mut control = [(); 2].map(|()| ControlConfig::default());
    let words = [0, 1].map(|i| word(&mut control[i]));
    let [a, b] = control.map(|control| Member::start_all(bind, UdpBinder, control, ring()));
    let now = |i: usize| ControlState::from_word(words[i].load(Ordering::SeqCst));
    introduce(&[&a, &b]);
    let generation = block(a.driver.raise_generation(5)).unwrap();
    assert_eq!(now(0).generation(), generation);
    until_true("the other has the generation", || {
        now(1).generation() == generation
    });
    assert_eq!(
        block(b.driver.raise_generation(5)).unwrap(),
        generation.max(now(1).generation())
    );
    let quarter = Share::percent(25);
    assert_eq!(block(b.driver.set_flag(6, quarter)), Ok(()));
    assert_eq!(now(1).share(), quarter);
    until_true("the other has the flag", || now(0).share() == quarter);
    assert_eq!(block(a.driver.set_flag(6, None)), Ok(()));
    until_true("it is unset", || now(1).share().is_none());
    until_true("registers say so", || {
        a.driver.registers() == b.driver.registers()
    });
    assert_eq!(a.driver.registers().generation(5), now(0).generation());
    assert!(b.driver.shutdown(PATIENCE));
    assert_eq!(
        block(b.driver.raise_generation(5)),
        Err(ControlError::NotRunning)
    );
}

#[test]
fn control_commands_survive_panics_and_a_new_driver() {
    let left = Arc::new(AtomicU32::new(0));
    let panicking = Panicking {
        left: Arc::clone(&left),
    };
    let mut control = ControlConfig::default();
    let current = word(&mut control);
    let bind = "127.0.0.1:0".parse().unwrap();
    let a = Member::start_all(bind, panicking, control, None);
    a.addr();
    let generation = block(a.driver.raise_generation(5)).unwrap();
    let off = Some(Share::OFF);
    assert_eq!(block(a.driver.set_flag(6, off)), Ok(()));
    let kept = a.driver.registers();
    current.store(0, Ordering::SeqCst);
    let mut control = ControlConfig {
        kept: (*kept).clone(),
        ..ControlConfig::default()
    };
    let again = word(&mut control);
    left.store(2, Ordering::SeqCst);
    let panicking = Panicking { left };
    let b = Member::start_all(bind, panicking, control, None);
    until_true("a restarted loop publishes it", || {
        ControlState::from_word(again.load(Ordering::SeqCst)).generation() == generation
    });
    until_true("it restarted", || b.driver.snapshot().stats.restarts == 2);
    assert_eq!(b.driver.registers(), kept);
    assert!(block(b.driver.raise_generation(5)).unwrap() > generation);
}

/// The reload changes the table, the rule's index and limit, and the discovery source.
#[test]
fn a_reload_keeps_the_identity_socket_and_counts() {
    let mut a = Member::start();
    let b = Member::start();
    introduce(&[&a, &b]);
    assert_eq!(a.hit(39), Outcome::Allowed);
    until_true("both count 41", || a.used() == 41 && b.used() == 41);
    let addr = a.addr();
    let before = a.driver.snapshot();
    let old = rule(3, LIMIT).0;
    let other = rule(8, 5);
    let wider = rule(3, 2 * LIMIT);
    let rules = vec![other.0, wider.0];
    assert!(a.replacer.pause(PATIENCE));
    let mut table = Table::private(1 << 20, &rules).unwrap();
    let now = a.driver.clock().now();
    gabion_table::carry(&a.table, &[old], &mut table, &rules, now);
    let table = Arc::new(table);
    a.replacer.resume(Some(Next {
        table: Arc::clone(&table),
        rules,
        limiters: vec![other.1, wider.1],
        rule_names: Vec::new(),
        keys: None,
        node_tunables: gabion_node::Tunables::default(),
        members_hint: 2,
        discovery: Some(Box::new(Silent)),
    }));
    a.table = table;
    let hit = |hits| {
        let mut charges = [Charge::new(1, KEY, hits, Mode::Enforce, 0)];
        let now = a.driver.clock().now();
        a.table.decide(&mut charges, now).outcome
    };
    let used = || a.table.read(1, KEY, a.driver.clock().now()).used;
    assert_eq!(used(), 41, "own and remote hits were carried");
    assert_eq!(hit(5), Outcome::Allowed);
    assert_eq!(b.hit(7), Outcome::Allowed);
    until_true("both count 53", || used() == 53 && b.used() == 53);
    let after = until("a snapshot of the new rules", || {
        let snapshot = a.driver.snapshot();
        (snapshot.rules.len() == 2).then_some(snapshot)
    });
    assert_eq!(a.addr(), addr, "the socket stays");
    let named = |peer: &PeerView| peer.configured && peer.addr == b.addr();
    assert!(
        after.peers.iter().any(named),
        "a source without an answer takes no peer away"
    );
    assert_eq!(after.stats.binds, 1);
    assert_eq!(after.stats.restarts, 0);
    assert_eq!(
        (after.node, after.incarnation, after.session),
        (before.node, before.incarnation, before.session)
    );
}

#[test]
fn a_pause_ends_with_a_resume_or_a_shutdown() {
    let a = Member::start();
    let b = Member::start();
    introduce(&[&a, &b]);
    assert!(a.replacer.pause(PATIENCE));
    a.hit(4);
    a.replacer.resume(None);
    until_true("both count 6", || a.used() == 6 && b.used() == 6);
    assert!(a.replacer.pause(PATIENCE));
    assert!(a.driver.shutdown(PATIENCE), "a paused driver also ends");
}

#[test]
fn a_replacement_copies_the_old_members_counts_and_then_takes_its_port() {
    let old = Member::start();
    let port = old.addr();
    let third = Member::start();
    third.peers.send_replace([port].into());
    old.hit(30);
    third.hit(1);
    until_true("the third hears the old one", || third.used() == 31);
    // The new member is given no peers.
    let new = Member::start_with(port, UdpBinder);
    let stand_in = new.addr();
    assert_ne!(stand_in, port);
    assert_eq!(new.driver.snapshot().fallback_for, Some(port));
    new.hit(1);
    until_true("all that the old one knew", || new.used() == 32);
    new.hit(5);
    until_true("both count together", || old.used() == 37);
    assert!(old.driver.shutdown(PATIENCE));
    until_true("the port is taken over", || {
        let snapshot = new.driver.snapshot();
        snapshot.local_addr == Some(port) && snapshot.fallback_for.is_none()
    });
    assert_eq!(new.driver.snapshot().session, 2);
    assert!(new.used() >= 37, "nothing is forgotten on the way");
    until_true("the third hears the new one", || third.used() == 37);
    third.hit(4);
    until_true("and the new one the third", || new.used() == 41);
}

#[test]
fn a_port_that_stays_taken_leads_to_a_fallback_and_is_retried() {
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let a = Member::start_with(taken.local_addr().unwrap(), UdpBinder);
    until_true("several attempts", || {
        a.driver.snapshot().stats.bind_failures >= 3
    });
    assert_eq!(a.hit(1), Outcome::Allowed);
    let port = taken.local_addr().unwrap();
    until_true("a fallback port is bound", || {
        a.driver.snapshot().fallback_for == Some(port)
    });
    drop(taken);
    until_true("its own port", || a.driver.local_addr() == Some(port));
}
