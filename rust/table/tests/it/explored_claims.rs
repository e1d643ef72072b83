//! Explores claims under every interleaving: a key never has two live rows, a row never serves two
//! keys, and a claimer killed at any step blocks no other.

use crate::common::{SECOND_NS, START, key, sub, window};
use crate::explore::Program;
use crate::explore::table::{
    ADMITTED, DENIED, FAILED_OPEN, Found, KILLED, World, busy, charge_one, heads, killed_at_claim,
    live_rows, one_row_per_key, use_up, with_fault,
};
use gabion_admit::Plan;
use gabion_rule::{ClusterTime, Sliding};
use gabion_table::{Fault, Geometry};

const LIMIT: u64 = 2;
const NOW: ClusterTime = START.saturating_add(5 * SECOND_NS);

/// A window of a minute, so that a claim can become abandoned within it.
fn minute() -> Plan {
    window(2, 60 * SECOND_NS, 60 * SECOND_NS, Sliding::Live)
}

/// How a claim scenario is set up.
#[derive(Clone)]
struct Case {
    ways: usize,
    sets: u64,
    /// Keys of the workers, one hit each.
    workers: Vec<u64>,
    /// Keys that held the rows a window ago.
    dead: Vec<u64>,
    /// Another worker visits all rows meanwhile.
    scrub: bool,
    /// Bound on interruptions, where all interleavings are too many.
    preemptions: Option<u32>,
    states: u64,
}

impl Case {
    fn new(ways: usize, sets: u64, workers: &[u64]) -> Case {
        Case {
            ways,
            sets,
            workers: workers.to_vec(),
            dead: Vec::new(),
            scrub: false,
            preemptions: None,
            states: 20_000_000,
        }
    }

    fn explore(self) -> Found {
        let name = format!("{} x {} rows, {:?}", self.sets, self.ways, self.workers);
        let geometry = Geometry {
            ways: self.ways,
            sets: self.sets,
        };
        let mut world = World::new(&name, &[sub(1, minute())], geometry).states(self.states);
        for n in &self.dead {
            world = world.after_hit(key(*n), NOW - 3_600 * SECOND_NS);
        }
        let mut keys = self.workers.clone();
        keys.sort_unstable();
        keys.dedup();
        for n in &keys {
            let count = self.workers.iter().filter(|w| *w == n).count();
            world = world.hitters(count, key(*n), NOW);
        }
        if self.scrub {
            let table = world.handle();
            let program = Program::new("scrub").then("scrub", move || {
                table.scrub(&mut 0, 8, NOW, &mut |_| ());
                vec![ADMITTED]
            });
            world = world.workers(1, program);
        }
        if let Some(most) = self.preemptions {
            world = world.preemptions(most);
        }
        let mut of_worker = self.workers.clone();
        of_worker.sort_unstable();
        let rows = self.ways * usize::try_from(self.sets).expect("small");
        world.search(move |table, view| {
            one_row_per_key(table)?;
            let mut all = view.outcomes.iter().flat_map(|o| o.iter());
            if all.any(|o| o[0] == FAILED_OPEN) && rows >= view.done.len() {
                return Err("failed open though there is room".to_owned());
            }
            // Survivors find every key as it should be, now and when a claim has become stale.
            for n in &keys {
                let of_key = of_worker
                    .iter()
                    .zip(&view.outcomes)
                    .filter(|(k, _)| *k == n);
                let codes: Vec<u64> = of_key.flat_map(|(_, o)| o.iter().map(|o| o[0])).collect();
                let used = codes.iter().filter(|c| **c == ADMITTED).count() as u64;
                if codes.contains(&DENIED) && used + busy(view) < LIMIT {
                    return Err(format!("key {n} denied with {used} used"));
                }
                let mut left = 0;
                // Every row may hold an unfinished claim; the rows become available once the claims
                // are stale.
                let now = (rows > view.done.len()).then_some(0);
                for wait_ns in now.into_iter().chain([10 * SECOND_NS]) {
                    left += use_up(table, 0, key(*n), NOW + wait_ns)?;
                    check_key(*n, used, left, busy(view))?;
                }
            }
            one_row_per_key(table)
        })
    }
}

fn check_key(n: u64, used: u64, left: u64, busy: u64) -> Result<(), String> {
    if used + left > LIMIT {
        return Err(format!("key {n}: {used} used and {left} more admitted"));
    }
    if used + left + busy < LIMIT {
        return Err(format!("key {n}: {used} used, only {left} left"));
    }
    Ok(())
}

#[test]
fn two_claimers_of_one_key_share_a_row() {
    Case::new(2, 1, &[1, 1]).explore().holds();
    Case::new(1, 2, &[1, 1]).explore().holds();
    Case::new(3, 1, &[1, 1]).explore().holds();
    Case::new(2, 2, &[1, 1]).explore().holds();
}

