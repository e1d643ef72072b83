//! `pace: exact`: the first seeds of the campaign, its injected bugs, and scripted cases.

use gabion_sim::config::{Fault, Keys, Load, MS, SECOND, SimRule, WorldConfig};
use gabion_sim::exact::{Bug, Tally, run};
use gabion_sim::swarm::{bucket, fixed};
use gabion_sim::{World, scenario};
use gabion_wire::Message;

const HOUR: u64 = 3_600 * SECOND;

#[test]
fn a_cluster_answers_as_one_limiter() {
    let mut sum = Tally::default();
    // In the last, a slower clock dates a response in the window before its grant.
    for seed in (0..200).chain([9_721]) {
        match run(seed, None) {
            Ok(tally) => sum.add(&tally),
            Err(found) => panic!("{found}\n  replay: ./tools/sim --exact --replay {seed}"),
        }
    }
    let excused: u64 = sum.excused.values().sum();
    assert!(sum.strict > 10 * excused && sum.strict_runs > 60, "{sum}");
    assert!(sum.lapsed > 0 && sum.parked > 10 * sum.lapsed, "{sum}");
}

// spec: exa-3
#[test]
fn a_join_beside_another_join_or_a_leave_causes_no_lapse() {
    // In 5,822 a member leaves while a new channel opens. In the others, two members join, and the
    // first ignores the second until its discovery lists it.
    for seed in [4_022, 4_756, 5_512, 5_822, 9_886] {
        let lapsed = run(seed, None).map(|tally| tally.lapsed);
        assert_eq!(lapsed, Ok(0), "./tools/sim --exact --replay {seed}");
    }
}

#[test]
fn each_injected_bug_is_found_by_its_checker() {
    for &(bug, name, checkers) in Bug::ALL {
        let mut found = (0..2_000).filter_map(|seed| run(seed, Some(bug)).err());
        assert!(found.any(|v| checkers.contains(&v.checker)), "{name}");
    }
}

#[test]
fn a_seed_determines_its_run() {
    (0..5).for_each(|seed| assert_eq!(run(seed, None), run(seed, None)));
}

/// Eight members, and 64 requests for one key at the same moment.
fn burst(rule: SimRule) -> World {
    let mut world = World::new(WorldConfig::calm(1, 8, vec![rule]));
    world.run_until(3 * SECOND);
    for n in 0..64 {
        world.request(n % 8, 0, 1, 1);
    }
    world.run_for(SECOND);
    assert_eq!((world.violation(), world.report().requests), (None, 64));
    world
}

#[test]
fn five_attempts_means_five() {
    for rule in [fixed(5, HOUR), bucket(5, HOUR, 5)] {
        assert_eq!(burst(rule.clone()).report().admitted, 40);
        assert_eq!(burst(rule.exact()).report().admitted, 5);
    }
}

#[test]
fn a_flood_on_an_exhausted_key_sends_no_ask() {
    let asks = |world: &World| {
        let frames = world.captured().iter();
        let frames = frames.map(|(.., bytes)| gabion_wire::decode(bytes).unwrap());
        let messages =
            frames
                .flat_map(|frame| frame.sections())
                .flat_map(|section| match section {
                    gabion_wire::Section::Grants(segment) => segment.messages,
                    _ => Vec::new(),
                });
        messages
            .filter(|m| matches!(m, Message::Ask { .. }))
            .count()
    };
    for rule in [fixed(5, HOUR), bucket(5, HOUR, 5)] {
        let mut world = burst(rule.exact());
        world.capture(usize::MAX);
        for n in 0..4_000 {
            assert!(!world.request(n % 8, 0, 1, 1).unwrap().allowed());
            world.run_for(MS);
        }
        assert_eq!(asks(&world), 0);
        (0..8).for_each(|member| assert_eq!(world.request(member, 0, 2, 1), None));
        world.run_for(SECOND);
        assert_eq!(asks(&world), 7, "all but the owner ask for a fresh key");
    }
}

#[test]
fn a_dead_owner_causes_lapses_for_less_than_a_second() {
    let mut config = WorldConfig::calm(1, 4, vec![fixed(1_000, HOUR).exact()]);
    let crash = Fault::Restart {
        member: 0,
        down_ns: HOUR,
        moves: false,
        wall_error_ns: 0,
    };
    config.faults.push((3 * SECOND, crash));
    let load = Load::poisson(Keys::Uniform(50), 5 * MS, 2 * SECOND..8 * SECOND);
    config.loads.push(load);
    let mut world = World::new(scenario::parse("".as_ref(), &scenario::text(&config)).unwrap());
    world.run_until(9 * SECOND);
    let lapses = world.lapses_ns().unwrap();
    assert!(
        *lapses.start() > 2_999 * MS && *lapses.end() < 4 * SECOND,
        "{lapses:?}"
    );
    assert_eq!((world.violation(), world.report().denied), (None, 0));
}

// spec: exa-3
#[test]
fn members_that_start_beside_a_silent_peer_have_an_owner_before_they_are_ready() {
    let mut world = World::new(WorldConfig::calm(1, 3, vec![fixed(5, HOUR).exact()]));
    world.apply(Fault::Partition { side: 1 << 2 });
    world.run_until(3 * SECOND);
    for n in 0..16 {
        world.request(n % 2, 0, 1, 1);
    }
    world.run_for(SECOND);
    assert_eq!((world.lapses_ns(), world.report().admitted), (None, 5));
}
