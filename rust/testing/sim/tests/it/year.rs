//! A cluster that has seen thousands of members behaves like a new one.

use gabion_sim::config::{MS, SECOND};
use gabion_sim::rng::Rng;
use gabion_sim::swarm::{bucket, fixed};
use gabion_sim::year::{Week, Year};

use crate::one_limiter::{burst, cluster, verified};

const DAY: u64 = 86_400 * SECOND;

#[test]
fn thousands_of_past_members_leave_answers_right_and_costs_flat() {
    let year = Year {
        members: 6,
        weeks: 28,
        deployments_per_day: 4,
        tenants: 50,
        ..Year::default()
    };
    println!("{}", Week::HEADING);
    let outcome = year.run(|week| println!("{week}"));
    assert!(outcome.past_members > 4_096 + 300);
    assert!(outcome.faults().is_empty(), "{outcome}");
}

#[test]
fn a_seed_reproduces_its_deployments() {
    let year = Year {
        members: 4,
        weeks: 1,
        tenants: 10,
        ..Year::default()
    };
    let outcome = year.run(|_| {});
    assert_eq!(outcome, year.run(|_| {}));
    assert_ne!(outcome, Year { seed: 2, ..year }.run(|_| {}));
}

#[test]
fn a_member_that_was_cut_off_and_retired_shares_again() {
    let rules = [fixed(1_000, 365 * DAY), bucket(1_000, 30 * DAY, 1_000)];
    for (seed, rule) in (0..8).zip(rules.iter().cycle()) {
        let rng = &mut Rng::new(seed);
        let members = rng.pick(&[3, 4, 5]);
        let absent = rng.index(members);
        println!("seed {seed}: member {absent} of {members}, {rule:?}");
        let mut trial = cluster(members, 1, std::slice::from_ref(rule));
        let mut admitted: usize = (0..members).map(|at| burst(&mut trial, at, 50)).sum();
        trial.run_for(SECOND);
        trial.cut_off(absent);
        // After a roll-out, no member is left that knew the absent one.
        for member in (0..2 * members).map(|n| n % members) {
            if member != absent {
                trial.replace(member, 0);
                trial.complete_operations();
                admitted += burst(&mut trial, member, 20);
                trial.run_for(rng.between(100 * MS, 10 * SECOND));
            }
        }
        trial.run_for(rng.pick(&[10, 200]) * SECOND);
        let retired = trial.world().member(absent).node.origin();
        trial.let_back(absent);
        assert_ne!(trial.world().member(absent).node.origin(), retired);
        admitted += burst(&mut trial, absent, 400);
        trial.run_for(11 * SECOND);
        admitted += burst(&mut trial, (absent + 1) % members, 1_000);
        assert_eq!(admitted, 1_000);
        verified(trial);
    }
}
