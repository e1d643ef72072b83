//! Tests of joined tables.

use super::*;
use gabion_admit::Plan;
use gabion_rule::{Algorithm, Mode, Sliding};
use gabion_table::{Charge, RawMem, SubSpec};
use std::collections::BTreeMap;

const HOUR_NS: u64 = 3_600_000_000_000;
const NOW: ClusterTime = ClusterTime::from_nanos(1_700_000_000_000_000_000);

fn sub(name: u8) -> SubSpec {
    SubSpec {
        identity: CounterIdentity([name; 16]),
        plan: Plan::new(&Algorithm::Window {
            limit: 1_000,
            window_ns: HOUR_NS,
            bucket_ns: HOUR_NS,
            sliding: Sliding::Live,
        }),
        cardinality: None,
    }
}

/// Joins tables with two rules, no rule and one rule.
fn tables() -> (Vec<Arc<Table<RawMem>>>, Joined<RawMem>) {
    let rules = [vec![sub(1), sub(2)], vec![sub(3)]];
    let tables: Vec<_> = rules
        .iter()
        .map(|rules| Arc::new(Table::private(1 << 17, rules).unwrap()))
        .collect();
    let joined = Joined::new([
        (Arc::clone(&tables[0]), 2),
        (Arc::clone(&tables[0]), 0),
        (Arc::clone(&tables[1]), 1),
    ]);
    (tables, joined)
}

fn hit(table: &Table<RawMem>, rule: RuleIdx, key: u64) {
    let mut one = [Charge::new(rule, Key::new(key, key), 1, Mode::Enforce, 0)];
    table.decide(&mut one, NOW);
}

#[test]
fn rules_are_numbered_consecutively_and_each_total_goes_to_its_table() {
    let (tables, joined) = tables();
    hit(&tables[0], 1, 7);
    hit(&tables[1], 0, 8);
    let mut seen = BTreeMap::new();
    joined.drain_dirty(10, NOW, &mut |row| {
        seen.insert(row.rule, row.key);
    });
    assert_eq!(seen, [(1, Key::new(7, 7)), (2, Key::new(8, 8))].into());
    assert_eq!(joined.capacity(2), tables[1].capacity(0));
    assert_eq!(joined.capacity(3), 0);
    let epoch = NOW.as_nanos() / HOUR_NS;
    let key = Key::new(8, 8);
    let done = joined.publish_remote(2, key, epoch, 40, NOW);
    assert_eq!(done, Publish::Published);
    assert_eq!(tables[1].read(0, key, NOW).used, 41);
    let gone = joined.publish_remote_or_claim(3, key, epoch, 40, NOW);
    assert_eq!(gone, Publish::Stale);
}

#[test]
fn the_last_of_a_thousand_tables_is_drained() {
    let table = |_| Arc::new(Table::private(1 << 12, &[sub(1)]).unwrap());
    let tables: Vec<_> = (0..1_000).map(table).collect();
    hit(&tables[999], 0, 7);
    let joined = Joined::new(tables.into_iter().map(|table| (table, 1)));
    let mut rules = Vec::new();
    joined.drain_dirty(2_048, NOW, &mut |row| rules.push(row.rule));
    assert_eq!(rules, [999]);
}

#[test]
fn a_flooded_table_leaves_the_other_its_share_and_the_budget_is_kept() {
    let (tables, joined) = tables();
    (1..=400).for_each(|key| hit(&tables[0], 0, key));
    (1..=20).for_each(|key| hit(&tables[1], 0, key));
    let mut by_rule: BTreeMap<RuleIdx, usize> = BTreeMap::new();
    let taken = joined.drain_dirty(90, NOW, &mut |row| {
        *by_rule.entry(row.rule).or_default() += 1;
    });
    assert_eq!((taken, by_rule[&2]), (90, 20));
    let mut rest = 0;
    while joined.drain_dirty(90, NOW, &mut |_| rest += 1) > 0 {}
    assert_eq!(rest, 400 - 70, "what was left over stays marked");
}

#[test]
fn the_scrub_visits_every_row_of_every_table_once_a_pass() {
    let (tables, joined) = tables();
    for key in 1..=50 {
        hit(&tables[0], 0, key);
        hit(&tables[0], 1, key);
        hit(&tables[1], 0, key);
    }
    let total: u64 = tables.iter().map(|table| table.line_count()).sum();
    for step in [1, 17, 100_000] {
        let mut cursor = total - 3;
        let mut seen = BTreeMap::new();
        let mut visited = 0;
        while visited < total {
            let rows = usize::try_from(total - visited).unwrap().min(step);
            joined.scrub(&mut cursor, rows, NOW, &mut |row| {
                *seen.entry((row.rule, row.key.a)).or_insert(0) += 1;
            });
            visited += rows as u64;
        }
        assert_eq!(cursor, total - 3);
        assert_eq!(seen.len(), 150, "step {step}");
        assert!(seen.values().all(|times| *times == 1), "step {step}");
    }
}
