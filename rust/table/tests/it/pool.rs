//! Rules share the table's capacity, whatever the length of their rows.

use std::collections::BTreeMap;

use crate::common::{Random, SECOND_NS, START, bucket, charge, fixed, key, strict, sub};
use gabion_admit::{Outcome, Plan};
use gabion_table::{RawMem, SubSpec, Table};

const BYTES: usize = 2 << 20;

/// Rows of 1, 1, 2, 4 and 19 lines.
fn shapes(limit: u32) -> [Plan; 5] {
    [
        fixed(limit),
        bucket(1, SECOND_NS, limit),
        strict(limit, 2),
        strict(limit, 9),
        strict(limit, 60),
    ]
}

fn table(plans: impl IntoIterator<Item = Plan>) -> Table<RawMem> {
    let rules: Vec<SubSpec> = plans.into_iter().map(|plan| sub(1, plan)).collect();
    Table::private(BYTES, &rules).expect("the rules fit")
}

fn fill(table: &Table<RawMem>, rule: u16, keys: u64, hits: u32) {
    for n in 0..keys {
        table.decide(&mut [charge(rule, key(n), hits)], START);
    }
}

fn kept(table: &Table<RawMem>, rule: u16, keys: u64) -> u64 {
    (0..keys)
        .filter(|n| table.read(rule, key(*n), START).used > 0)
        .count() as u64
}

#[test]
fn a_busy_rule_among_a_thousand_idle_ones_holds_its_rated_keys() {
    for busy in shapes(2) {
        let keys = table([busy]).capacity(0) * 78 / 100;
        let idle = shapes(1 << 30).into_iter().cycle().take(1_000);
        let shared = table(idle.chain([busy]));
        fill(&shared, 1_000, keys, 1);
        assert_eq!(kept(&shared, 1_000, keys), keys, "{busy:?}");
    }
}

#[test]
fn ninety_bytes_hold_a_key() {
    let table = table([fixed(2)]);
    let keys = BYTES as u64 / 90;
    fill(&table, 0, keys, 1);
    assert_eq!(kept(&table, 0, keys), keys);
}

#[test]
fn a_flood_frees_no_exhausted_key_of_another_rule() {
    for (flooded, other) in pairs() {
        for (percent, hits) in [(1, 2), (60, 1), (60, 2)] {
            let table = table([flooded, other]);
            let keys = table.capacity(1) * percent / 100;
            fill(&table, 1, keys, 2);
            fill(&table, 0, 2 * table.capacity(0), hits);
            assert_eq!(
                kept(&table, 1, keys),
                keys,
                "{percent} % {flooded:?} {other:?}"
            );
        }
    }
}

#[test]
fn a_rule_gets_rows_in_a_table_that_a_flood_has_filled() {
    for (flooded, other) in pairs() {
        for (hits, percent) in [(1, 25), (2, 5)] {
            let table = table([flooded, other]);
            fill(&table, 0, 2 * table.capacity(0), hits);
            let keys = table.capacity(1) * percent / 100;
            fill(&table, 1, keys, 1);
            assert_eq!(
                kept(&table, 1, keys),
                keys,
                "{percent} % {flooded:?} {other:?}"
            );
        }
    }
}

fn pairs() -> [(Plan, Plan); 5] {
    [(0, 1), (0, 4), (2, 3), (3, 1), (4, 0)].map(|(a, b)| (shapes(2)[a], shapes(2)[b]))
}

#[test]
fn cardinality_caps_a_rule_and_reserves_nothing() {
    let capped = SubSpec {
        cardinality: Some(2_000),
        ..sub(1, fixed(2))
    };
    let mut rules = vec![capped; 100];
    rules.push(sub(2, fixed(2)));
    let table = Table::private(BYTES, &rules).unwrap();
    fill(&table, 7, 20_000, 1);
    assert_eq!((kept(&table, 7, 20_000), table.capacity(7)), (2_512, 2_512));
    fill(&table, 100, 18_000, 1);
    assert_eq!(kept(&table, 100, 18_000), 18_000);
    // Expired rows count towards the cap until they are freed, but never displace a live key.
    let evicted = table.evicted_rows();
    for n in 0..10_000 {
        let now = START + (1 + n / 2_000) * SECOND_NS;
        table.decide(&mut [charge(7, key(1 << 40 | n), 1)], now);
    }
    assert_eq!(table.evicted_rows(), evicted);
}

/// The busy rules change with each phase, so the same lines pass between rows of every length.
#[test]
fn mixed_rules_admit_what_a_log_of_hits_admits() {
    let shapes = [(3, 0), (3 << 28, 0), (3, 2), (3 << 28, 9), (3, 30), (3, 60)];
    let plan = |(limit, closed)| {
        if closed == 0 {
            fixed(limit)
        } else {
            strict(limit, closed)
        }
    };
    let table = table(shapes.map(plan));
    let mut random = Random(7);
    let mut logs: BTreeMap<(u16, u64), Vec<u64>> = BTreeMap::new();
    for phase in 0..20 {
        let busy = [0; 3].map(|_| u16::try_from(random.below(6)).unwrap());
        for (n, rule) in (0..30_000).zip(busy.into_iter().cycle()) {
            let second = phase * 200 + n / 300;
            let k = phase << 32 | random.below(table.capacity(rule) / 6);
            let (limit, closed) = shapes[usize::from(rule)];
            let log = logs.entry((rule, k)).or_default();
            log.retain(|at| at + closed >= second);
            let ideal = log.len() < 3;
            log.extend(ideal.then_some(second));
            let decision = table.decide(
                &mut [charge(rule, key(k), limit / 3)],
                START + second * SECOND_NS,
            );
            assert_eq!(
                decision.outcome == Outcome::Allowed,
                ideal,
                "phase {phase}, request {n}"
            );
        }
    }
    assert_eq!(table.evicted_rows(), 0);
}

#[test]
fn threads_that_evict_each_other_never_see_another_keys_count() {
    let rules = shapes(1_000).map(|plan| sub(1, plan));
    let table = &Table::private(48 << 10, &rules).unwrap();
    std::thread::scope(|scope| {
        for rule in 0..5 {
            scope.spawn(move || {
                for n in 0..20_000 {
                    let hits = 200 + u32::from(rule);
                    for second in 0..2 {
                        let mut charges = [charge(rule, key(n), hits)];
                        table.decide(&mut charges, START + second * SECOND_NS);
                        assert!(charges[0].verdict.reading.used <= (second + 1) * u64::from(hits));
                    }
                }
            });
        }
    });
    let mut live = 0;
    table.inspect(&mut |row| live += u64::from(row.state == gabion_table::RowState::Live));
    assert_eq!(table.stats().live, live);
}
