//! A short run of the campaign for requests in flight.

use gabion_sim::in_flight::{Tally, describe, run};

// spec: slt-9, slt-11, slt-12
#[test]
fn every_cost_is_charged_once_unless_a_member_crashes() {
    let mut sum = Tally::default();
    // In the last three, a lease returns to a member that has passed it on, an heir crashes after
    // its answer was lost, and an heir's leave message is lost.
    for seed in (0..60).chain([683, 3_804, 5_352]) {
        let judged = run(seed);
        sum.add(judged.unwrap_or_else(|found| panic!("seed {seed}: {found}\n{}", describe(seed))));
    }
    assert!(
        sum.charged > 1_000 && sum.moved > 100 && sum.lost > 0,
        "{sum}"
    );
}
