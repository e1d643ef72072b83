//! Token buckets through reloads, rate changes and resets, compared with an ideal bucket in every
//! millisecond.

use std::sync::Arc;

use gabion_admit::{GcraPlan, Plan};
use gabion_node::{Count, Interval, Progress, Record};
use gabion_pump::{Pump, Tunables};
use gabion_rule::ClusterTime;
use gabion_table::{SubSpec, Table, carry};
use gabion_wire::Tombstone;

use super::{HOUR, MS, Pair, SECOND, key, rules};

const BURST: u32 = 200;
const SEEDS: u64 = 4;

fn bucket(per_second: u32) -> Vec<SubSpec> {
    let mut rules = rules(BURST, HOUR, HOUR, 100);
    let fill_ns = u64::from(BURST) * SECOND / u64::from(per_second);
    let plan = GcraPlan::new(per_second.into(), SECOND, BURST, fill_ns);
    rules[0].plan = Plan::Gcra(plan.with_lineage(7));
    rules
}

/// A member, and what its state file holds.
type Saved = (usize, Vec<Tombstone>, Vec<Tombstone>, Vec<Count>);

/// Two members, and the debt that an ideal bucket has for key 1.
struct Trial {
    pair: Pair,
    per_second: u32,
    session: u32,
    debt: f64,
    /// Tokens that a member may refill later than the ideal bucket, or earlier.
    tolerance: f64,
    /// Whether a member that owes too much fails the test.
    is_checking: bool,
}

impl Trial {
    fn new(per_second: u32) -> Trial {
        Trial {
            pair: Pair::new(&bucket(per_second)),
            per_second,
            session: 1,
            debt: 0.0,
            // Readings are rounded up.
            tolerance: 1.2,
            is_checking: true,
        }
    }

    #[track_caller]
    fn run(&mut self, for_ns: u64) {
        for _ in 0..for_ns / MS {
            self.pair.step();
            self.debt = (self.debt - f64::from(self.per_second) / 1e3).max(0.0);
            for used in self.used().into_iter().filter(|_| self.is_checking) {
                assert!(used <= self.debt + self.tolerance, "{used} > {}", self.debt);
            }
        }
    }

    fn used(&self) -> [f64; 2] {
        self.pair.members.each_ref().map(|m| m.used(1) as f64)
    }

    /// Both members owe what the ideal bucket does, less at most `forgiven`.
    #[track_caller]
    fn agree(&mut self, forgiven: f64) {
        self.is_checking = true;
        self.run(MS);
        let used = self.used();
        let least = self.debt - self.tolerance - forgiven;
        assert!(used.iter().all(|used| *used >= least), "{used:?} < {least}");
    }

    #[track_caller]
    fn hit(&mut self, at: usize, hits: u32) {
        assert!(self.pair.members[at].hit(1, hits));
        self.debt += f64::from(hits);
        self.run(300 * MS);
    }

    fn reset(&mut self, at: usize) {
        let member = &mut self.pair.members[at];
        let now = member.now();
        member.node.reset_keys(&[(0, key(1))], now).unwrap();
        self.debt = 0.0;
        self.is_checking = false;
        self.run(300 * MS);
        self.agree(0.0);
    }

    /// Gives a member a new table, node and pump for the current rate. The rows are carried over.
    fn restart_driver(&mut self, at: usize) {
        let member = &mut self.pair.members[at];
        let rules = bucket(self.per_second);
        let fresh = Table::private(1 << 20, &rules).unwrap();
        let old = Arc::new(std::mem::replace(&mut member.table, fresh));
        carry(&old, &member.rules, &mut member.table, &rules, member.time);
        self.session += 1;
        member.rules = rules;
        member.new_leader(self.session);
    }

    fn save(&self, at: usize) -> Saved {
        let node = &self.pair.members[at].node;
        let (counts, rest) = node.export(0, 1 << 16);
        assert_eq!(rest, None);
        (at, node.file_tombstones(), node.tombstones_since(0), counts)
    }

    #[track_caller]
    fn reload(&mut self, members: &[usize]) {
        self.load(members.iter().map(|&at| self.save(at)).collect());
        self.pair.introduce();
        self.run(SECOND);
    }

    /// Reloads members as the driver does: the pump runs while the saved state is loaded.
    #[track_caller]
    fn load(&mut self, saved: Vec<Saved>) {
        for &(at, ..) in &saved {
            self.restart_driver(at);
            self.pair.members[at].node.set_restoring(true);
        }
        self.run(20 * MS);
        for (at, last, tombstones, mut counts) in saved {
            let member = &mut self.pair.members[at];
            member.node.load_file_tombstones(&last, member.now());
            member.node.merge_tombstones(&tombstones);
            counts.sort_by_key(|count| count.key != key(1));
            for count in counts {
                let member = &mut self.pair.members[at];
                member.node.restore(&[count], member.now());
                member.turn();
            }
            self.pair.members[at].node.set_restoring(false);
        }
    }

