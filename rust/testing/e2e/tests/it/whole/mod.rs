//! The oracle for whole requests. Seeded, overlapping requests go through every adapter of one
//! cluster, while its members reload, stop, upgrade and pause.
//!
//! The test is also the backend, so it knows which requests are in flight and how each ends. After
//! every step all members must come to show what an ideal limiter has: see [`ideal`].
//! `GABION_WHOLE_SEEDS=FIRST..END` runs other seeds.

pub(crate) mod backend;
mod config;
pub(crate) mod fleet;
mod ideal;
pub(crate) mod nginx;
mod run;

use gabion_testkit::wait::avoid_midnight;

// spec: slt-8, slt-11, slt-12, slt-13, slt-14, exa-16, pol-22
#[test]
fn no_slot_or_cost_is_lost_while_members_come_and_go() {
    let seeds = std::env::var("GABION_WHOLE_SEEDS").unwrap_or("1..2".into());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        avoid_midnight(600);
        println!("seed {seed}");
        run::Run::start(seed).play();
    }
}
