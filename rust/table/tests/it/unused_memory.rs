//! Scans read only the memory that is in use, since reading shared memory makes it resident.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::common::{START, fixed, hit, key, sub};
use gabion_table::{Mem, RawMem, Table};

const PAGE_WORDS: usize = 512;

/// Records the pages that are read.
struct Watched(RawMem, Vec<AtomicBool>);

impl Mem for Watched {
    fn load(&self, i: usize) -> u64 {
        self.1[i / PAGE_WORDS].store(true, Relaxed);
        self.0.load(i)
    }

    fn load_seq(&self, i: usize) -> u64 {
        self.load(i)
    }

    fn cas(&self, i: usize, old: u64, new: u64) -> Result<u64, u64> {
        self.0.cas(i, old, new)
    }

    fn fetch_or(&self, i: usize, bits: u64) -> u64 {
        self.0.fetch_or(i, bits)
    }

    fn swap(&self, i: usize, v: u64) -> u64 {
        self.0.swap(i, v)
    }

    fn fetch_add(&self, i: usize, v: u64) -> u64 {
        self.0.fetch_add(i, v)
    }

    fn fence(&self) {}

    fn len(&self) -> usize {
        self.0.len()
    }
}

// spec: adm-22
#[test]
fn a_scan_reads_the_header_of_an_unused_table_and_little_of_a_quiet_one() {
    let rules = [sub(1, fixed(100))];
    let table = Table::private(5 << 20, &rules).expect("the rule fits");
    let pages = (0..table.mem().len() / PAGE_WORDS).map(|_| AtomicBool::new(false));
    let watched = Watched(table.mem().clone(), pages.collect());
    let watched = Table::attach(watched, &rules).expect("the same table");
    let lines = usize::try_from(table.line_count()).expect("a small table");
    let scan = || {
        let mut rows = 0;
        watched.scrub(&mut 0, lines, START, &mut |_| rows += 1);
        watched.rewind(0..lines, 1, START, &mut |_, _| {});
        let read = watched
            .mem()
            .1
            .iter()
            .filter(|page| page.swap(false, Relaxed));
        (rows, read.count())
    };
    assert_eq!(scan(), (0, 1));
    assert!((0..10).all(|n| hit(&table, key(n), 1, START)));
    let (rows, pages) = scan();
    assert!(
        rows == 10 && pages < table.mem().len() / PAGE_WORDS / 12,
        "{rows} rows, {pages} pages"
    );
}
