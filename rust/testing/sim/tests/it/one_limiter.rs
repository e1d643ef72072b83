//! A cluster answers like a single limiter: named cases, each checked by the oracle.

use gabion_oracle::{Kind, Summary};
use gabion_rule::Sliding;
use gabion_sim::config::{MS, Plant, SECOND, SimRule, WorldConfig};
use gabion_sim::differential::{Trial, Workload};
use gabion_sim::rng::Rng;
use gabion_sim::swarm::{bucket, fixed, sliding};

const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;

fn config(members: usize, delay_ms: u64, rules: &[SimRule]) -> WorldConfig {
    let mut config = WorldConfig::calm(1, members, rules.to_vec());
    (config.calm.delay_min_ns, config.calm.delay_max_ns) = (delay_ms * MS, delay_ms * MS);
    config
}

pub(crate) fn cluster(members: usize, delay_ms: u64, rules: &[SimRule]) -> Trial {
    Trial::new(config(members, delay_ms, rules))
}

pub(crate) fn every_algorithm(limit: u32) -> [SimRule; 5] {
    let window = |kind| sliding(limit, 10 * MINUTE, 5 * MINUTE, kind);
    [
        fixed(limit, 10 * MINUTE),
        window(Sliding::Live),
        window(Sliding::Strict),
        window(Sliding::Weighted),
        bucket(1, MINUTE, limit),
    ]
}

/// Sends `count` requests for one key at once; returns how many were admitted.
pub(crate) fn burst(trial: &mut Trial, member: usize, count: usize) -> usize {
    (0..count)
        .filter(|_| trial.request(member, &[(0, 0, 1)]))
        .count()
}

#[track_caller]
pub(crate) fn verified(trial: Trial) -> Summary {
    let summary = trial.finish();
    println!("{summary}");
    assert_eq!(summary.findings.first(), None);
    summary
}

#[test]
fn a_bucket_holds_its_rate_when_all_members_are_asked_at_once() {
    let mut trial = cluster(8, 2, &[bucket(10, SECOND, 20)]);
    for _ in 0..150 {
        for member in 0..8 {
            burst(&mut trial, member, 1);
        }
        trial.run_for(100 * MS);
    }
    let summary = verified(trial);
    assert_eq!(summary.ideal, 169);
    // All eight may take the last token.
    assert!((168..=169 + 7).contains(&summary.admitted));
}

#[test]
fn a_bucket_is_within_two_percent_at_ten_times_its_rate_over_slow_links() {
    let mut trial = cluster(8, 40, &[bucket(10, SECOND, 10)]);
    let mut rng = Rng::new(1);
    for _ in 0..6_000 {
        burst(&mut trial, rng.index(8), 1);
        trial.run_for(rng.exponential(10 * MS));
    }
    let summary = verified(trial);
    assert!(summary.admitted.abs_diff(summary.ideal) * 50 <= summary.ideal);
}

#[test]
fn a_bucket_emptied_at_one_member_is_empty_at_another() {
    for start_s in (0..70).step_by(7) {
        let mut trial = cluster(2, 2, &[bucket(10, MINUTE, 10)]);
        trial.run_for(start_s * SECOND);
        burst(&mut trial, 0, 20);
        trial.run_for(700 * MS);
        burst(&mut trial, 1, 20);
        assert_eq!(verified(trial).admitted, 10);
    }
}

#[test]
fn a_bucket_that_refilled_within_one_slot_is_still_empty_at_another_member() {
    let mut trial = cluster(2, 2, &[bucket(1, SECOND, 1_000)]);
    burst(&mut trial, 0, 1);
    trial.run_for(30 * SECOND);
    assert_eq!(burst(&mut trial, 0, 1_100), 1_000);
    trial.run_for(100 * MS);
    assert_eq!(burst(&mut trial, 1, 100), 0);
    verified(trial);
}

#[test]
fn a_client_under_its_rate_keeps_its_burst_after_a_partition() {
    for after_heal in [2, 8, 16, 32] {
        let mut trial = cluster(3, 2, &[bucket(10, SECOND, 50)]);
        trial.partition(0b001, 13 * SECOND);
        for tick in 0..104 + after_heal {
            burst(&mut trial, tick % 3, 1);
            trial.run_for(125 * MS);
        }
        burst(&mut trial, 0, 40);
        let summary = verified(trial);
        assert_eq!(summary.admitted, summary.requests);
    }
}

#[test]
fn an_exhausted_bucket_stays_exhausted_when_tightened() {
    for (rate, depth) in [(2, 10), (9, 10), (10, 3), (1, 2)] {
        let mut trial = cluster(3, 2, &[bucket(10, MINUTE, 10)]);
        burst(&mut trial, 0, 20);
        trial.run_for(SECOND);
        trial.change_rule(0, bucket(rate, MINUTE, depth));
        trial.complete_operations();
        for member in 0..3 {
            burst(&mut trial, member, 20);
            trial.run_for(SECOND);
        }
        assert_eq!(verified(trial).admitted, 10);
    }
}

