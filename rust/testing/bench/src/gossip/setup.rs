//! Builds and drives the simulated clusters that the scenarios share.

use gabion_sim::World;
use gabion_sim::config::{MS, SECOND, WorldConfig};
use gabion_sim::network::{CALM, NetworkFault};
use gabion_sim::swarm::fixed;

use crate::BenchError;

const HOUR: u64 = 3_600 * SECOND;
/// The time by which all members have connected.
pub(super) const CONNECTED_NS: u64 = 3 * SECOND;
/// Timeout for simulated waits.
const TIMEOUT_NS: u64 = 120 * SECOND;
/// Polling interval of simulated waits.
const POLL_NS: u64 = 5 * MS;

/// A cluster with correct clocks and a constant link delay.
pub(super) fn world(seed: u64, members: usize, limit: u32, delay_us: u64) -> WorldConfig {
    let mut config = WorldConfig::calm(seed, members, vec![fixed(limit, HOUR)]);
    let delay_ns = delay_us * 1_000;
    config.calm = NetworkFault {
        delay_min_ns: delay_ns,
        delay_max_ns: delay_ns,
        ..CALM
    };
    config
}

/// Lets the members meet and uses `hits` of the key of [`lag_us`]. Hits on a key below half of its
/// limit may be batched, however small the limit.
pub(super) fn prime(world: &mut World, hits: u32) -> usize {
    world.run_until(CONNECTED_NS - SECOND);
    world.request(0, 0, 1, hits);
    world.run_until(CONNECTED_NS);
    hits as usize
}

/// Sends the `n`th hit of one key and returns the microseconds until every member knows it.
pub(super) fn lag_us(world: &mut World, members: usize, n: usize) -> Result<u64, BenchError> {
    let sent_ns = world.now_ns();
    let answer = world.request(n % members, 0, 1, 1);
    if !answer.is_some_and(|answer| answer.allowed()) {
        return Err(BenchError::Void("a hit was denied".to_owned()));
    }
    while !known_everywhere(world, members, 1, n as u64 + 1) {
        world.run_for(50_000);
        if world.now_ns() > sent_ns + TIMEOUT_NS {
            return Err(BenchError::Void("a hit never arrives".to_owned()));
        }
    }
    Ok((world.now_ns() - sent_ns) / 1_000)
}

/// Sizes tables for many rows, with production tunables.
pub(super) fn sized_for(mut config: WorldConfig, rows: u32) -> WorldConfig {
    config.node = gabion_node::Tunables::default();
    config.table_bytes = usize::try_from(rows).unwrap_or(usize::MAX) * 128 + (1 << 20);
    config.starve_ns = 0; // these scenarios measure latency
    config
}

pub(super) fn check(world: &World) -> Result<(), BenchError> {
    match world.violation() {
        None => Ok(()),
        Some(found) => Err(BenchError::Void(found.to_string())),
    }
}

/// Hits each key once at a member, `every_ns` apart.
pub(super) fn hit_each(
    world: &mut World,
    member: usize,
    keys: std::ops::Range<u32>,
    every_ns: u64,
) {
    for n in keys {
        world.request(member, 0, n, 1);
        world.run_for(every_ns);
    }
}

/// Whether every member knows at least `hits` hits of key `n`.
fn known_everywhere(world: &World, members: usize, n: u32, hits: u64) -> bool {
    (0..members).all(|member| world.known(member, 0, n) >= hits)
}

/// Runs until `members` know `wanted` hits of all `keys`, and returns that time.
pub(super) fn wait_known(
    world: &mut World,
    members: &[usize],
    keys: std::ops::Range<u32>,
    wanted: u64,
) -> Result<u64, BenchError> {
    let give_up = world.now_ns() + TIMEOUT_NS;
    for member in members {
        for n in keys.clone() {
            // Counts never fall, so keys can be awaited one at a time.
            while world.known(*member, 0, n) < wanted {
                world.run_for(POLL_NS);
                check(world)?;
                if world.now_ns() > give_up {
                    let why = format!("key {n} did not reach member {member}");
                    return Err(BenchError::Void(why));
                }
            }
        }
    }
    Ok(world.now_ns())
}