    #[track_caller]
    fn change_rate(&mut self, per_second: u32) {
        self.per_second = per_second;
        self.reload(&[0, 1]);
    }

    /// Changes the rate as gabiond does, keeping the nodes and the pumps.
    fn change_rate_in_place(&mut self, per_second: u32) {
        self.per_second = per_second;
        for member in &mut self.pair.members {
            let old = member.switch(bucket(per_second));
            member.end_copy(&old);
        }
    }

    /// Replaces a member by one without any state.
    fn start_anew(&mut self, at: usize) {
        self.restart_driver(at);
        let member = &mut self.pair.members[at];
        member.table = Table::private(1 << 20, &member.rules).unwrap();
        member.id = u64::from(self.session) + 10;
        member.new_leader(1);
    }

    /// Replaces a member, and has it replay the history of key 1 before it gets the rest.
    fn replace(&mut self, at: usize) {
        let (mut counts, _) = self.pair.members[1 - at].node.export(0, 1 << 16);
        counts.retain(|count| count.key == key(1));
        let tombstones = self.pair.members[1 - at].node.tombstones_since(0);
        self.start_anew(at);
        let member = &mut self.pair.members[at];
        member.pump.prepare(&mut member.node);
        member.node.merge_tombstones(&tombstones);
        member.node.restore(&counts, member.now());
        self.pair.introduce();
        self.is_checking = false;
        self.run(3 * SECOND);
    }
}

// spec: ord-13, bkt-13
#[test]
fn a_reload_does_not_charge_the_hits_that_a_reset_forgave() {
    let mut trial = Trial::new(1);
    trial.hit(0, 40);
    trial.reset(1);
    trial.hit(0, 20);
    trial.reload(&[0]);
    trial.agree(0.0);
    // Without saved state, the table is read before peers bring the reset.
    trial.restart_driver(0);
    trial.pair.introduce();
    trial.run(3 * SECOND);
    trial.agree(0.0);
}

// spec: bkt-13
#[test]
fn a_state_file_from_before_a_reset_does_not_bring_the_debt_back() {
    for hits_afterwards in [0, 50] {
        let mut trial = Trial::new(1);
        trial.hit(1, 80);
        let stale = trial.save(0);
        trial.reset(0);
        trial.hit(0, hits_afterwards);
        // As in nginx, whose previous leader holds the port and has yet to save.
        trial.load(vec![stale]);
        for _ in 0..500 {
            trial.pair.members[0].turn();
            assert!(trial.used()[0] <= f64::from(hits_afterwards));
        }
        trial.reload(&[0]);
        trial.agree(0.0);
    }
}

// spec: ord-13
#[test]
fn a_reload_applies_the_reset_that_the_old_pump_had_not_seen() {
    let mut trial = Trial::new(1);
    trial.hit(0, 40);
    trial.reset(0);
    trial.hit(0, 20);
    let member = &mut trial.pair.members[0];
    let now = member.now();
    member.node.reset_keys(&[(0, key(1))], now).unwrap();
    trial.debt = 0.0;
    trial.is_checking = false;
    trial.reload(&[0]);
    trial.run(2 * SECOND);
    trial.agree(0.0);
}

// spec: ord-13
#[test]
fn a_reset_bucket_keeps_its_debt_through_changes_of_rate() {
    let mut trial = Trial::new(8);
    trial.reset(0);
    trial.hit(1, 100);
    for rate in [4, 1, 1, 4] {
        trial.change_rate(rate);
        trial.run(2 * SECOND);
        trial.agree(0.0);
    }
}

// spec: bkt-10, bkt-12, bkt-13
#[test]
fn a_bucket_refills_at_the_rate_of_each_period() {
    for rates in [
        &[4, 2][..],
        &[4, 4, 2, 2],
        &[4, 1],
        &[8, 4],
        &[4, 2, 4, 2],
        &[6, 2, 3, 6],
        &[1, 8, 1],
    ] {
        for hits_meanwhile in [0, 5] {
            println!("rates {rates:?}, {hits_meanwhile} hits at each");
            let mut trial = Trial::new(2);
            trial.hit(0, 150);
            for (at, &rate) in rates.iter().enumerate() {
                trial.change_rate(rate);
                trial.hit(at % 2, hits_meanwhile);
                trial.run(2 * SECOND);
                trial.agree(0.0);
            }
            trial.replace(1);
            trial.agree(2.0);
        }
    }
}

// spec: pmp-12
#[test]
fn hits_at_a_rate_that_returns_within_an_interval_are_all_announced() {
    let mut trial = Trial::new(1);
    trial.hit(0, 150);
    trial.change_rate(2);
    trial.change_rate(1);
    // It voids this interval's checkpoints, which would make up for missing hits.
    trial.reset(1);
    trial.hit(0, 50);
    trial.change_rate(2);
    trial.change_rate(1);
    trial.hit(0, 30);
    trial.agree(0.0);
}

// spec: bkt-13
#[test]
fn a_reload_does_not_charge_a_key_that_a_higher_rate_has_refilled() {
    let mut trial = Trial::new(1);
    trial.hit(0, 20);
    trial.change_rate(100);
    trial.reload(&[0]);
    trial.agree(0.0);
}

