//! Bans and lists of denied keys across a simulated cluster. The oracle is a log of all denials.

use std::collections::BTreeMap;
use std::sync::Arc;

use gabion_pipeline::bans::{Ban, BanState};
use gabion_pipeline::{Batch, Check, Cost, Location, Store};
use gabion_rule::denied::Scope;
use gabion_rule::{Applies, ClusterTime, Counted, Mode};
use gabion_sim::World;
use gabion_sim::config::{Fault, MS, SECOND, WorldConfig};
use gabion_sim::differential::Trial;
use gabion_sim::mem::SimMem;
use gabion_sim::member::{Member, key};
use gabion_sim::network::{CALM, NetworkFault};
use gabion_sim::rng::Rng;
use gabion_sim::swarm::fixed;
use gabion_table::Table;
use gabion_table::denied::DeniedKeys;

const MEMBERS: usize = 8;
const BAN_S: u32 = 60;
const BAN_MS: u64 = BAN_S as u64 * 1_000;
const SCOPE: Scope = Scope(0x100);

struct Banning<'m>(&'m Member, u32);

impl Store for Banning<'_> {
    type Mem = SimMem;

    fn counters(&self, _: u16) -> Option<&Table<SimMem>> {
        Some(&self.0.table)
    }

    fn ban(&self, _: &Check) -> Option<Ban> {
        let (scope, seconds, after) = (SCOPE, BAN_S, self.1);
        Some(Ban {
            scope,
            seconds,
            after,
        })
    }
}

struct Cluster {
    world: World,
    after: u32,
}

impl Cluster {
    /// Members 2 ms apart, with a limit of 3 hits in 10 s.
    fn new(seed: u64, after: u32, loss_ppm: u32) -> Self {
        let mut config = WorldConfig::calm(seed, MEMBERS, vec![fixed(3, 10 * SECOND)]);
        config.calm = NetworkFault {
            delay_min_ns: 2 * MS,
            delay_max_ns: 2 * MS,
            loss_ppm,
            ..CALM
        };
        let world = World::new(config);
        let mut cluster = Cluster { world, after };
        cluster.run_for(4 * SECOND);
        cluster
    }

    fn run_for(&mut self, ns: u64) {
        for member in (0..MEMBERS).map(|at| self.world.member(at)) {
            if member.table.denied_keys().is_none() {
                (member.table).set_denied_keys(Arc::new(DeniedKeys::private().unwrap()));
            }
        }
        self.world.run_for(ns);
        assert!(
            self.world.violation().is_none(),
            "{:?}",
            self.world.violation()
        );
    }

    fn keys(&self, at: usize) -> &DeniedKeys {
        self.world.member(at).table.denied_keys().unwrap()
    }

    fn now(&self, at: usize) -> ClusterTime {
        self.world.member(at).clock.cluster(self.world.now_ns())
    }

    fn now_ms(&self) -> u64 {
        self.now(0).as_millis()
    }

    /// Decides a request that charges nothing: one of 0 hits fits, and one of 4 overflows. Returns
    /// what the ban meant, and the milliseconds to wait.
    fn decide(&self, at: usize, n: u32, hits: u64) -> (BanState, u64) {
        let applies = Applies {
            rule: 0,
            key: key(0, n),
            limit: None,
            counted: Counted::Now,
        };
        let mut check = Check::new(
            applies,
            Location::in_first_zone(0),
            Mode::Enforce,
            Cost { hits, ..Cost::ONE },
        );
        check.ban = BanState::Clear;
        let mut batch = Batch::default();
        let now = self.now(at);
        batch.checks.push(check);
        let summary = batch.decide(&Banning(self.world.member(at), self.after), now, |_, _| {});
        let finding = summary.enforced.unwrap();
        assert_eq!(
            summary.denied,
            hits > 3 || finding.check.ban == BanState::Banned
        );
        if summary.denied {
            (self.keys(at)).record((SCOPE, check.key), 3, BAN_S, now.as_millis(), || {
                Some(n.to_le_bytes())
            });
        }
        (
            finding.check.ban,
            finding.charge.verdict.retry_after_ns.div_ceil(MS),
        )
    }

    fn banning(&self, n: u32) -> usize {
        let is_banned = |at: &usize| {
            let ban = self.keys(*at).ban((SCOPE, key(0, n)), self.now_ms());
            ban.until_ms() > self.now_ms()
        };
        (0..MEMBERS).filter(is_banned).count()
    }
}

