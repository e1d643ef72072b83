//! Resetting one key unblocks it on every member, for good, and later hits count.

use gabion_sim::config::SECOND;
use gabion_sim::differential::Trial;
use gabion_sim::swarm::bucket;

use crate::one_limiter::{burst, cluster, every_algorithm};

fn used(trial: &mut Trial, after_s: u64, key: u32) -> [u64; 3] {
    trial.complete_operations();
    trial.run_for(after_s * SECOND);
    [0, 1, 2].map(|member| trial.world().used(member, 0, key))
}

#[test]
fn a_reset_survives_a_partition_reloads_and_a_rollout() {
    for rule in every_algorithm(12) {
        println!("{rule:?}");
        let trial = &mut cluster(3, 2, std::slice::from_ref(&rule));
        (0..3).for_each(|member| assert_eq!(burst(trial, member, 4), 4));
        trial.request(0, &[(0, 1, 12)]);
        assert_eq!(used(trial, 1, 0), [12; 3]);
        trial.partition(0b100, 7 * SECOND);
        assert!(trial.reset_key(0, 0, 0));
        assert_eq!(used(trial, 1, 0), [0, 0, 12]);
        assert_eq!(burst(trial, 0, 1) + burst(trial, 1, 2), 3);
        assert_eq!(used(trial, 9, 0), [3; 3]);
        trial.change_rule(0, rule);
        assert_eq!(used(trial, 2, 0), [3; 3]);
        assert_eq!(burst(trial, 1, 1) + burst(trial, 2, 1), 2);
        assert_eq!(used(trial, 1, 0), [5; 3]);
        trial.roll_out();
        assert_eq!(used(trial, 2, 0), [5; 3]);
        assert_eq!(burst(trial, 2, 20), 7);
        assert_eq!(used(trial, 1, 0), [12; 3]);
        assert!(trial.reset_key(1, 0, 0));
        assert_eq!((used(trial, 1, 0), used(trial, 0, 1)), ([0; 3], [12; 3]));
    }
}

#[test]
fn checkpoints_of_a_member_that_missed_the_reset_are_void() {
    let trial = &mut cluster(3, 2, &[bucket(1, SECOND, 60)]);
    assert_eq!(burst(trial, 0, 60), 60);
    trial.run_for(SECOND);
    trial.partition(0b100, 22 * SECOND);
    assert!(trial.reset_key(0, 0, 0));
    trial.run_for(20 * SECOND);
    // A reload publishes the row's debt as a checkpoint, two slots after the reset.
    trial.change_rule(0, bucket(1, SECOND, 60));
    assert!(used(trial, 1, 0)[2] > 30);
    assert_eq!(used(trial, 5, 0), [0; 3]);
}