#[test]
fn claimers_of_two_keys_get_a_row_each() {
    Case::new(2, 1, &[1, 2]).explore().holds();
    Case::new(3, 1, &[1, 2]).explore().holds();
    Case::new(2, 2, &[1, 2]).explore().holds();
}

#[test]
fn claimers_reuse_dead_rows() {
    for (workers, dead) in [
        (vec![1, 1], vec![8, 9]),
        (vec![1, 2], vec![8, 9]),
        (vec![1, 1], vec![1]),
    ] {
        let case = Case {
            dead,
            ..Case::new(2, 1, &workers)
        };
        case.explore().holds();
    }
}

fn against_a_scrub(workers: &[u64], dead: &[u64]) -> Found {
    let case = Case::new(2, 1, workers);
    Case {
        dead: dead.to_vec(),
        scrub: true,
        ..case
    }
    .explore()
}

#[test]
fn a_scrub_that_frees_dead_rows_takes_none_from_a_claimer() {
    against_a_scrub(&[1], &[1, 9]).holds();
    against_a_scrub(&[1], &[9]).holds();
}

#[test]
#[ignore = "slow tier"]
fn a_scrub_that_frees_dead_rows_takes_none_from_two_claimers() {
    against_a_scrub(&[1, 1], &[1]).holds();
    against_a_scrub(&[1, 2], &[1, 2]).holds();
}

/// A claimer of key 1 stops halfway for longer than a claim may take; workers take its row, the
/// only one, for key 2; then it goes on.
fn takeover(workers: usize, preemptions: Option<u32>) -> Found {
    let name = format!("takeover by {workers}");
    let mut world = World::new(&name, &[sub(1, minute())], Geometry { ways: 1, sets: 1 });
    if let Some(most) = preemptions {
        world = world.preemptions(most);
    }
    let table = world.handle();
    let heads = heads(&world.table);
    let slow = Program::new("slow claimer").then("decide", move || {
        // It may claim the fresh row; a second claim would be an eviction.
        let decide = || charge_one(&table, 0, key(1), 1, NOW);
        vec![killed_at_claim(&heads, decide).unwrap_or(KILLED)]
    });
    world = world.workers(1, slow);
    world
        .hitters(workers, key(2), NOW + 3 * SECOND_NS)
        .states(100_000_000)
        .search(move |table, view| {
            one_row_per_key(table)?;
            if let Some(row) = live_rows(table)
                .iter()
                .find(|r| r.key != key(1) && r.key != key(2))
            {
                return Err(format!("a row of nobody's key: {row:?}"));
            }
            let slow_had_it = view.outcomes[0].iter().any(|o| o[0] == ADMITTED);
            let used = view.outcomes[1..]
                .iter()
                .flat_map(|o| o.iter())
                .filter(|o| o[0] == ADMITTED);
            let used = used.count() as u64;
            if slow_had_it {
                // It was in time: key 2 came to a full set.
                return Ok(());
            }
            let left = use_up(table, 0, key(2), NOW + 30 * SECOND_NS)?;
            check_key(2, used, left, busy(view))
        })
}

#[test]
fn a_claim_that_was_left_is_taken_over_for_good() {
    takeover(1, None).holds();
}

#[test]
#[ignore = "slow tier"]
fn a_claim_that_was_left_is_taken_over_by_one_of_two() {
    takeover(2, Some(3)).holds();
}

#[test]
fn planted_takeover_keeps_generation_is_found() {
    with_fault(Fault::TakeoverKeepsGeneration, || takeover(1, None)).fails_with("key");
}

/// Three claimers have too many interleavings: all with a bounded number of interruptions.
fn three_claimers(rows: usize, workers: &[u64], preemptions: u32) -> Found {
    let case = Case::new(rows, 1, workers);
    Case {
        states: 100_000_000,
        preemptions: Some(preemptions),
        ..case
    }
    .explore()
}

#[test]
fn three_claimers_get_a_row_each_key_with_two_interruptions() {
    three_claimers(2, &[1, 1, 1], 2).holds();
    three_claimers(3, &[1, 1, 2], 2).holds();
}

#[test]
#[ignore = "slow tier"]
fn three_claimers_get_a_row_each_key_with_three_interruptions() {
    three_claimers(2, &[1, 1, 1], 3).holds();
    three_claimers(3, &[1, 1, 2], 3).holds();
}

#[test]
fn planted_faults_of_a_claim_are_found() {
    for (fault, symptom) in [
        (Fault::SkipRescan, "key"),
        (Fault::IgnoreFailedKill, "key"),
        (Fault::TagAfterLive, "key"),
        (Fault::LostTakeover, ""),
    ] {
        with_fault(fault, || Case::new(2, 1, &[1, 1]).explore()).fails_with(symptom);
    }
}
