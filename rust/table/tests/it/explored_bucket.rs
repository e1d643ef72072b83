//! The fast path of replayed token buckets, against the general path and under every interleaving.

use crate::common::{SECOND_NS, START as NOW, bucket, charge, key, sub};
use crate::explore::Program;
use crate::explore::table::{ADMITTED, World, charge_one};
use gabion_rule::Mode;
use gabion_table::{Charge, Geometry, Table};

#[test]
fn the_fast_path_gives_the_verdicts_and_intervals_of_the_general_one() {
    let specs = [sub(1, bucket(30, SECOND_NS, 20))];
    let tables = [1, 2].map(|count| (count, Table::private(1 << 16, &specs).unwrap()));
    let mut seed = 1_u32;
    let mut now = NOW;
    let mut below = |n: u32| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 8) % n
    };
    for _ in 0..20_000 {
        now += u64::from(below(300)).pow(3) + u64::from(below(200) / 199) * SECOND_NS;
        let mut asked = charge(0, key(below(3).into()), below(4));
        asked.limit = [None, Some(5)][below(2) as usize];
        let [fast, general] = tables.each_ref().map(|(count, table)| {
            // A disabled charge beside it forces the general path.
            let mut charges = [asked.clone(), Charge::new(0, key(9), 0, Mode::Disabled, 1)];
            table.decide(&mut charges[..*count], now);
            let mut rows = Vec::new();
            table.drain_dirty(8, now, &mut |row| rows.push((row.key, row.counts)));
            (charges[0].verdict, rows)
        });
        assert_eq!(fast, general, "{asked:?}");
    }
}

/// Two workers race for the last tokens, on the fast path once the interval has a hit.
#[test]
fn a_replayed_bucket_shows_the_driver_exactly_what_it_admitted() {
    for (before, burst) in [(0, 3), (1, 3), (1, 9)] {
        let spec = sub(1, bucket(1, 3_600 * SECOND_NS, burst));
        let world = World::new("replayed bucket", &[spec], Geometry { ways: 1, sets: 1 });
        let world = world.before(|table| {
            assert!(table.merge_level(0, key(1), 1 << 10, NOW).is_some());
            assert_eq!(charge_one(table, 0, key(1), before, NOW), ADMITTED);
        });
        let mut program = Program::new("worker");
        for _ in 0..2 {
            let table = world.handle();
            program = program.then("decide", move || {
                vec![charge_one(&table, 0, key(1), 1, NOW)]
            });
        }
        let found = world.workers(2, program).search(move |table, view| {
            if !view.all_done() {
                return Ok(());
            }
            let outcomes = view.outcomes.iter().flat_map(|worker| worker.iter());
            let admitted = before + outcomes.map(|o| u32::from(o[0] == ADMITTED)).sum::<u32>();
            let mut shown = 0;
            table.drain_dirty(8, NOW, &mut |row| {
                shown += row.intervals().map(|(_, hits)| hits).sum::<u32>();
            });
            match [admitted, shown] == [(before + 4).min(burst - 1); 2] {
                true => Ok(()),
                false => Err(format!("{admitted} admitted, {shown} shown")),
            }
        });
        found.holds();
    }
}

/// The driver's history has the hits and not yet the refund.
// spec: bud-7
#[test]
fn the_driver_never_undoes_a_refund() {
    let spec = sub(1, bucket(1, 3_600 * SECOND_NS, 9));
    let world = World::new("refund", &[spec], Geometry { ways: 4, sets: 1 });
    let world = world.before(|table| assert_eq!(charge_one(table, 0, key(1), 6, NOW), ADMITTED));
    let table = world.handle();
    let other = world.handle();
    let worker = Program::new("worker").then("refund", move || {
        vec![table.refund(0, key(1), 5, 9, NOW).into()]
    });
    let driver = Program::new("driver").then("merge", move || {
        other.merge_net_level(0, key(1), 6 << 10, &|_, _| 0, NOW);
        Vec::new()
    });
    let world = world.workers(1, worker).workers(1, driver);
    let found = world.search(|table, view| {
        match view.all_done().then(|| table.read(0, key(1), NOW).used) {
            None | Some(1) => Ok(()),
            Some(used) => Err(format!("{used} used")),
        }
    });
    found.holds();
}
