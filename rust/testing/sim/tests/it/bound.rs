//! Compares the reported bound with the actual over-admission.

use gabion_rule::ClusterTime;
use gabion_sim::World;
use gabion_sim::config::{Keys, Load, MS, Plant, SECOND, WorldConfig};
use gabion_sim::member::key;
use gabion_sim::swarm::fixed;

/// The largest bound that any member reports now.
fn reported(world: &World) -> u64 {
    let bound = |index: usize| {
        let member = world.member(index);
        let bounds = member.node.bounds(member.now(world.now_ns()));
        bounds.rules.first().map_or(0, |rule| rule.bound_hits)
    };
    (0..world.members()).map(bound).max().unwrap_or(0)
}

/// The excess and the highest reported bound in the third minute, at `per_second` requests.
fn minute(members: usize, limit: u32, per_second: u64) -> (u64, u64) {
    let mut config = WorldConfig::calm(9, members, vec![fixed(limit, 60 * SECOND)]);
    config.starve_ns = 0;
    let load = Load::poisson(Keys::One(1), SECOND / per_second, 50 * SECOND..180 * SECOND);
    config.loads.push(load);
    let plan = config.rules[0].plan();
    let mut world = World::new(config);
    let epoch = plan.epoch_of(ClusterTime::from_nanos(gabion_sim::clock::WORLD_UNIX_NS)) + 2;
    world.run_until(120 * SECOND);
    let mut most = 0;
    while world.now_ns() < 179 * SECOND && world.truth.epoch(0, key(0, 1), epoch).total() == 0 {
        world.run_for(50 * MS);
    }
    while world.now_ns() < 180 * SECOND {
        most = most.max(reported(&world));
        world.run_for(100 * MS);
    }
    assert_eq!(world.violation(), None);
    let admitted = world.truth.epoch(0, key(0, 1), epoch).total();
    (admitted.saturating_sub(u64::from(limit)), most)
}

#[test]
fn the_excess_over_450_is_within_the_reported_bound() {
    for per_second in [10, 20] {
        let (over, reported) = minute(3, 450, per_second);
        println!("3 members, 450/min at {per_second} r/s: {over} over, {reported} reported");
        assert!(
            over <= reported && (2..=12).contains(&reported),
            "{over} {reported}"
        );
    }
}

#[test]
fn the_excess_at_ten_times_the_limit_is_within_the_reported_bound() {
    let (over, reported) = minute(8, 1_000, 167);
    println!("8 members, 1,000/min at 167 r/s: {over} over, {reported} reported");
    assert!(
        over <= reported && (7..=60).contains(&reported),
        "{over} {reported}"
    );
}

#[test]
fn ten_idle_members_report_a_bound_of_one_hit_per_peer() {
    let mut world = World::new(WorldConfig::calm(3, 10, vec![fixed(5, 3_600 * SECOND)]));
    world.run_for(6 * SECOND);
    assert_eq!(reported(&world), 9);
    let mut admitted = 0;
    for n in 0..40 {
        let answer = world.request(n % 10, 0, 1, 1);
        admitted += u64::from(answer.is_some_and(|answer| answer.allowed()));
        world.run_for(20 * MS);
    }
    assert!(
        admitted >= 5 && admitted - 5 <= reported(&world),
        "{admitted}"
    );
    assert_eq!(world.violation(), None);
}

// Four clocks are tied and wait for a silent fifth member. Meanwhile the slowest drops a peer's
// hits as future, and then enters their epoch. spec: time-5, time-8
#[test]
fn hits_dropped_while_a_starting_cluster_is_tied_are_outside_the_bound() {
    if let Err(found) = gabion_sim::run::run_seed(9977, Plant::None) {
        panic!("{found}");
    }
}
