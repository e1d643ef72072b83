//! A request under token buckets and windows together, with limits of its own.

use crate::common::{SECOND_NS, START, bucket, charge, fixed, key, sub};
use crate::explore::Program;
use crate::explore::table::{ADMITTED, World, charge_one};
use gabion_admit::Outcome;
use gabion_rule::Mode;
use gabion_table::limits::OPEN_LIMIT;
use gabion_table::{Charge, Geometry, Table};

#[test]
fn the_fast_path_gives_the_verdicts_and_rows_of_the_general_one() {
    let specs = [
        sub(1, bucket(30, SECOND_NS, 20)),
        sub(2, fixed(OPEN_LIMIT)),
        sub(3, fixed(12)),
        sub(4, bucket(5, SECOND_NS, 40)),
    ];
    let tables = [false, true].map(|general| (general, Table::private(1 << 17, &specs).unwrap()));
    let mut seed = 1_u32;
    let mut below = |n: u32| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 8) % n
    };
    let mut now = START;
    let mut denied = 0;
    for _ in 0..20_000 {
        now += u64::from(below(600)).pow(3);
        let mut asked = Vec::new();
        for tag in 0..4 {
            let mut one = charge(tag.into(), key(below(3).into()), below(7).div_ceil(2));
            one.limit = [None, None, Some(6), Some(15)][below(4) as usize];
            one.tag = tag;
            if below(4) > 0 {
                asked.push(one);
            }
        }
        let remote = below(5).into();
        let [fast, general] = tables.each_ref().map(|(is_general, table)| {
            table.publish_remote(1, key(0), now.as_nanos() / SECOND_NS, remote, now);
            let mut charges = asked.clone();
            if *is_general {
                charges.push(Charge::new(0, key(9), 0, Mode::Disabled, 9));
            }
            let decision = table.decide(&mut charges, now);
            let verdicts = Vec::from_iter(charges[..asked.len()].iter().map(|c| c.verdict));
            let mut rows = Vec::new();
            table.drain_dirty(64, now, &mut |row| {
                rows.push((row.rule, row.key, row.counts));
            });
            (decision, verdicts, rows)
        });
        assert_eq!(fast, general, "{asked:?}");
        denied += u32::from(fast.0.outcome == Outcome::Denied);
    }
    assert!((2_000..18_000).contains(&denied), "{denied} were denied");
}

// spec: adm-19
#[test]
fn a_lost_race_for_the_tighter_limit_charges_neither() {
    for (burst, limit, room) in [(2, 9, 1), (9, 2, 1), (9, 8, 2)] {
        let specs = [
            sub(1, bucket(1, 3_600 * SECOND_NS, burst)),
            sub(2, fixed(OPEN_LIMIT)),
        ];
        let world = World::new("mixed", &specs, Geometry { ways: 2, sets: 2 }).before(|table| {
            for rule in 0..2 {
                assert_eq!(charge_one(table, rule, key(1), 1, START), ADMITTED);
            }
        });
        let table = world.handle();
        let program = Program::new("worker").then("decide", move || {
            let mut charges = [charge(0, key(1), 1), charge(1, key(1), 1)];
            charges[1].limit = Some(limit);
            let outcome = table.decide(&mut charges, START).outcome;
            vec![u64::from(outcome == Outcome::Allowed)]
        });
        let found = world.workers(2, program).search(move |table, view| {
            if !view.all_done() {
                return Ok(());
            }
            let admitted: u64 = view.outcomes.iter().map(|worker| worker[0][0]).sum();
            let used = [0, 1].map(|rule| table.read(rule, key(1), START).used);
            if admitted == room && used == [1 + room; 2] {
                Ok(())
            } else {
                Err(format!("{admitted} admitted, {used:?} used"))
            }
        });
        found.holds();
    }
}