#[derive(Default)]
struct History {
    banned_until_ms: u64,
    /// The overflows since the last ban or reset.
    overflows_ms: Vec<u64>,
    denials: u64,
}

// spec: ban-2, ban-3, ban-4, ban-5, ban-8
#[test]
fn a_lossy_cluster_bans_and_counts_as_one_limiter_would() {
    for (seed, after) in [(1, 1), (2, 3), (3, 5)] {
        let (mut cluster, mut rng) = (Cluster::new(seed, after, 50_000), Rng::new(seed));
        let (mut all, mut bans) = (BTreeMap::<u32, History>::new(), 0);
        for _ in 0..200 {
            cluster.run_for(2 * SECOND + 7 * MS);
            let mut below = |end: u64| rng.next_u64() % end;
            let (at, n) = (below(8).try_into().unwrap(), below(3).try_into().unwrap());
            let (history, now_ms) = (all.entry(n).or_default(), cluster.now_ms());
            if below(25) == 0 {
                cluster.keys(at).lift((SCOPE, key(0, n)), true, now_ms);
                *history = History::default();
                continue;
            }
            let hits = 4 * u64::from(below(3) > 0);
            let (state, wait_ms) = cluster.decide(at, n, hits);
            let left_ms = history.banned_until_ms.saturating_sub(now_ms);
            history.denials += u64::from(hits > 0 || left_ms > 0);
            assert_eq!(state == BanState::Banned, left_ms > 0, "seed {seed}");
            if left_ms > 0 {
                assert!(
                    hits > 0 || wait_ms.abs_diff(left_ms) <= 2,
                    "{wait_ms} {left_ms}"
                );
            } else if hits > 0 {
                history.overflows_ms.push(now_ms);
                let recent = history
                    .overflows_ms
                    .iter()
                    .filter(|at_ms| now_ms < *at_ms + BAN_MS);
                let (recent, total) = (recent.count(), history.overflows_ms.len());
                let is_enough = recent >= after as usize;
                assert!(
                    is_enough || state != BanState::Began,
                    "seed {seed}: too early"
                );
                let is_due = is_enough && recent == total;
                assert!(!is_due || state == BanState::Began, "seed {seed}: too late");
            }
            if state == BanState::Began {
                (history.banned_until_ms, bans) = (now_ms + BAN_MS, bans + 1);
                history.overflows_ms.clear();
            }
        }
        assert!(bans >= 5, "seed {seed}: {bans} bans");
        cluster.run_for(5 * SECOND);
        for (at, (n, history)) in (0..MEMBERS).flat_map(|at| all.iter().map(move |key| (at, key))) {
            let entry = cluster.keys(at).get((SCOPE, key(0, *n))).unwrap();
            assert_eq!(
                entry.denials(cluster.now_ms()),
                history.denials,
                "seed {seed}"
            );
            assert_eq!(entry.own.sealed, n.to_le_bytes());
        }
    }
}

// spec: ban-6
#[test]
fn bans_spread_at_once_and_outlive_every_member() {
    let mut cluster = Cluster::new(4, 1, 0);
    for n in 0..16 {
        assert_eq!(
            cluster.decide(n as usize % MEMBERS, n, 4).0,
            BanState::Began
        );
        // That went around the world's adapter, which wakes the driver after each request.
        cluster.world.request(n as usize % MEMBERS, 0, n, 0);
        cluster.run_for(5 * MS);
        assert_eq!(cluster.banning(n), MEMBERS);
        cluster.run_for(u64::from(400 + n) * MS);
    }
    for member in 0..MEMBERS {
        cluster.world.apply(Fault::Restart {
            member,
            down_ns: MS,
            moves: false,
            wall_error_ns: 0,
        });
        cluster.run_for(3 * SECOND);
        cluster.world.apply(Fault::LeaderChange { member });
        cluster.run_for(2 * SECOND);
    }
    assert!((0..16).all(|n| cluster.banning(n) == MEMBERS));
    cluster.run_for(20 * SECOND);
    assert!((0..16).all(|n| cluster.banning(n) == 0));
}

