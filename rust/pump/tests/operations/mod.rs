//! Retirements, resets and changes of leader between a real table and real nodes.

use std::sync::Arc;

use gabion_admit::{GcraPlan, Pacing, Plan};
use gabion_rule::Pace;
use gabion_table::{SubSpec, Table, carry};
use gabion_wire::{Retirement, Tombstone};

use super::{HOUR, Pair, SECOND, key, rules};

/// Has the second member retire the first, whose counts it holds.
fn retire_first(pair: &mut Pair) {
    let retirement = Tombstone::Retirement(Retirement {
        origin: pair.members[0].node.origin(),
        at_ms: pair.members[1].time.as_millis(),
        until_ms: u64::MAX,
    });
    pair.members[1].node.merge_tombstones(&[retirement]);
    pair.run(3 * SECOND);
}

// spec: rep-25
#[test]
fn a_retired_member_counts_each_hit_once_also_under_its_next_leader() {
    let mut pair = Pair::new(&rules(1_000, 4 * HOUR, HOUR, 1_000));
    let mut hits = 0;
    for round in 0..4 {
        for member in &pair.members {
            assert!((0..200).all(|n| member.hit(n, 10)));
        }
        hits += 20;
        pair.run(SECOND);
        let before = pair.members[0].node.origin();
        if round % 2 == 0 {
            retire_first(&mut pair);
        } else {
            pair.members[0].new_leader(1 + round);
            pair.introduce();
            pair.run(3 * SECOND);
        }
        assert_eq!(pair.members[0].node.origin() == before, round % 2 == 1);
        for member in &pair.members {
            assert!((0..200).all(|n| member.used(n) == hits), "round {round}");
        }
    }
}

// spec: rep-25
#[test]
fn a_retired_strict_member_keeps_its_share_and_what_it_has_used() {
    let mut rules = rules(100, HOUR, HOUR, 100);
    let pace = Pace::Strict {
        members: 2,
        place: Some(0),
    };
    rules[0].plan = rules[0].plan.paced(Pacing::of(pace));
    let mut pair = Pair::new(&rules);
    assert!(!pair.members[0].hit(1, 1), "it started in this window");
    pair.members
        .iter_mut()
        .for_each(|member| member.time += HOUR);
    pair.run(3 * SECOND);
    assert!(pair.members[0].hit(1, 40));
    pair.run(SECOND);
    retire_first(&mut pair);
    assert!(pair.members[0].hit(1, 10) && !pair.members[0].hit(1, 1));
    pair.run(SECOND);
    assert!(pair.members[1].hit(1, 50));
}

// spec: pmp-15
#[test]
fn a_local_rule_is_not_announced() {
    let mut rules = rules(10, HOUR, HOUR, 100);
    rules[0].identity = gabion_pump::LOCAL;
    let mut pair = Pair::new(&rules);
    assert!(pair.members[0].hit(1, 10));
    pair.run(SECOND);
    assert_eq!((pair.members[0].own(1), pair.members[1].used(1)), (0, 0));
}

// spec: ord-13
#[test]
fn a_new_leader_keeps_the_row_of_a_reset_key_until_it_has_the_counts_again() {
    let mut pair = Pair::new(&rules(100, HOUR, HOUR, 100));
    reset_and_hit_again(&mut pair);
    pair.members[0].new_leader(2);
    pair.introduce();
    for _ in 0..3_000 {
        pair.step();
        assert_eq!(pair.members[0].used(1), 14);
    }
}

// spec: pmp-12
#[test]
fn hits_in_a_replaced_table_reach_its_successor_without_waiting_for_the_scrub() {
    let rules = rules(100, HOUR, HOUR, 100);
    let mut pair = Pair::new(&rules);
    let member = &mut pair.members[0];
    assert!(member.hit(1, 10));
    let mut successor = Table::private(1 << 20, &rules).unwrap();
    let old = Arc::new(std::mem::replace(&mut member.table, successor));
    carry(&old, &rules, &mut member.table, &rules, member.time);
    successor = std::mem::replace(&mut member.table, Arc::into_inner(old).unwrap());
    assert!(member.hit(1, 3));
    pair.run(SECOND);
    pair.members[0].table = successor;
    pair.members[0].new_leader(2);
    pair.run(SECOND / 10);
    pair.introduce();
    pair.run(SECOND);
    assert_eq!(pair.members.each_ref().map(|m| m.used(1)), [13; 2]);
}

fn bucket(hits_per_hour: u64) -> Vec<SubSpec> {
    let mut rules = rules(10_000, HOUR, HOUR, 100);
    let plan = GcraPlan::new(hits_per_hour, HOUR, 10_000, 16_384 * HOUR);
    rules[0].plan = Plan::Gcra(plan.with_lineage(7));
    rules
}

/// Resets key 1 after 30 hits, and then gives it 14.
fn reset_and_hit_again(pair: &mut Pair) {
    assert!(pair.members[1].hit(1, 30));
    pair.run(SECOND);
    let now = pair.members[0].now();
    pair.members[0]
        .node
        .reset_keys(&[(0, key(1))], now)
        .unwrap();
    pair.run(SECOND);
    assert!(pair.members[0].hit(1, 9) && pair.members[1].hit(1, 5));
    pair.run(SECOND);
}

