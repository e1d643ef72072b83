//! Departed origins are compacted, and no hit ever counts twice.

use gabion_node::{Count, Fanout, Input, Interval, LimiterSpec, Record, dated_incarnation};
use gabion_rule::ClusterTime;
use gabion_wire::Tombstone;

use crate::net::{Net, SECOND, START, addr, config, hour, key};
use crate::rollout::until_ready;

const KEYS: u64 = 20;

fn quota() -> LimiterSpec {
    LimiterSpec {
        epoch_ns: 1_000_000 * SECOND,
        ..hour()
    }
}

struct Cluster {
    net: Net,
    fanout: Fanout,
    /// Hits admitted of each key.
    hits: u64,
    /// New members draw dated incarnations, each a minute after the last, starting a year ago.
    minutes: Option<u64>,
}

/// The intervals of a token bucket, three days wide.
const SERIES: Interval = Interval {
    start: ClusterTime::ZERO,
    width_ns: 256_000_000 << 20,
    rate: 100,
};

type Saved = (Vec<Tombstone>, Vec<Count>);

impl Cluster {
    fn new(seed: u64, members: usize) -> Cluster {
        let mut net = Net::mesh(seed, members, &[quota()]);
        net.run(3 * SECOND);
        Cluster {
            net,
            fanout: Fanout::Auto,
            hits: 0,
            minutes: None,
        }
    }

    /// A cluster whose members all support retirement by range.
    fn dated(seed: u64, members: usize) -> Cluster {
        let mut cluster = Cluster::new(seed, members);
        cluster.minutes = Some(0);
        (0..members).for_each(|member| cluster.restart(member));
        cluster.run(3);
        cluster
    }

    /// The hits in the bucket's history at a member, and the number of records that hold them.
    fn history(&self, member: usize) -> (u64, usize) {
        let mut all = 0;
        let mut records = 0;
        let node = &self.net.members[member].node;
        node.each_record(0, key(KEYS), &mut |_, record| {
            if let Record::Hits { hits, .. } = record {
                all += u64::from(hits);
                records += 1;
            }
        });
        (all, records)
    }

    fn hit(&mut self, member: usize) {
        let epoch = self.net.epoch(&quota());
        let count = self.net.members[member].node.own_count(0, key(0), epoch) + 1;
        (0..KEYS).for_each(|k| self.net.own(member, 0, key(k), epoch, count));
        self.hits += 1;
        if self.minutes.is_some() {
            let now = self.net.clock(member);
            let hits = count;
            let first_at = ClusterTime::from_nanos(START);
            let node = &mut self.net.members[member].node;
            node.record(
                0,
                key(KEYS),
                SERIES.at(first_at),
                Record::Hits { hits, first_at },
                now,
            );
            self.net.drain(member);
        }
    }

    fn save(&self, member: usize) -> Saved {
        let node = &self.net.members[member].node;
        (node.tombstones_since(0), node.export(0, 100_000).0)
    }

    fn load(&mut self, member: usize, (tombstones, counts): &Saved) {
        let now = self.net.clock(member);
        self.net.members[member].node.merge_tombstones(tombstones);
        self.net.members[member].node.restore(counts, now);
        self.net.drain(member);
    }

    fn restart(&mut self, member: usize) {
        let mut config = config(self.net.rng.next(), self.net.rng.next(), &[quota()]);
        config.tunables.fanout = self.fanout;
        if let Some(minutes) = &mut self.minutes {
            *minutes += 1;
            let born_ns = START - 365 * 86_400 * SECOND + *minutes * 60 * SECOND;
            config.incarnation = dated_incarnation(born_ns, config.incarnation);
        }
        self.net.restart(member, config);
        self.net.members[member].node.name_bucket(0, 77, SERIES);
    }

    /// Replaces `members` in turn. They know only each other.
    fn churn(&mut self, members: &[usize], rounds: usize) {
        for &member in members.iter().cycle().take(rounds) {
            self.restart(member);
            for one in members {
                let others: Vec<_> = members
                    .iter()
                    .filter(|m| *m != one)
                    .map(|m| addr(*m))
                    .collect();
                self.net.handle(*one, Input::Peers(&others));
            }
            until_ready(&mut self.net, member);
            self.hit(member);
            self.run(6);
        }
    }

    fn totals(&self, member: usize) -> impl Iterator<Item = u64> + '_ {
        (0..KEYS).map(move |k| self.net.total(member, 0, key(k), self.net.epoch(&quota())))
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.net.run(SECOND);
            assert!(
                (0..self.net.members.len())
                    .flat_map(|m| self.totals(m))
                    .all(|total| total <= self.hits)
            );
            assert!((0..self.net.members.len()).all(|m| self.history(m).0 <= self.hits));
        }
    }

    #[track_caller]
    fn assert_all_see(&self, hits: u64) {
        for member in 0..self.net.members.len() {
            assert_eq!(
                self.totals(member).find(|total| *total != hits),
                None,
                "{member} of {hits}"
            );
        }
    }

    fn origins(&self, member: usize) -> u64 {
        self.save(member).1.len() as u64 / KEYS
    }

    fn split(&mut self, at: usize) {
        let pairs = (0..at).flat_map(|a| (at..self.net.members.len()).map(move |b| (a, b)));
        self.net.cut = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
    }

    fn heal(&mut self) {
        self.net.cut.clear();
        self.net.introduce();
        self.run(30);
    }
}

