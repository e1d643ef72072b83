//! Keys that return after the scrub has freed their rows.

use std::collections::BTreeSet;

use super::{S, T0, admits, fixed, key};
use crate::probe::Lookup;
use crate::{RawMem, Table};

const KEYS: u64 = 500;

/// The line of each key, and the first line of its front set that has its tag.
fn line_indexes(table: &Table<RawMem>) -> Vec<(usize, Option<usize>)> {
    let sub = table.sub(0).unwrap();
    let line_indexes = (0..KEYS).map(|k| {
        let lookup = Lookup::of(sub, key(k));
        let row = table.find(sub, sub.format, &lookup, key(k)).unwrap();
        let first = table.first_tagged(sub, lookup.front(), lookup.fp_twice);
        (row.line_index, first)
    });
    line_indexes.collect()
}

// spec: adm-28
#[test]
fn a_key_that_returns_takes_its_former_row() {
    let table = Table::private(4 << 20, &[fixed(1, 9, S)]).unwrap();
    let mut used = BTreeSet::new();
    for visit in 0..5 {
        let now = T0 + visit * 10 * S;
        for k in 0..KEYS {
            assert_eq!(admits(&table, 0, k, 10, now), 9);
        }
        for (line_index, first_tagged) in line_indexes(&table) {
            assert_eq!(first_tagged, Some(line_index), "a stale tag hides a row");
            used.insert(line_index);
        }
        table.drain_dirty(usize::MAX, now, &mut |_| {});
        table.scrub(&mut 0, usize::MAX, now + 5 * S, &mut |_| {});
        assert_eq!(table.stats().live, 0);
    }
    assert_eq!(used.len() as u64, KEYS);
}
