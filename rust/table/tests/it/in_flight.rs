//! The slot table against a plain map, and under threads.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use crate::common::{Random, mix};
use gabion_table::RawMem;
use gabion_table::in_flight::{InUse, Refusal, Slot, SlotTable, Slots as _, Want};

fn table() -> SlotTable {
    SlotTable::open(RawMem::private(256 << 10).unwrap()).unwrap()
}

fn want(key: u64, weight: u32, room: u64) -> Want {
    Want {
        id: mix(key),
        name: 1,
        weight,
        room,
        is_enforced: true,
        is_shared: true,
    }
}

// spec: slt-2, slt-3
#[test]
fn weights_equal_those_of_a_map() {
    let table = table();
    let mut random = Random(1);
    let (mut model, mut held) = (BTreeMap::<u64, InUse>::new(), Vec::<(u64, Slot)>::new());
    for _ in 0..100_000 {
        let key = random.below(1_500);
        match random.below(5) {
            0 | 1 if !held.is_empty() => {
                let (key, slot) =
                    held.swap_remove(random.below(held.len() as u64).try_into().unwrap());
                table.release(slot);
                model.get_mut(&key).unwrap().own -= u64::from(slot.weight);
            }
            2 if key == 0 => _ = table.round(),
            2 => {
                let weight = random.below(3);
                assert!(table.set_remote(mix(key), weight));
                model.entry(key).or_default().remote = weight;
            }
            _ => {
                let weight = 1 + random.below(4);
                let in_use = model.entry(key).or_default();
                match table.take(&want(key, weight.try_into().unwrap(), 6)) {
                    Ok((slot, before)) => {
                        assert_eq!((before, in_use.own + weight <= 6), (*in_use, true));
                        in_use.own += weight;
                        held.push((key, slot));
                    }
                    Err(why) => assert_eq!(
                        (why, in_use.own + weight > 6),
                        (Refusal::NoRoom(*in_use), true)
                    ),
                }
            }
        }
    }
    assert!(
        model
            .iter()
            .all(|(key, in_use)| table.read(mix(*key)) == *in_use)
    );
    assert_eq!(
        table.totals()[&1],
        model.values().map(|in_use| in_use.own).sum()
    );
}

#[test]
fn three_quarters_of_the_rows_can_be_used_and_a_full_table_evicts_nothing() {
    let table = table();
    let taken = Vec::from_iter((0..).map_while(|key| table.take(&want(key, 1, 1)).ok()));
    assert!(
        taken.len() as u64 * 4 >= table.capacity() * 3,
        "{}",
        taken.len()
    );
    (20_000..90_000).for_each(|key| _ = table.take(&want(key, 1, 1)));
    assert_eq!(table.take(&want(90_000, 1, 1)), Err(Refusal::Full));
    assert!(taken.iter().all(|(slot, _)| table.read(slot.id).own == 1));
}

#[test]
fn a_slot_in_the_back_counts_through_rounds_and_after_the_back_was_empty() {
    let table = table();
    let in_one_set = |n: u64| Want {
        id: mix(n) << 7,
        ..want(0, 1, 1)
    };
    for _ in 0..3 {
        let slots = Vec::from_iter((0..20).map(|n| table.take(&in_one_set(n)).unwrap().0));
        for (n, slot) in (0..).zip(slots) {
            table.round();
            assert!(table.take(&in_one_set(n)).is_err());
            table.release(slot);
        }
        assert!(table.round().is_empty() && table.totals().is_empty());
    }
}

#[test]
fn threads_never_exceed_a_limit_and_leave_nothing() {
    let (table, running) = (&table(), &[(); 3].map(|()| AtomicU64::new(0)));
    // With few free rows in the front, the keys keep moving between it and the back.
    let others = (1 << 40..(1 << 40) + 20_000).filter_map(|key| table.take(&want(key, 1, 1)).ok());
    let others = Vec::from_iter(others.map(|(slot, _)| slot));
    let (kept, rest) = others.split_at(900);
    rest.iter().for_each(|slot| table.release(*slot));
    std::thread::scope(|scope| {
        for seed in 0..6 {
            scope.spawn(move || {
                let mut random = Random(seed);
                for round in 0..200_000 {
                    // New keys keep coming, so that rows are claimed concurrently too.
                    let key = random.below(4);
                    let Ok((slot, _)) =
                        table.take(&want(if key == 3 { round + 3 } else { key }, 1, 2))
                    else {
                        continue;
                    };
                    if let Some(count) = running.get(usize::try_from(key).unwrap()) {
                        assert!(count.fetch_add(1, SeqCst) < 2);
                        count.fetch_sub(1, SeqCst);
                    }
                    table.release(slot);
                }
            });
        }
        scope.spawn(|| {
            (0..2_000).for_each(|_| {
                table
                    .round()
                    .into_iter()
                    .for_each(|id| _ = table.publish(id))
            })
        });
    });
    kept.iter().for_each(|slot| table.release(*slot));
    assert_eq!(table.totals().values().sum::<u64>(), 0);
}