#[test]
fn replacements_leave_exact_totals_and_few_origins() {
    for (members, loss_pct, fanout) in [
        (3, 0, Fanout::Auto),
        (3, 10, Fanout::Auto),
        (6, 2, Fanout::Members(2)),
    ] {
        let mut cluster = Cluster::new(1, members);
        cluster.net.loss_pct = loss_pct;
        cluster.fanout = fanout;
        cluster.churn(&Vec::from_iter(0..members), 40);
        cluster.assert_all_see(40);
        assert!(cluster.origins(0) <= members as u64 + 4);
        cluster.restart(1);
        until_ready(&mut cluster.net, 1);
        cluster.assert_all_see(40);
    }
}

#[test]
fn an_old_state_file_adds_nothing_before_or_after_catch_up() {
    for mut cluster in [Cluster::new(2, 3), Cluster::dated(2, 3)] {
        let files = [3, 6, 9].map(|rounds| {
            cluster.churn(&[0, 1, 2], rounds);
            cluster.save(0)
        });
        for file in &files {
            cluster.restart(0);
            cluster.load(0, file);
            cluster.load(1, file);
            cluster.run(10);
            cluster.assert_all_see(18);
        }
    }
}

// spec: rep-24
#[test]
fn tombstones_and_bucket_history_follow_the_live_members_and_not_the_past_ones() {
    for loss_pct in [0, 10] {
        let mut cluster = Cluster::dated(8, 4);
        cluster.net.loss_pct = loss_pct;
        // Member 3 outlives all the others.
        for member in (0..3).cycle().take(45) {
            cluster.restart(member);
            until_ready(&mut cluster.net, member);
            [member, 3].into_iter().for_each(|at| cluster.hit(at));
            cluster.run(6);
        }
        cluster.assert_all_see(90);
        for member in 0..4 {
            let (hits, records) = cluster.history(member);
            assert!(hits == 90 && records <= 4 + 4, "{hits} in {records}");
            assert_eq!(cluster.save(member).0.len(), 2, "before and after member 3");
            assert!(!cluster.net.members[member].node.is_retired());
        }
    }
}

// spec: rep-24
#[test]
fn ranges_wait_for_the_last_member_that_does_not_know_them() {
    let mut cluster = Cluster::dated(9, 3);
    let minutes = cluster.minutes.take();
    cluster.restart(2);
    cluster.minutes = minutes;
    for member in (0..2).cycle().take(12) {
        cluster.restart(member);
        until_ready(&mut cluster.net, member);
        cluster.hit(member);
        cluster.run(6);
    }
    let expires = |t: &Tombstone| matches!(t, Tombstone::Retirement(r) if r.until_ms < u64::MAX);
    let tombstones = cluster.save(0).0;
    assert!(tombstones.len() >= 4 && tombstones.iter().all(expires));
    assert_eq!(cluster.history(2), (12, 12));
    cluster.churn(&[2, 0, 1], 6);
    cluster.assert_all_see(18);
    assert!(matches!(cluster.history(2), (18, ..=7)));
}

// spec: rep-25
#[test]
fn a_retired_member_that_renews_its_incarnation_is_counted_in_full() {
    let mut cluster = Cluster::dated(5, 3);
    cluster.churn(&[0, 1, 2], 3);
    cluster.split(2);
    cluster.churn(&[0, 1], 8);
    cluster.heal();
    let now = cluster.net.clock(2);
    let node = &mut cluster.net.members[2].node;
    assert!(node.is_retired());
    node.renew(node.next_incarnation(now), now);
    assert!(!node.is_retired());
    cluster.net.members[2].totals.clear();
    (0..3).for_each(|_| cluster.hit(2));
    cluster.run(10);
    cluster.assert_all_see(14);
    assert!((0..3).all(|member| cluster.history(member).0 == 14));
}

#[test]
fn a_lone_member_keeps_few_origins_however_short_its_runs() {
    for (seconds, most) in [(5, 5), (0, 17)] {
        let mut cluster = Cluster::new(3, 1);
        for _ in 0..50 {
            let file = cluster.save(0);
            cluster.restart(0);
            cluster.net.members[0].node.set_standalone();
            cluster.load(0, &file);
            cluster.hit(0);
            cluster.run(seconds);
            assert!(cluster.origins(0) <= most);
        }
        cluster.assert_all_see(50);
    }
}

#[test]
fn nothing_is_compacted_while_a_listed_peer_is_cut_off() {
    let mut cluster = Cluster::new(4, 4);
    cluster.split(2);
    for member in (0..4).cycle().take(24) {
        cluster.restart(member);
        cluster.hit(member);
        cluster.run(6);
    }
    assert_eq!(cluster.save(0).0, []);
    cluster.heal();
    cluster.assert_all_see(24);
    assert!(cluster.origins(0) <= 8);
}

#[test]
fn a_member_that_was_retired_while_cut_off_brings_its_hits_back() {
    let mut cluster = Cluster::new(5, 3);
    cluster.hit(2);
    cluster.churn(&[0, 1, 2], 2);
    cluster.split(2);
    cluster.churn(&[0, 1], 8);
    cluster.heal();
    assert!(cluster.net.members[2].node.is_retired());
    cluster.assert_all_see(11);
    // The archive hides its further hits until they exceed it.
    (0..30).for_each(|_| cluster.hit(2));
    cluster.run(5);
    assert!(cluster.totals(0).all(|total| total > 31));
}

#[test]
fn sides_that_compacted_apart_agree_on_no_less_than_either_knew() {
    let mut cluster = Cluster::new(6, 4);
    cluster.churn(&[0, 1, 2, 3], 8);
    cluster.split(2);
    cluster.churn(&[0, 1], 12);
    cluster.churn(&[2, 3], 7);
    cluster.heal();
    let total = cluster.totals(0).min().unwrap();
    assert!(total >= 8 + 12);
    cluster.assert_all_see(total);
}
