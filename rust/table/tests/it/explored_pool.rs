//! Every interleaving of workers whose rules compete for the same lines, each killed at every step.

use crate::common::{SECOND_NS, START, fixed, key, strict, sub};
use crate::explore::search::Program;
use crate::explore::table::{
    ADMITTED, Found, TestTable, World, charge_one, hit, live_rows, one_row_per_key, with_fault,
};
use gabion_rule::{ClusterTime, Key};
use gabion_table::{Fault, Geometry, Mem};

const SHORT: u16 = 0;
const LONG: u16 = 1;
const LATER: ClusterTime = START.saturating_add(60 * SECOND_NS);

/// Three lines. A long row takes lines 0 and 1.
fn world(name: &str, short_limit: u32) -> World {
    let rules = [sub(1, fixed(short_limit)), sub(2, strict(9, 2))];
    World::new(name, &rules, Geometry { ways: 1, sets: 1 })
}

/// A key of the short rule that tries `line` first, and never line 2.
fn key_on(line: u32) -> Key {
    let fits = |k: &Key| {
        let mut fits = false;
        world("search", 9).before(|table| {
            charge_one(table, SHORT, *k, 1, START);
            fits = live_rows(table)[0].row == line;
            table.forget(SHORT, *k);
            charge_one(table, LONG, key(0), 9, START);
            fits &= charge_one(table, SHORT, *k, 1, START) != ADMITTED;
        });
        fits
    };
    (1..99).map(key).find(fits).expect("one key in six")
}

/// The explorer does not count rows, so a test sets how many a rule holds.
fn set_held(table: &TestTable, rule: u16, rows: u64) {
    let at = (0..table.mem().words).find(|i| table.describe(*i) == format!("rule{rule}.held"));
    Mem::swap(table.mem(), at.expect("a word"), rows);
}

fn no_shared_line(table: &TestTable) -> Result<(), String> {
    let rows = live_rows(table);
    if rows.iter().any(|row| row.rule == LONG) && rows.iter().any(|row| row.row == 1) {
        return Err(format!("a line serves two rows: {rows:?}"));
    }
    one_row_per_key(table)
}

/// A short and a long row are claimed at once, over an expired row of rule `expired`.
fn race(short: Key, short_limit: u32, expired: Option<u16>) -> Found {
    let world = world("short against long", short_limit).before(|table| {
        if let Some(rule) = expired {
            charge_one(table, rule, short, 5, START);
        }
    });
    let keys = [(SHORT, short), (LONG, key(0))];
    let [a, b] = keys.map(|(rule, k)| hit(Program::new("claims"), &world, rule, k, LATER));
    world
        .workers(1, a)
        .workers(1, b)
        .search(move |table, view| {
            no_shared_line(table)?;
            for ((rule, k), outcomes) in keys.into_iter().zip(&view.outcomes) {
                let used = table.read(rule, k, LATER).used;
                let counted = outcomes
                    .first()
                    .map(|outcome| u64::from(outcome[0] == ADMITTED));
                if used > 1 || counted.is_some_and(|counted| counted != used) {
                    return Err(format!("rule {rule} shows {used} after {outcomes:?}"));
                }
            }
            match charge_one(table, LONG, key(100), 1, LATER + 60 * SECOND_NS) {
                ADMITTED => Ok(()),
                _ => Err("a killed worker leaked a line".to_owned()),
            }
        })
}

#[test]
fn rows_of_different_lengths_never_share_or_leak_a_line() {
    for expired in [None, Some(SHORT), Some(LONG)] {
        race(key_on(0), 9, expired).holds();
        race(key_on(1), 9, expired).holds();
        race(key_on(1), u32::MAX, expired).holds();
    }
    let short = key_on(1);
    with_fault(Fault::TailLooksFree, || race(short, 9, None)).fails_with("shows 0");
}

/// A remote total is written to a row while the other rule evicts it.
fn late_write(short: Key, evicted: u16) -> Found {
    let taker = SHORT + LONG - evicted;
    // An epoch whose remote word is in line 1 and is read by both kinds of row.
    let now = START + 4 * SECOND_NS;
    let world = world("a late write", 9).before(|table| {
        charge_one(table, evicted, short, 2, now);
        set_held(table, evicted, 9);
    });
    let table = world.handle();
    let driver = Program::new("driver").then("publish", move || {
        table.publish_remote(evicted, short, now.as_nanos() / SECOND_NS, 5, now);
        vec![]
    });
    let claims = hit(Program::new("evicts"), &world, taker, short, now);
    world
        .workers(1, driver)
        .workers(1, claims)
        .search(move |table, view| {
            no_shared_line(table)?;
            match table.read(taker, short, now).used {
                0 if view.all_done() => Err("the larger rule kept its row".to_owned()),
                0 | 1 => Ok(()),
                used => Err(format!("another rule's count: {used}")),
            }
        })
}

#[test]
fn a_late_write_is_never_read_by_the_next_rule() {
    let short = key_on(1);
    late_write(short, SHORT).holds();
    late_write(short, LONG).holds();
    with_fault(Fault::GenerationIgnoresTails, || late_write(short, SHORT))
        .fails_with("another rule's count");
}

fn flood() -> Found {
    let rules = [sub(1, fixed(1)), sub(2, fixed(1))];
    let world = World::new("a flood", &rules, Geometry { ways: 1, sets: 1 }).before(|table| {
        for rule in 0..2 {
            charge_one(table, rule, key(0), 1, START);
            set_held(table, rule, 1);
        }
    });
    let [a, b] = [1, 2].map(|n| hit(Program::new("floods"), &world, 0, key(n), START));
    // The two may evict each other many times over, so their interruptions are bounded.
    let world = world.workers(1, a).workers(1, b).preemptions(4);
    world.search(|table, _| match table.read(1, key(0), START).remaining {
        0 => one_row_per_key(table),
        _ => Err("an exhausted key was freed".to_owned()),
    })
}

#[test]
fn a_flood_never_takes_the_other_rules_row() {
    flood().holds();
    with_fault(Fault::EvictsAnyRule, flood).fails_with("was freed");
}