// spec: ban-5
#[test]
fn a_member_that_missed_a_reset_does_not_bring_the_ban_back() {
    let mut cluster = Cluster::new(5, 1, 0);
    cluster.decide(0, 1, 4);
    cluster.run_for(SECOND);
    cluster.world.apply(Fault::Partition { side: 1 });
    cluster
        .keys(3)
        .lift((SCOPE, key(0, 1)), true, cluster.now_ms());
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.banning(1), 1);
    cluster.world.apply(Fault::Heal);
    cluster.run_for(15 * SECOND);
    assert_eq!(cluster.banning(1), 0);
    assert_eq!(cluster.decide(0, 1, 4).0, BanState::Began);
}

/// Three members with a limit of 50 a day, which ban at the `after`-th denial.
struct Charging {
    trial: Trial,
    after: u32,
}

impl Charging {
    fn new(seed: u64, after: u32, loss_ppm: u32) -> Self {
        let mut config = WorldConfig::calm(seed, 3, vec![fixed(50, 86_400 * SECOND)]);
        config.calm.loss_ppm = loss_ppm;
        let trial = Trial::new(config);
        for member in (0..3).map(|at| trial.world().member(at)) {
            (member.table).set_denied_keys(Arc::new(DeniedKeys::private().unwrap()));
        }
        Charging { trial, after }
    }

    fn now(&self, at: usize) -> ClusterTime {
        let world = self.trial.world();
        world.member(at).clock.cluster(world.now_ns())
    }

    /// Returns whether a request was admitted.
    fn request(&self, at: usize, n: u32, hits: u64) -> bool {
        let applies = Applies {
            rule: 0,
            key: key(0, n),
            limit: None,
            counted: Counted::Now,
        };
        let mut check = Check::new(
            applies,
            Location::in_first_zone(0),
            Mode::Enforce,
            Cost { hits, ..Cost::ONE },
        );
        check.ban = BanState::Clear;
        let mut batch = Batch::default();
        batch.checks.push(check);
        let store = Banning(self.trial.world().member(at), self.after);
        !batch.decide(&store, self.now(at), |_, _| {}).denied
    }

    /// Resets a key at the first member, as the admin API does.
    fn reset(&mut self, n: u32) {
        assert!(self.trial.reset_key(0, 0, n));
        self.trial.run_for(15 * MS);
        let keys = self.trial.world().member(0).table.denied_keys().unwrap();
        keys.lift((SCOPE, key(0, n)), true, self.now(0).as_millis());
    }
}

// spec: ban-5
#[test]
fn a_client_that_retries_while_its_reset_is_lost_is_not_banned_again() {
    let mut cluster = Charging::new(1, 1, 200_000);
    for n in 0..100 {
        assert!(cluster.request(0, n, 50) && !cluster.request(0, n, 1));
    }
    cluster.trial.run_for(10 * SECOND);
    for n in 0..100 {
        cluster.reset(n);
        let mut was_admitted = [false; 3];
        for _ in 0..12 {
            for (at, was_admitted) in was_admitted.iter_mut().enumerate() {
                let is_admitted = cluster.request(at, n, 1);
                assert!(is_admitted || !*was_admitted, "key {n} is banned again");
                *was_admitted = is_admitted;
            }
            cluster.trial.run_for(10 * MS);
        }
    }
    cluster.trial.run_for(10 * SECOND);
    assert!((0..100).all(|n| (0..3).all(|at| cluster.request(at, n, 1))));
}

// spec: ban-10
#[test]
fn a_ban_that_began_on_forgiven_hits_is_lifted_and_a_deserved_one_is_not() {
    let mut cluster = Charging::new(2, 2, 0);
    assert!(cluster.request(0, 1, 50));
    cluster.trial.run_for(SECOND);
    cluster.trial.partition(0b100, 3 * SECOND);
    cluster.reset(1);
    cluster.trial.run_for(SECOND);
    assert!(!cluster.request(2, 1, 1) && !cluster.request(2, 1, 1));
    cluster.trial.run_for(10 * SECOND);
    assert!((0..3).all(|at| cluster.request(at, 1, 1)));

    assert!(!cluster.request(2, 1, 60) && !cluster.request(2, 1, 60));
    cluster.trial.run_for(SECOND);
    cluster.reset(2);
    cluster.trial.run_for(10 * SECOND);
    assert!((0..3).all(|at| !cluster.request(at, 1, 1)));
}