#[test]
fn the_bound_of_a_bucket_covers_a_long_partition() {
    let mut trial = cluster(2, 2, &[bucket(10, SECOND, 5)]);
    trial.partition(0b01, 30 * SECOND);
    for tick in 0..2_000 {
        burst(&mut trial, tick % 2, 1);
        trial.run_for(20 * MS);
    }
    let summary = verified(trial);
    // Each side refills on its own for 30 s.
    assert!(summary.peak_excess >= 300.0 && summary.bound_at_peak <= 400);
}

#[test]
fn an_idle_bucket_reports_one_hit_for_each_peer() {
    let trial = cluster(3, 2, &[bucket(1_000, SECOND, 100)]);
    let member = trial.world().member(0);
    let bounds = member.node.bounds(member.now(trial.world().now_ns()));
    assert_eq!(bounds.rules[0].bound_hits, 2);
}

#[test]
fn a_rollout_keeps_every_quota() {
    const KEYS: u32 = 5_000;
    for rule in every_algorithm(5) {
        let mut trial = Trial::new(WorldConfig {
            table_bytes: 4 << 20,
            ..config(3, 2, &[rule])
        });
        for key in 0..KEYS {
            trial.request(key as usize % 3, &[(0, key, 5)]);
        }
        trial.roll_out();
        trial.complete_operations();
        for key in 0..KEYS {
            trial.request(key as usize % 3, &[(0, key, 1)]);
        }
        assert_eq!(verified(trial).admitted, u64::from(KEYS));
    }
}

#[test]
fn a_newcomer_with_a_wrong_clock_frees_no_quota() {
    let errors = [5 * SECOND, 10 * MINUTE, HOUR, 365 * 24 * HOUR].map(|ns| ns as i64);
    for error_ns in errors.into_iter().flat_map(|ns| [ns, -ns]) {
        for rule in every_algorithm(10) {
            let mut trial = cluster(2, 2, &[rule]);
            burst(&mut trial, 0, 10);
            trial.replace(1, error_ns);
            for tick in 0..100 {
                trial.run_for(100 * MS);
                burst(&mut trial, tick % 2, 1);
            }
            assert_eq!(verified(trial).admitted, 10);
        }
    }
}

// The newcomer asks a peer for all digests when it joins, and again after its clock step. New keys
// meanwhile outnumber the counts that the peers offered, so it takes no second snapshot.
// spec: time-5
#[test]
fn a_newcomer_fetches_the_counts_that_its_wrong_clock_rejected() {
    let short = sliding(10, 2 * MINUTE, MINUTE, Sliding::Live);
    let rules = [short, fixed(10, 30 * 24 * HOUR)];
    let mut trial = cluster(3, 2, &rules);
    burst(&mut trial, 0, 3);
    burst(&mut trial, 1, 4);
    trial.run_for(SECOND);
    trial.replace_unprobed(2, HOUR.cast_signed());
    // The first snapshot is over, and the step is yet to come.
    trial.run_for(50 * MS);
    for key in 0..10 {
        trial.request(0, &[(1, key, 1)]);
    }
    trial.run_for(300 * MS);
    assert_eq!(trial.world().known(2, 0, 0), 7);
}

#[test]
fn a_newcomer_with_a_wrong_clock_is_ready_with_the_counts_of_a_short_window() {
    assert_eq!(Workload::new(9_256).run().findings.first(), None);
}

#[test]
fn hits_before_a_clock_correction_create_no_debt() {
    let errors = [HOUR, 5 * SECOND, MINUTE, 10 * MINUTE, 365 * 24 * HOUR].map(|ns| ns as i64);
    for error_ns in errors.into_iter().flat_map(|ns| [ns, -ns]) {
        for rule in every_algorithm(100)
            .into_iter()
            .chain([bucket(1, SECOND, 100)])
        {
            let mut trial = cluster(3, 2, std::slice::from_ref(&rule));
            trial.replace_unprobed(1, error_ns);
            burst(&mut trial, 1, 1);
            trial.run_for(2 * SECOND);
            let first = burst(&mut trial, 1, 50);
            trial.run_for(SECOND);
            let second = burst(&mut trial, 0, 100);
            // The first hit may be lost with its timestamp, and one token may have refilled.
            assert!(
                first == 50 && (49..=51).contains(&second),
                "{error_ns} ns, {rule:?}: {first} and {second}"
            );
        }
    }
}

