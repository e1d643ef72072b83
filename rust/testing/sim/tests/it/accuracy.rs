//! Over-admission, replication lag and traffic.

use gabion_rule::ClusterTime;
use gabion_sim::World;
use gabion_sim::config::{Keys, Load, MS, SECOND, WorldConfig};
use gabion_sim::member::key;
use gabion_sim::network::CALM;
use gabion_sim::swarm::fixed;

const HOUR: u64 = 3_600 * SECOND;

/// Hits admitted in each of the first whole minutes, at a total of `per_second` requests.
fn minutes(members: usize, limit: u32, per_second: u64, minutes: u64) -> Vec<u64> {
    let mut config = WorldConfig::calm(7, members, vec![fixed(limit, 60 * SECOND)]);
    config.starve_ns = 0;
    let load = Load::poisson(
        Keys::One(1),
        SECOND / per_second,
        60 * SECOND..60 * (minutes + 1) * SECOND,
    );
    config.loads.push(load);
    let plan = config.rules[0].plan();
    let mut world = World::new(config);
    world.run_until(60 * (minutes + 1) * SECOND);
    assert_eq!(world.violation(), None);
    let first = plan.epoch_of(ClusterTime::from_nanos(gabion_sim::clock::WORLD_UNIX_NS)) + 1;
    (0..minutes)
        .map(|n| world.truth.epoch(0, key(0, 1), first + n).total())
        .collect()
}

#[test]
fn a_steady_overload_admits_the_limit_in_every_minute() {
    for (members, limit, per_second, count, expected) in [
        // 1 % over at four times the limit, 3 % at ten times.
        (3, 1_000, 4_000 / 60, 2, 990..=1_010),
        (8, 1_000, 4_000 / 60, 2, 990..=1_010),
        (3, 1_000, 10_000 / 60, 2, 990..=1_030),
        (8, 1_000, 10_000 / 60, 2, 990..=1_030),
        (3, 450, 10, 3, 446..=454),
        (3, 450, 20, 3, 446..=454),
    ] {
        let admitted = minutes(members, limit, per_second, count);
        let within = admitted.iter().all(|n| expected.contains(n));
        assert!(within, "{members} members, {per_second}/s: {admitted:?}");
    }
}

#[test]
fn ten_members_exceed_a_limit_of_5_by_at_most_one() {
    let mut world = World::new(WorldConfig::calm(3, 10, vec![fixed(5, HOUR)]));
    world.run_for(2 * SECOND);
    let mut admitted = 0;
    for n in 0..100 {
        admitted += usize::from(world.request(n % 10, 0, 1, 1).unwrap().allowed());
        world.run_for(20 * MS);
    }
    // An idle driver polls every 10 ms, so one hit may be in flight.
    assert!((5..=6).contains(&admitted), "{admitted}");
    world.run_for(SECOND);
    assert!((0..10).all(|member| !world.request(member, 0, 1, 1).unwrap().allowed()));
    assert!(world.settle(), "{:?}", world.violation());
}

#[test]
fn a_hot_row_reaches_10_members_in_10_milliseconds() {
    let mut world = World::new(WorldConfig::calm(5, 10, vec![fixed(100, 60 * SECOND)]));
    world.run_until(61 * SECOND);
    let mut lags_us = Vec::new();
    for n in 0..90usize {
        // Other members keep hitting too, so every driver is awake.
        assert!(world.request(n % 10, 0, 1, 1).unwrap().allowed());
        let sent_ns = world.now_ns();
        let wanted = u64::try_from(n).unwrap() + 1;
        while (0..10).any(|member| world.known(member, 0, 1) < wanted) {
            world.run_for(50_000);
            assert!(world.now_ns() < sent_ns + SECOND, "never arrives");
        }
        lags_us.push((world.now_ns() - sent_ns) / 1_000);
    }
    lags_us.sort_unstable();
    println!(
        "lag of a hot row over 10 members, us: p50 {} p99 {}",
        lags_us[45], lags_us[89]
    );
    // The second largest of 90 is above p98. The first hit finds the drivers idle.
    assert!(lags_us[88] <= 10_000, "{lags_us:?}");
}

