//! An oracle for operations: two nginx and two gabiond behind Envoy go through reloads, resets,
//! restarts and upgrades, and every answer is compared with a textbook limiter's.
//! `docs/dev/operations-test.md` describes how to run it.
//!
//! A request goes only to a member that has heard of all earlier hits on its key, so it has one
//! right answer. After each step, all members must come to agree with the oracle. `ledger` lists
//! the few allowances, `plan` defines the steps, and `policy` defines the rules.
//!
//! The seed also draws the date on the members' clocks. Most runs start seconds before the end of a
//! token bucket's epoch or slot, a day, a month or a year.

mod background;
mod client;
mod cluster;
mod config;
mod control_plane;
mod ledger;
pub(crate) mod plan;
mod policy;
mod run;
mod start;

use cluster::Build;
use gabion_envoy_e2e::doors::Programs;
use plan::{Plan, Random};
use run::Run;

/// The build that the members start with.
#[derive(Clone, Copy)]
enum Release {
    Last,
    Current,
}

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect(variable))
}

/// Runs the plan in `OPERATIONS_PLAN`, or else the one that `draw` makes of the seed.
fn check(tenants: u64, from: Release, draw: fn(&mut Random) -> String) {
    let programs = Programs::find().unwrap();
    let seed = number("OPERATIONS_SEED", 1);
    let mut random = Random(seed);
    let drawn = draw(&mut random);
    let text = std::env::var("OPERATIONS_PLAN").unwrap_or(drawn.clone());
    // The tests of one seed start at different dates.
    let salt = drawn.len() as u64 * 8 + from as u64;
    let (drawn_s, occasion) = start::draw(&mut Random(random.0 ^ salt));
    println!("the seed starts the run at {drawn_s}, {occasion}");
    let start_s = number("OPERATIONS_START", drawn_s);
    let plan: Plan = text.parse().unwrap();
    let first = match from {
        Release::Current => Build::current(&programs),
        Release::Last => Build::last_release(),
    };
    let tenants = number("OPERATIONS_TENANTS", tenants);
    let settings = format!(
        "OPERATIONS_SEED={seed} OPERATIONS_START={start_s} OPERATIONS_TENANTS={tenants} \
         OPERATIONS_PLAN='{text}'"
    );
    println!("{settings}");
    let mut run = Run::start(programs, &first, tenants, seed, start_s).unwrap();
    if let Err(error) = run.follow(&plan) {
        let history = run.describe_failure();
        panic!("{history}\n{settings}\nFAILED: {error}");
    }
}

#[test]
fn operations_leave_every_count_as_an_ideal_limiter_has_it() {
    check(200, Release::Current, plan::everything);
}

/// Runs that take minutes or need the last release; `tools/operations-test` starts them.
mod full_run {
    use super::{Release, check, plan};

    #[test]
    #[ignore = "run by tools/operations-test"]
    fn with_50_000_tenants() {
        check(50_000, Release::Current, plan::at_scale);
    }

    #[test]
    #[ignore = "run by tools/operations-test"]
    fn from_the_last_release() {
        check(200, Release::Last, plan::upgrade);
    }

    #[test]
    #[ignore = "run by tools/operations-test"]
    fn from_the_last_release_halfway_and_back() {
        check(200, Release::Last, |random| plan::rollback(random, 1));
    }

    #[test]
    #[ignore = "run by tools/operations-test"]
    fn from_the_last_release_and_back() {
        check(200, Release::Last, |random| plan::rollback(random, 0));
    }
}