#[test]
fn remaining_follows_a_client_to_another_member() {
    for used in [160, 1] {
        for rule in every_algorithm(1_000) {
            let mut trial = cluster(3, 2, &[rule]);
            burst(&mut trial, 0, used);
            trial.run_for(SECOND);
            burst(&mut trial, 1, 1);
            verified(trial);
        }
    }
}

#[test]
fn the_bound_covers_members_with_different_key_secrets() {
    let mut trial = cluster(2, 2, &[fixed(100, HOUR)]);
    trial.change_secret(1);
    for tick in 0..300 {
        trial.run_for(20 * MS);
        burst(&mut trial, tick % 2, 1);
    }
    let summary = trial.finish();
    assert_eq!((summary.admitted, summary.bound_at_peak), (200, 100));
}

#[test]
fn the_bound_covers_a_burst_shorter_than_the_link_delay() {
    let mut trial = cluster(4, 10, &[fixed(10, HOUR)]);
    for _ in 0..10 {
        for member in 0..4 {
            burst(&mut trial, member, 1);
        }
        trial.run_for(2 * MS);
    }
    assert!(verified(trial).peak_excess >= 10.0);
}

#[test]
fn the_oracle_notices_a_member_that_does_not_replicate() {
    let mut trial = Trial::new(WorldConfig {
        plant: Plant::Unmarked,
        ..config(2, 2, &[fixed(100, HOUR)])
    });
    for tick in 0..200 {
        trial.run_for(10 * MS);
        burst(&mut trial, tick % 2, 1);
    }
    let summary = trial.finish();
    for kind in [Kind::Excess, Kind::RemainingTooHigh] {
        assert!(summary.of(kind).count() > 0, "{summary}");
    }
}

#[test]
fn a_rate_raised_by_restart_applies_from_then_on() {
    let mut trial = cluster(2, 2, &[bucket(6, MINUTE, 100)]);
    assert_eq!(burst(&mut trial, 0, 100), 100);
    trial.run_for(MINUTE);
    trial.roll_out_rule(0, bucket(60, MINUTE, 100));
    assert!((92..=94).contains(&trial.world().used(1, 0, 0)));
    // Members that start later must not take their own start for the change.
    trial.run_for(30 * SECOND);
    trial.roll_out();
    trial.complete_operations();
    assert!((36..=41).contains(&burst(&mut trial, 0, 100)));
    assert!(
        trial
            .finish()
            .findings
            .iter()
            .all(|finding| finding.kind != Kind::WrongDenial)
    );
}

#[test]
fn a_rate_that_is_raised_and_restored_keeps_what_it_refilled() {
    // The first bucket's slots are shorter than the raise, and the second's are longer.
    for (per_minute, size, step_ns) in [(60, 10, 10 * MS), (6, 100, SECOND)] {
        for (steps, hits_meanwhile) in [(20, 0), (20, 1), (60, 0), (60, 5), (200, 0), (200, 1)] {
            let usual = bucket(per_minute, MINUTE, size);
            let mut trial = cluster(2, 2, std::slice::from_ref(&usual));
            burst(&mut trial, 0, 100);
            trial.run_for(SECOND);
            trial.change_rule(0, bucket(10 * per_minute, MINUTE, size));
            trial.run_for(steps * step_ns);
            burst(&mut trial, 1, hits_meanwhile);
            trial.change_rule(0, usual);
            trial.run_for(2 * SECOND);
            burst(&mut trial, 0, 100);
            let summary = verified(trial);
            assert!(summary.admitted.abs_diff(summary.ideal) <= 1);
        }
    }
}

#[test]
fn hits_that_wait_for_the_flush_survive_a_change_of_burst() {
    assert_eq!(Workload::new(6_890).run().findings.first(), None);
}

#[test]
fn a_late_hit_is_not_added_to_a_debt_that_began_after_a_change_of_rate() {
    assert_eq!(Workload::new(9_216).run().findings.first(), None);
}

#[test]
fn a_small_burst_holds_in_a_bucket_whose_own_is_large() {
    for (seed, own) in (0..12).zip([7, 60, 6_000, 1_000_000].into_iter().cycle()) {
        let rng = &mut Rng::new(seed);
        let (members, small) = (rng.pick(&[2, 3, 5]), rng.pick(&[1, 6]));
        let mut trial =
            Trial::with_smaller_burst(config(members, 1, &[bucket(10, SECOND, own)]), small);
        // Pauses, in which the bucket refills, alternate with three times the rate.
        for _ in 0..3 {
            trial.run_for(rng.between(SECOND, 6 * SECOND));
            for tick in 0..60 {
                burst(&mut trial, tick % members, 1);
                trial.run_for(SECOND / 30);
            }
        }
        println!("seed {seed}: {members} members, burst {small} of {own}");
        let summary = verified(trial);
        assert!(summary.admitted.abs_diff(summary.ideal) * 5 <= summary.ideal);
    }
}