#[test]
fn counts_converge_with_half_of_all_datagrams_lost() {
    let mut config = WorldConfig::calm(11, 5, vec![fixed(10_000, HOUR)]);
    config.calm = gabion_sim::network::NetworkFault {
        loss_ppm: 500_000,
        ..CALM
    };
    config.starve_ns = 0;
    config.settle_ns = 30 * SECOND;
    let load = Load::poisson(Keys::Zipf(50), 5 * MS, 0..10 * SECOND);
    config.loads.push(load);
    let mut world = World::new(config);
    world.run_until(10 * SECOND);
    assert!(world.settle(), "{}", world.violation().unwrap());
    let report = world.report();
    assert!(report.views_compared > 200, "{report:?}");
}

#[test]
fn twenty_thousand_new_keys_arrive_in_seconds_and_then_it_is_quiet() {
    let mut rule = fixed(100, HOUR);
    rule.cardinality = Some(40_000);
    let mut config = WorldConfig::calm(2, 3, vec![rule]);
    config.table_bytes = 16 << 20;
    config.starve_ns = 0;
    let mut world = World::new(config);
    world.run_for(2 * SECOND);
    for n in 0..20_000u32 {
        assert!(world.request(0, 0, n, 1).unwrap().allowed());
        if n % 20 == 0 {
            world.run_for(MS);
        }
    }
    world.run_for(4 * SECOND);
    let epoch = gabion_sim::clock::WORLD_UNIX_NS / HOUR;
    for member in 1..3 {
        let held = world.member(member);
        let missing = (0..20_000)
            .filter(|&n| held.remote(0, key(0, n), epoch) != 1)
            .count();
        assert_eq!(missing, 0, "of 20,000 at member {member}");
    }
    world.run_for(30 * SECOND);
    let before = world.report().bytes;
    world.run_for(60 * SECOND);
    let per_link = (world.report().bytes - before) / (60 * 6);
    assert!(
        per_link <= 200,
        "{per_link} bytes per second and link at rest"
    );
    assert_eq!(world.violation(), None);
}

/// Every member of a large mesh admits a hit, and must learn of all the others.
fn mesh(members: usize, seconds: u64) {
    let mut config = WorldConfig::calm(4, members, vec![fixed(1_000_000, HOUR)]);
    config.table_bytes = 64 << 10;
    config.node.dirty_log_entries = 1 << 10;
    config.starve_ns = 0;
    let mut world = World::new(config);
    world.run_for(4 * SECOND);
    for member in 0..members {
        let own = u32::try_from(member % 50).unwrap();
        assert!(world.request(member, 0, own, 1).unwrap().allowed());
    }
    world.run_for(seconds * SECOND);
    let epoch = gabion_sim::clock::WORLD_UNIX_NS / HOUR;
    for member in 0..members {
        let held = world.member(member);
        let all = |n| held.own(0, key(0, n), epoch) + held.remote(0, key(0, n), epoch);
        let sum: u64 = (0..50).map(all).sum();
        assert_eq!(
            sum,
            u64::try_from(members).unwrap(),
            "member {member} of {members}"
        );
    }
    let report = world.report();
    println!("{members} members: {report:?}");
    assert!(report.longest_bytes <= 1_200);
    assert_eq!(world.violation(), None);
}

#[test]
fn every_member_of_120_is_heard_by_all_within_frames_of_1200_bytes() {
    mesh(120, 5);
}

#[test]
#[ignore = "40 s of one core, and gigabytes: in the slow tier"]
fn every_member_of_500_is_heard_by_all() {
    mesh(500, 5);
}

/// Ten times the limit in 50 ms on 16 members, links of 0.5 ms: the limit is reached after 5 ms.
#[test]
fn a_burst_of_ten_times_the_limit_in_50_ms_admits_at_most_120_percent() {
    for seed in 1..=3 {
        let mut config = WorldConfig::calm(seed, 16, vec![fixed(1_000, HOUR)]);
        (config.calm.delay_min_ns, config.calm.delay_max_ns) = (500_000, 500_000);
        let load = Load::poisson(Keys::One(1), 5_000, 3 * SECOND..3 * SECOND + 50 * MS);
        config.loads.push(load);
        let plan = config.rules[0].plan();
        let mut world = World::new(config);
        world.run_until(4 * SECOND);
        assert_eq!(world.violation(), None);
        let epoch = plan.epoch_of(ClusterTime::from_nanos(gabion_sim::clock::WORLD_UNIX_NS));
        let admitted = world.truth.epoch(0, key(0, 1), epoch).total();
        println!("seed {seed}: {admitted} of 1000");
        assert!(
            (1_000..=1_200).contains(&admitted),
            "seed {seed}: {admitted}"
        );
    }
}