// spec: bkt-13
#[test]
fn a_new_member_charges_nothing_for_the_part_of_a_history_that_comes_first() {
    let mut trial = Trial::new(1);
    trial.hit(0, 150);
    // Their counts separate key 1 from the marker.
    for n in 2..5_000 {
        let member = &mut trial.pair.members[0];
        let interval = Interval {
            start: ClusterTime::ZERO,
            width_ns: 16_384 * MS,
            rate: 1,
        };
        let interval = interval.at(member.time);
        let now = member.now();
        member
            .node
            .record(0, key(n), interval, Record::Checkpoint(1), now);
    }
    trial.change_rate(4);
    trial.run(3 * SECOND);
    trial.start_anew(1);
    trial.pair.introduce();
    trial.run(2 * SECOND);
    trial.agree(0.0);
}

// spec: bkt-13
#[test]
fn inherited_rows_follow_their_peers_during_a_long_catch_up() {
    let mut trial = Trial::new(1);
    trial.hit(0, 10);
    trial.restart_driver(0);
    let slow = Tunables {
        effects_per_turn: 0,
        ..Tunables::default()
    };
    trial.pair.members[0].pump = Pump::new(&bucket(1), 2, slow);
    trial.pair.introduce();
    trial.hit(1, 50);
    trial.hit(0, 1);
    assert_eq!(
        trial.pair.members[0].node.progress(),
        Progress::Transferring
    );
    trial.agree(0.0);
}

// spec: bkt-12
#[test]
fn hits_after_a_faster_period_of_the_same_interval_reach_the_other_member() {
    let mut trial = Trial::new(1);
    trial.hit(0, 10);
    trial.change_rate(1_000);
    trial.change_rate(1);
    trial.hit(0, 100);
    trial.agree(0.0);
}

// spec: bkt-5, bkt-12
#[test]
fn a_debt_keeps_its_credit_when_the_records_of_the_rates_expire() {
    // Intervals are 512 ms wide at this rate, and are kept for about 8 s.
    let mut trial = Trial::new(40);
    trial.tolerance = 3.0;
    trial.hit(0, 150);
    trial.change_rate(80);
    trial.change_rate(40);
    for round in 0..80 {
        trial.hit(round % 2, 12);
    }
    trial.agree(25.0);
}

// spec: bkt-7, bkt-14, bud-7
#[test]
fn a_lowered_rate_holds_from_its_change_until_the_old_intervals_are_long_gone() {
    for (is_in_place, refunded) in [(true, 0), (true, 2), (false, 0), (false, 2)] {
        println!("in place: {is_in_place}, refunded: {refunded}");
        // Intervals are 512 ms wide at the first rate, and 16 s at the second.
        let mut trial = Trial::new(50);
        trial.tolerance = 2.5;
        trial.hit(0, 150);
        match is_in_place {
            true => trial.change_rate_in_place(2),
            false => trial.change_rate(2),
        }
        for _ in 0..18 {
            // Both at once, so that neither knows of the other's hits.
            for member in &trial.pair.members {
                assert!(member.hit(1, 3 + refunded));
                assert_eq!(
                    member.table.refund(0, key(1), refunded, BURST, member.time),
                    refunded
                );
                trial.debt += 3.0;
            }
            trial.run(2 * SECOND);
            trial.agree(0.0);
        }
        trial.replace(1);
        trial.agree(0.0);
    }
}

// spec: bkt-10, bkt-12, bkt-13, ord-13
#[test]
fn any_sequence_of_operations_leaves_the_debt_of_an_ideal_bucket() {
    for seed in 0..SEEDS {
        let mut random: u64 = seed;
        let mut below = |n: u32| {
            random = (random ^ 0x9e37_79b9).wrapping_mul(6_364_136_223_846_793_005) + 1;
            u32::try_from(random >> 40).unwrap() % n
        };
        let mut trial = Trial::new(2);
        trial.hit(0, 100);
        let mut was_reset = false;
        for _ in 0..16 {
            let operation = below(12);
            let at = below(2) as usize;
            println!(
                "seed {seed}: operation {operation} at {at}, rate {}",
                trial.per_second
            );
            match operation {
                0..=3 if trial.debt < 150.0 => trial.hit(at, 1 + below(40)),
                4 | 5 => trial.change_rate(1 << below(4)),
                6 => trial.change_rate_in_place(1 << below(4)),
                7 => trial.reload(&[at]),
                10 => {
                    trial.restart_driver(at);
                    trial.pair.introduce();
                    trial.run(SECOND);
                }
                8 => trial.reset(at),
                9 => trial.replace(at),
                _ => trial.run(u64::from(below(3_000)) * MS),
            }
            // After a reset, checkpoints may be void for an interval. spec: ord-14
            was_reset |= operation == 8;
            trial.agree(if was_reset { f64::from(BURST / 8) } else { 2.0 });
        }
    }
}
