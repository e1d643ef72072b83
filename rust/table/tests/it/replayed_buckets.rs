//! Rows of replayed token buckets: debt, bursts and reloads.

use std::sync::Arc;

use crate::common::{SECOND_NS, START, bucket, charge, hit, key, sub};
use gabion_admit::{Outcome, Plan};
use gabion_rule::{ClusterTime, Mode};
use gabion_table::{Charge, DirtyRow, RawMem, SubSpec, Table, carry};

/// Ticks of one hit at the rates used here.
const HIT: u64 = 1_024;

fn rules(seconds_per_hit: u64, burst: u32) -> [SubSpec; 1] {
    [sub(1, bucket(1, seconds_per_hit * SECOND_NS, burst))]
}

fn table(rules: &[SubSpec]) -> Table<RawMem> {
    Table::private(1 << 16, rules).expect("the rule fits")
}

fn admitted(table: &Table<RawMem>, now: ClusterTime) -> usize {
    (0..500).filter(|_| hit(table, key(1), 1, now)).count()
}

fn drained(table: &Table<RawMem>) -> Vec<DirtyRow> {
    let mut rows = Vec::new();
    table.drain_dirty(9, START, &mut |row| rows.push(row));
    rows
}

#[test]
fn debt_beyond_the_burst_is_paid_back_once() {
    let table = table(&rules(1, 10));
    for _ in 0..3 {
        table.merge_level(0, key(1), 80 * HIT, START);
    }
    assert_eq!(
        [0, 30, 70, 75].map(|s| admitted(&table, START + s * SECOND_NS)),
        [0, 0, 0, 5]
    );
}

#[test]
fn a_clock_set_back_creates_no_debt_beyond_the_burst_and_replicates_none() {
    let table = table(&rules(1, 10));
    let earlier = START - 3_600 * SECOND_NS;
    assert_eq!(admitted(&table, START), 10);
    assert_eq!(table.merge_level(0, key(1), 0, earlier), None);
    assert_eq!(
        [0, 11].map(|s| admitted(&table, earlier + s * SECOND_NS)),
        [0, 10]
    );
}

#[test]
fn a_change_of_rate_or_burst_keeps_the_hits_owed() {
    for (after, left) in [(rules(60, 100), 0), (rules(1, 3), 0), (rules(1, 130), 30)] {
        let old = Arc::new(table(&rules(1, 100)));
        let mut new = table(&after);
        assert_eq!(admitted(&old, START), 100);
        carry(&old, &rules(1, 100), &mut new, &after, START);
        assert_eq!(admitted(&new, START), left);
    }
}

#[test]
fn callers_with_different_bursts_share_the_debt_and_learn_their_delay() {
    let rules = rules(2, 10);
    let (table, Plan::Gcra(plan)) = (table(&rules), rules[0].plan) else {
        unreachable!()
    };
    let answers = [2, 2, 2, 5, 5, 2].map(|burst| {
        let mut charges = [charge(0, key(1), 1).with_limit(burst)];
        let outcome = table.decide(&mut charges, START).outcome;
        match (outcome, charges[0].verdict) {
            (Outcome::Allowed, verdict) => Ok(plan.drain_ns(&verdict.reading, 1) / SECOND_NS),
            (Outcome::Denied, verdict) => Err(verdict.retry_after_ns / SECOND_NS),
        }
    });
    assert_eq!(answers, [Ok(0), Ok(2), Err(2), Ok(4), Ok(6), Err(6)]);
}

#[test]
fn a_dry_run_replicates_only_the_hits_that_fit() {
    let table = table(&rules(1, 10));
    for _ in 0..50 {
        table.decide(&mut [Charge::new(0, key(1), 1, Mode::DryRun, 0)], START);
    }
    let intervals: Vec<_> = drained(&table)[0].intervals().collect();
    assert_eq!(intervals, [(START, 10)]);
}
