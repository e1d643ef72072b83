//! Simulated targets for `pace: exact`, each beside the figure for `fast`.

use gabion_sim::World;
use gabion_sim::config::{Arrival, Fault, Keys, Load, MS, SECOND, SimRule, WorldConfig};
use gabion_sim::swarm::fixed;

use super::setup::{CONNECTED_NS, check, world};
use crate::BenchError;
use crate::report::{Bar, Figure};

const SEEDS: u64 = 3;

pub(super) fn measure() -> Result<Vec<Figure>, BenchError> {
    let mut figures = Vec::new();
    for members in [16, 64] {
        let name = format!("{members} members, 10 x 1000 in 1 ms, admitted");
        let burst = Load {
            arrival: Arrival::Steady { every_ns: 100 },
            ..Load::poisson(Keys::One(1), 1, CONNECTED_NS..CONNECTED_NS + MS)
        };
        let percent = |seed, pace: Pace| {
            let mut config = world(seed, members, 1_000, 500);
            config.rules[0] = pace(config.rules[0].clone());
            Ok(run(config, burst)?.report().admitted as f64 / 10.0)
        };
        figures.extend(compare(&name, "% of limit", Bar::Exactly(100.0), percent)?);
    }
    let error = |seed, pace: Pace| {
        let mut config = world(seed, 8, 10, 40_000);
        config.rules[0] = pace(fixed(10, SECOND));
        // The last requests are answered within the last of these 60 windows.
        let during = CONNECTED_NS..CONNECTED_NS + 59_500 * MS;
        let world = run(config, Load::poisson(Keys::One(1), 10 * MS, during))?;
        Ok(world.report().admitted.abs_diff(600) as f64 / 6.0)
    };
    let name = "8 members at 40 ms, 10r/s offered 100/s, error";
    figures.extend(compare(name, "%", Bar::AtMost(1.0), error)?);
    let name = format!("8 members, exact, lapses after an owner's crash, worst of {SEEDS}");
    let lapses_ms = worst(lapses_ms)?;
    figures.push(Figure::barred(name, lapses_ms, "ms", Bar::AtMost(1_000.0)));
    Ok(figures)
}

/// Gives a rule its pace.
type Pace = fn(SimRule) -> SimRule;

fn compare(
    name: &str,
    unit: &'static str,
    target: Bar,
    measure: impl Fn(u64, Pace) -> Result<f64, BenchError>,
) -> Result<[Figure; 2], BenchError> {
    let name = |pace| format!("{name}, {pace}, worst of {SEEDS}");
    let fast = worst(|seed| measure(seed, |rule| rule))?;
    let exact = worst(|seed| measure(seed, SimRule::exact))?;
    Ok([
        Figure::stated(name("fast"), fast, unit),
        Figure::barred(name("exact"), exact, unit, target),
    ])
}

fn worst(measure: impl Fn(u64) -> Result<f64, BenchError>) -> Result<f64, BenchError> {
    (1..=SEEDS).try_fold(0.0f64, |worst, seed| Ok(worst.max(measure(seed)?)))
}

fn run(mut config: WorldConfig, load: Load) -> Result<World, BenchError> {
    config.loads.push(load);
    let mut world = World::new(config);
    world.run_until(load.until_ns + SECOND);
    check(&world)?;
    Ok(world)
}

/// The time from a crash to the arrival of the last request that is decided without an owner.
fn lapses_ms(seed: u64) -> Result<f64, BenchError> {
    let (mut config, crash_ns) = (world(seed, 8, 1_000, 500), CONNECTED_NS + SECOND);
    config.rules[0] = config.rules[0].clone().exact();
    let crash = Fault::Restart {
        member: 0,
        down_ns: 60 * SECOND,
        moves: false,
        wall_error_ns: 0,
    };
    config.faults.push((crash_ns, crash));
    let load = Load::poisson(Keys::Uniform(200), MS, CONNECTED_NS..crash_ns + 6 * SECOND);
    let lapses = run(config, load)?.lapses_ns();
    let lapses = lapses.ok_or_else(|| BenchError::Void("the member owned no key".to_owned()))?;
    Ok(lapses.end().saturating_sub(crash_ns) as f64 / MS as f64)
}
