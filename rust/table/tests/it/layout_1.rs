//! A table of layout 1 opens with all its counts, in place and by migration.

use std::sync::Arc;

use crate::common::{SECOND_NS, START_NS, bucket, charge, fixed, key, strict, sub};
use gabion_table::{Mem, RawMem, SubSpec, Table, carry};

/// The non-zero words of a table written by release 0.1.0, as `index=word` in hexadecimal.
const IMAGE: &str = "
0=62746e6f69626167 1=1 2=5ee63954dbcbd90b 3=4 10=c 11=c 48=1782ca901c333e3 50=1fa8ff5
e8=135de1c9756ce e9=1d946e5c83dc8 ea=193a405000003 ed=53a40500000002 f0=114e4db018fed
f1=1a803e4c817e8 f2=193a405000004 f5=53a40500000002 168=12dec89025cc1 169=1a0ac1a1d3756
16a=193a405000002 16d=53a40500000002 200=1c333e3 210=1782ca9 220=1fa8ff5 3b8=135de1c9756ce
3b9=1d946e5c83dc8 3ba=193a40520000001 3bd=53a40500000002 4b8=114e4db018fed 4b9=1a803e4c817e8
4ba=193a40530000001 4bd=53a40500000002 5b8=12dec89025cc1 5b9=1a0ac1a1d3756 5ba=193a40510000001
5bd=53a40500000002 638=1c333e3 640=1782ca901fa8ff5 658=135de1c9756ce 659=1d946e5c83dc8
65a=193a405000001 65b=53a40000000002 669=53a40500000002 858=12dec89025cc1 859=1a0ac1a1d3756
85a=193a405000001 85b=53a40000000001 869=53a40500000002 878=114e4db018fed 879=1a803e4c817e8
87a=193a405000001 87b=53a40000000003 889=53a40500000002 a78=1c333e3 a80=1782ca9 a98=1fa8ff5
cc0=135de1c9756ce cc1=1d946e5c83dc8 cc2=180003d090c01 cc3=40d18c00000003 d40=114e4db018fed
d41=1a803e4c817e8 d42=180003d091001 d43=40d18c00000004 ec0=12dec89025cc1 ec1=1a0ac1a1d3756
ec2=180003d090801 ec3=40d18c00000002 f40=100030000 f41=100000000 f42=1000100000001 f43=3
f44=100010000 f45=10000 f48=3f";
const BYTES: usize = 32 << 10;
const NOW_NS: u64 = START_NS + 5 * SECOND_NS;

fn rules() -> [SubSpec; 4] {
    let mut rules = [
        sub(1, fixed(10)),
        sub(2, fixed(u32::MAX)),
        sub(3, strict(10, 9)),
        sub(4, bucket(1, 3_600 * SECOND_NS, 10)),
    ];
    rules[0].cardinality = Some(30);
    rules
}

fn attached() -> Table<RawMem> {
    let mem = RawMem::private(BYTES).expect("memory");
    for entry in IMAGE.split_whitespace() {
        let (at, word) = entry.split_once('=').expect("index=word");
        let at = usize::from_str_radix(at, 16).expect("an index");
        mem.swap(at, u64::from_str_radix(word, 16).expect("a word"));
    }
    Table::attach(mem, &rules()).expect("layout 1 is supported")
}

fn assert_counts_continue(table: &Table<RawMem>) {
    for k in 1..=4 {
        let stored = if k == 4 {
            [0; 4]
        } else {
            [k + 3, (k << 28) + 3, k + 3, k + 1]
        };
        for (rule, used) in (0..).zip(stored) {
            assert_eq!(
                table.read(rule, key(k), NOW_NS).used,
                used,
                "rule {rule}, key {k}"
            );
            table.decide(&mut [charge(rule, key(k), 1)], NOW_NS);
            assert_eq!(table.read(rule, key(k), NOW_NS).used, used + 1);
        }
    }
    let mut drained = [0; 4];
    table.drain_dirty(99, NOW_NS, &mut |row| drained[usize::from(row.rule)] += 1);
    assert_eq!(drained, [4; 4]);
}

#[test]
fn it_is_used_in_place() {
    assert_counts_continue(&attached());
}

#[test]
fn it_migrates_to_a_new_table() {
    let mut new = Table::private(BYTES, &rules()).unwrap();
    let carried = carry(
        (&Arc::new(attached()), &rules()),
        (&mut new, &rules()),
        NOW_NS,
    );
    assert_eq!((carried.rows, carried.left_rows), (12, 0));
    assert_counts_continue(&new);
}
