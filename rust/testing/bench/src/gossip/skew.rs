//! Over-admission with clocks that differ by seconds and members that start in any order.
//!
//! The same burst and steady load run with correct and with skewed clocks, so the difference is the
//! cost of skew. The load starts after all members have connected.

use gabion_rule::ClusterTime;
use gabion_sim::World;
use gabion_sim::clock::{ClockFault, WORLD_UNIX_NS};
use gabion_sim::config::{Fault, Keys, Load, MS, SECOND, WorldConfig};
use gabion_sim::member::key;
use gabion_sim::rng::Rng;
use gabion_sim::swarm::fixed;

use super::Scenario;
use super::setup;
use crate::BenchError;
use crate::report::{Bar, Figure};

/// All members start before this time.
const STARTED_NS: u64 = 5 * SECOND;
/// Between the last start and the load.
const MEET_NS: u64 = 3 * SECOND;
/// Window of the steady load.
const WINDOW_NS: u64 = 10 * SECOND;
/// How many times the limit the steady load offers, and in how many windows.
const STEADY_OFFERED: u64 = 4;
const STEADY_WINDOWS: u64 = 3;

/// One of the compared setups.
#[derive(Clone, Copy)]
struct Kind {
    skew_ns: u64,
    /// Whether members start at random times.
    staggered: bool,
    window_ns: u64,
    until_ns: u64,
    arrivals_ns: u64,
}

/// Measures a [`Scenario::Skew`].
pub(super) fn measure(scenario: &Scenario) -> Result<Vec<Figure>, BenchError> {
    let Scenario::Skew {
        members,
        limit,
        offered,
        length_ms,
        delay_us,
        skew_ms,
        seeds,
        most_percent,
    } = *scenario
    else {
        return Err(BenchError::Void("not a skew scenario".to_owned()));
    };
    let from_ns = STARTED_NS + MEET_NS;
    let burst = Kind {
        skew_ns: 0,
        staggered: false,
        window_ns: 5 * 3_600 * SECOND, // none ends while the world runs
        until_ns: from_ns + length_ms * MS,
        arrivals_ns: (length_ms * MS / (u64::from(limit) * offered)).max(1),
    };
    let steady = Kind {
        window_ns: WINDOW_NS,
        until_ns: from_ns + (STEADY_WINDOWS + 2) * WINDOW_NS,
        arrivals_ns: (WINDOW_NS / (u64::from(limit) * STEADY_OFFERED)).max(1),
        ..burst
    };
    let skew_ns = skew_ms * MS;
    let mut figures = Vec::new();
    for (what, kind, barred) in [("burst", burst, true), ("steady", steady, false)] {
        for (clocks, skew_ns, staggered) in [
            ("right clocks", 0, false),
            ("skewed", skew_ns, false),
            ("skewed, any start order", skew_ns, true),
        ] {
            let kind = Kind {
                skew_ns,
                staggered,
                ..kind
            };
            let mut worst = 0.0f64;
            for seed in 1..=seeds {
                worst = worst.max(admitted(members, limit, delay_us, seed, kind)?);
            }
            let name = format!("{members} members, {what}, {clocks}: worst of {seeds}");
            figures.push(Figure::new(
                name,
                worst,
                "% of limit",
                most_percent.filter(|_| barred).map(Bar::AtMost),
            ));
        }
    }
    Ok(figures)
}

/// The most that one window admitted, in percent of its limit.
fn admitted(
    members: usize,
    limit: u32,
    delay_us: u64,
    seed: u64,
    kind: Kind,
) -> Result<f64, BenchError> {
    let mut config = setup::world(seed, members, limit, delay_us);
    config.rules = vec![fixed(limit, kind.window_ns)];
    config.starve_ns = 0;
    let mut rng = Rng::new(seed ^ 0x5e_ed);
    skew(&mut config, &mut rng, kind);
    let during_ns = STARTED_NS + MEET_NS..kind.until_ns;
    let load = Load::poisson(Keys::One(1), kind.arrivals_ns, during_ns);
    config.loads.push(load);
    let plan = config.rules[0].plan();
    let mut world = World::new(config);
    world.run_until(kind.until_ns + SECOND);
    setup::check(&world)?;
    // Members agree on a cluster clock, which may be off by up to the skew.
    let first = plan.epoch_of(ClusterTime::from_nanos(WORLD_UNIX_NS - kind.skew_ns));
    let last = plan.epoch_of(ClusterTime::from_nanos(
        WORLD_UNIX_NS + world.now_ns() + kind.skew_ns,
    ));
    // After a clock steps back, the simulator cannot attribute a hit to one window. Skip those
    // windows.
    let clear = (first..=last)
        .map(|epoch| world.truth.epoch(0, key(0, 1), epoch))
        .filter(|truth| !truth.ambiguous);
    let most = clear.map(|truth| truth.total()).max().unwrap_or(0);
    if most == 0 {
        return Err(BenchError::Void("no window could be judged".to_owned()));
    }
    Ok(most as f64 / f64::from(limit) * 100.0)
}

/// Gives each member a random clock error within the skew. The first two get the extremes.
fn skew(config: &mut WorldConfig, rng: &mut Rng, kind: Kind) {
    let most = i64::try_from(kind.skew_ns).unwrap_or(i64::MAX);
    for member in 0..config.members {
        let wall_error_ns = match member {
            0 => -most,
            1 => most,
            _ => i64::try_from(rng.between(0, 2 * kind.skew_ns)).unwrap_or(0) - most,
        };
        if kind.staggered {
            let down_ns = rng.between(0, STARTED_NS - MS);
            let fault = Fault::Restart {
                member,
                down_ns,
                moves: false,
                wall_error_ns,
            };
            config.faults.push((0, fault));
        } else {
            config.clocks.push(ClockFault {
                wall_error_ns,
                drift_ppm: 0,
            });
        }
    }
}