/// Where the first member has key 1. A row that was freed and claimed again has another generation.
fn row_of_key(pair: &Pair) -> Vec<(u32, u64)> {
    let mut rows = Vec::new();
    pair.members[0].table.inspect(&mut |view| {
        if view.key == key(1) {
            rows.push((view.row, view.generation));
        }
    });
    assert!(!rows.is_empty());
    rows
}

// spec: ord-13
#[test]
fn a_new_leader_never_frees_the_row_of_a_reset_key_that_peers_keep_charging() {
    for rules in [rules(10_000, HOUR, HOUR, 100), bucket(1)] {
        let mut pair = Pair::new(&rules);
        reset_and_hit_again(&mut pair);
        let row = row_of_key(&pair);
        pair.members[0].new_leader(2);
        pair.introduce();
        // Enough for an update in every turn.
        for _ in 0..90 {
            assert!(pair.members[1].hit(1, 100));
            pair.step();
        }
        pair.run(SECOND);
        assert_eq!(row_of_key(&pair), row);
        assert_eq!(pair.members[0].used(1), 9_014);
    }
}

// spec: ord-13
#[test]
fn a_new_leader_never_frees_the_row_of_a_reset_bucket_whose_rate_has_changed() {
    for rates in [&[2][..], &[2, 1]] {
        let mut pair = Pair::new(&bucket(1));
        reset_and_hit_again(&mut pair);
        for (session, rules) in (2..).zip(rates.iter().map(|&rate| bucket(rate))) {
            for at in 0..2 {
                let member = &mut pair.members[at];
                let fresh = Table::private(1 << 20, &rules).unwrap();
                let old = Arc::new(std::mem::replace(&mut member.table, fresh));
                carry(&old, &member.rules, &mut member.table, &rules, member.time);
                member.rules.clone_from(&rules);
                member.new_leader(session);
                let row = row_of_key(&pair);
                pair.introduce();
                pair.run(3 * SECOND);
                assert_eq!(row_of_key(&pair), row);
                assert_eq!(pair.members.each_ref().map(|m| m.used(1)), [14; 2]);
            }
        }
    }
}

// spec: pmp-15
#[test]
fn a_new_leader_does_not_repeat_the_reset_of_a_local_key() {
    for mut rules in [rules(10_000, HOUR, HOUR, 100), bucket(1)] {
        rules[0].identity = gabion_pump::LOCAL;
        let mut pair = Pair::new(&rules);
        for session in 2..4 {
            reset_and_hit_again(&mut pair);
            pair.members[0].new_leader(session);
            pair.introduce();
            pair.run(3 * SECOND);
            assert_eq!(pair.members.each_ref().map(|m| m.used(1)), [9, 5]);
        }
    }
}

// spec: rep-25, ord-14
#[test]
fn a_member_that_returns_to_its_retirement_and_a_reset_does_not_undo_the_reset() {
    let mut rules = rules(30, HOUR, HOUR, 100);
    rules[0].plan = Plan::Gcra(GcraPlan::new(1, HOUR, 30, 32 * HOUR).with_lineage(7));
    let mut pair = Pair::new(&rules);
    assert!(pair.members[0].hit(1, 4) && pair.members[1].hit(1, 3));
    pair.run(SECOND);
    let now = pair.members[1].now();
    pair.members[1]
        .node
        .reset_keys(&[(0, key(1))], now)
        .unwrap();
    retire_first(&mut pair);
    assert_eq!(pair.members.each_ref().map(|member| member.used(1)), [0; 2]);
    assert!(pair.members[0].hit(1, 5));
    pair.run(SECOND);
    assert_eq!(pair.members.each_ref().map(|member| member.used(1)), [5; 2]);
}

// spec: pmp-16
#[test]
fn hits_on_a_reset_key_while_leaders_change_are_all_counted_once() {
    let window = rules(1_000, HOUR, HOUR, 100);
    let mut bucket = window.clone();
    bucket[0].plan = Plan::Gcra(GcraPlan::new(1, HOUR, 1_000, 1_024 * HOUR).with_lineage(7));
    for rules in [window, bucket] {
        let mut pair = Pair::new(&rules);
        assert!(pair.members[0].hit(1, 30));
        pair.run(SECOND);
        let now = pair.members[0].now();
        pair.members[0]
            .node
            .reset_keys(&[(0, key(1))], now)
            .unwrap();
        for round in 1..=3 {
            pair.run(SECOND);
            let member = &mut pair.members[0];
            let saved = member.node.file_tombstones();
            let now = member.now();
            assert!(member.hit(1, 2), "nobody reads the table");
            member.new_leader(1 + round);
            member.node.set_restoring(true);
            member.turn();
            member.node.load_file_tombstones(&saved, now);
            pair.introduce();
            pair.run(SECOND);
            assert!(pair.members.iter().all(|member| member.hit(1, 1)));
            pair.members[0].node.set_restoring(false);
            pair.run(3 * SECOND);
            let used = pair.members.each_ref().map(|member| member.used(1));
            assert_eq!(used, [u64::from(4 * round); 2]);
        }
    }
}
