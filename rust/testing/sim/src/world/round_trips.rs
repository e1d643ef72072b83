//! How many round trips a request under several exact rules takes.

use super::World;
use super::parked::Call;
use crate::config::{MS, SECOND, WorldConfig};
use crate::swarm::fixed;

const ROUND_TRIP_NS: u64 = 150 * MS;

/// Six members in six regions, with an exact rule for each limit.
fn regions(limits: &[u32]) -> World {
    let rule = |limit: &u32| fixed(*limit, 3_600 * SECOND).exact();
    let mut config = WorldConfig::calm(1, 6, limits.iter().map(rule).collect());
    config.calm.delay_min_ns = ROUND_TRIP_NS / 2;
    config.calm.delay_max_ns = ROUND_TRIP_NS / 2;
    let mut world = World::new(config);
    world.parked.done = Some(Vec::new());
    world.sweeps = false;
    world.run_until(10 * SECOND);
    world
}

fn call(world: &mut World, member: usize, keys: &[u32]) {
    let charges = (0..).zip(keys).map(|(rule, key)| (rule, *key, 1)).collect();
    let response = None;
    world.call(member, Call { charges, response });
}

// spec: exa-7
#[test]
fn five_uncontended_rules_take_one() {
    let mut world = regions(&[1_000; 5]);
    for n in 0..60 {
        call(&mut world, n as usize % 6, &[n; 5]);
        world.run_for(50 * MS);
    }
    world.run_for(SECOND);
    let done = world.parked.done.take().expect("they are kept");
    assert_eq!((world.violation(), done.len()), (None, 60));
    for passage in done {
        let (answered_ns, is_admitted) = passage.answer.expect("it is done");
        let took_ns = answered_ns - passage.sent_ns;
        assert!(is_admitted && !passage.has_lapsed(), "{passage:?}");
        assert!(took_ns <= ROUND_TRIP_NS + 5 * MS, "{passage:?}");
    }
}

// spec: exa-7
#[test]
fn requests_that_each_get_one_of_two_last_hits_do_not_block_each_other() {
    for key in 0..20 {
        let mut world = regions(&[1, 1]);
        (0..6).for_each(|member| call(&mut world, member, &[key, key]));
        world.run_for(2 * SECOND);
        let done = world.parked.done.take().expect("they are kept");
        let admitted = done
            .iter()
            .filter(|passage| passage.answer.is_some_and(|a| a.1));
        assert_eq!((done.len(), admitted.count()), (6, 1), "key {key}");
    }
}
