//! The pages that a table has written follow its live keys, and cost it no capacity.

use crate::common::{SECOND_NS, START, fixed, hit, key, strict, sub};
use gabion_rule::Mode;
use gabion_table::{Charge, Mem, RawMem, SubSpec, Table};

const TABLE_BYTES: usize = 96 << 20;
const PAGE_WORDS: usize = 512;
const KEYS: u64 = 10_000;

fn written_bytes(table: &Table<RawMem>) -> usize {
    let mem = table.mem();
    let is_written = |page: &usize| (0..PAGE_WORDS).any(|at| mem.load(page * PAGE_WORDS + at) != 0);
    (0..mem.len() / PAGE_WORDS).filter(is_written).count() * PAGE_WORDS * 8
}

/// Sends new keys once a minute, and returns the bytes written after the first and the last minute.
fn after_new_keys(table: &Table<RawMem>, scrubs: bool) -> [usize; 2] {
    let mut first = 0;
    for minute in 0..30 {
        let now = START + minute * 60 * SECOND_NS;
        if scrubs {
            table.drain_dirty(usize::MAX, now, &mut |_| {});
            table.scrub(&mut 0, usize::MAX, now, &mut |_| {});
        }
        assert!((0..KEYS).all(|n| hit(table, key(minute * KEYS + n), 1, now)));
        if minute == 0 {
            first = written_bytes(table);
        }
    }
    [first, written_bytes(table)]
}

// spec: adm-28, adm-34
#[test]
fn a_private_table_takes_a_few_times_the_size_of_its_rows() {
    for scrubs in [true, false] {
        let table = Table::private(TABLE_BYTES, &[sub(1, fixed(9))]).expect("it fits");
        let [first, last] = after_new_keys(&table, scrubs);
        let rows = 64 * usize::try_from(KEYS).expect("few");
        assert!(first < 5 * rows && last < 8 * rows, "{first}, then {last}");
    }
}

// spec: adm-28
#[test]
fn a_shared_table_reuses_its_freed_rows() {
    let memory = RawMem::private(8 << 20).expect("memory");
    let table = Table::format(memory, &[sub(1, fixed(9))]).expect("it fits");
    let [first, last] = after_new_keys(&table, true);
    // Without reuse, these keys would fill three quarters of the table.
    assert!(last < 5 << 20, "{first}, then {last}");
}

#[test]
fn the_front_evicts_nothing_below_the_rated_load() {
    let capped = |cardinality| SubSpec {
        cardinality: Some(cardinality),
        ..sub(2, fixed(9))
    };
    for (other, lines) in [
        (sub(2, fixed(9)), 1),
        (sub(2, strict(9, 6)), 3),
        (capped(1_000), 1),
        (capped(15_000), 1),
    ] {
        let table = Table::private(8 << 20, &[sub(1, fixed(9)), other]).expect("it fits");
        // The first rule fills the front before the other has any row.
        let counts = [
            table.line_count() / 2,
            1_000.min(table.line_count() / 10 / lines),
        ];
        for (rule, count) in (0..).zip(counts) {
            for n in 0..count {
                let mut charges = [Charge::new(rule, key(n), 1, Mode::Enforce, 0)];
                table.decide(&mut charges, START);
            }
        }
        assert_eq!(table.stats().live, counts.iter().sum(), "{lines} lines");
    }
}
