//! A cluster that has seen thousands of members behaves like a new one.

use gabion_sim::year::{Week, Year};

#[test]
fn thousands_of_past_members_cost_no_memory_catch_up_time_or_accuracy() {
    let year = Year {
        members: 6,
        weeks: 15,
        deployments_per_day: 8,
        tenants: 100,
        ..Year::default()
    };
    println!("{}", Week::HEADING);
    let outcome = year.run(|week| println!("{week}"));
    assert!(outcome.past_members > 4_096 + 300);
    assert!(outcome.misses().is_empty(), "{outcome}");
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
