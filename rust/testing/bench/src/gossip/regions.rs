//! The excess and the latency of a simulated cluster that spans three regions.

use gabion_sim::World;
use gabion_sim::config::{MS, SECOND, SimRule};
use gabion_sim::network::{Delay, LinkDelay};
use gabion_sim::swarm::{bucket, fixed};

use super::setup::{check, world};
use crate::BenchError;
use crate::report::Figure;

const MEMBERS: usize = 9;
const PER_REGION: usize = 3;
const ROUND_TRIPS_MS: [[u64; 3]; 3] = [[1, 70, 150], [70, 1, 200], [150, 200, 1]];
/// A whole minute, by which the members have met and agree on the owners.
const START_NS: u64 = 60 * SECOND;
const MINUTE: u64 = 60 * SECOND;

/// One client's requests, which go to the first `members` in turn.
struct Case {
    name: &'static str,
    rule: SimRule,
    members: usize,
    requests: usize,
    gap_ns: u64,
}

fn regions(rule: SimRule) -> World {
    let mut config = world(1, MEMBERS, 1, 500);
    config.rules[0] = rule;
    let pairs = (0..MEMBERS).flat_map(|from| (0..MEMBERS).map(move |to| (from, to)));
    let link = |(from, to): (usize, usize)| {
        let ns = ROUND_TRIPS_MS[from / PER_REGION][to / PER_REGION] * MS / 2;
        let delay = Delay::Constant { ns };
        LinkDelay { from, to, delay }
    };
    config.links = pairs.filter(|(from, to)| from != to).map(link).collect();
    let mut world = World::new(config);
    world.run_until(START_NS);
    world
}

fn admitted(case: &Case, rule: SimRule) -> Result<f64, BenchError> {
    let mut world = regions(rule);
    for member in (0..case.members).cycle().take(case.requests) {
        world.request(member, 0, 1, 1);
        world.run_for(case.gap_ns);
    }
    world.run_for(2 * SECOND);
    check(&world)?;
    Ok(world.report().admitted as f64)
}

/// The waits of 900 requests for different keys, shortest first.
fn waits_ms() -> Result<Vec<f64>, BenchError> {
    let mut world = regions(fixed(100, MINUTE).exact());
    let mut waits = Vec::new();
    for (key, member) in (0..900).zip((0..MEMBERS).cycle()) {
        let sent_ns = world.now_ns();
        world.request(member, 0, key, 1);
        while world.report().admitted <= key.into() && world.now_ns() < sent_ns + SECOND {
            world.run_for(MS / 2);
        }
        waits.push((world.now_ns() - sent_ns) as f64 / MS as f64);
    }
    check(&world)?;
    waits.sort_by(f64::total_cmp);
    Ok(waits)
}

pub(super) fn measure() -> Result<Vec<Figure>, BenchError> {
    // The last requests are answered within the minute.
    let steady = |name, rule, members| Case {
        name,
        rule,
        members,
        requests: 5_950,
        gap_ns: 10 * MS,
    };
    let cases = [
        steady("600r/m, all regions", fixed(600, MINUTE), MEMBERS),
        steady("10r/s, all regions", fixed(10, SECOND), MEMBERS),
        steady("10r/s, one region", fixed(10, SECOND), PER_REGION),
        steady(
            "10r/s burst 10, all regions",
            bucket(10, SECOND, 10),
            MEMBERS,
        ),
        Case {
            name: "5r/m, 64 at once",
            rule: fixed(5, MINUTE),
            members: MEMBERS,
            requests: 64,
            gap_ns: 0,
        },
    ];
    let mut figures = Vec::new();
    for case in &cases {
        for (pace, rule) in [
            ("fast", case.rule.clone()),
            ("exact", case.rule.clone().exact()),
        ] {
            let name = format!("three regions, {}, {pace}: admitted", case.name);
            figures.push(Figure::stated(name, admitted(case, rule)?, ""));
        }
    }
    let waits = waits_ms()?;
    for percent in [25, 50, 99] {
        let name = format!("three regions, exact: wait at p{percent}");
        figures.push(Figure::stated(
            name,
            waits[waits.len() * percent / 100],
            "ms",
        ));
    }
    Ok(figures)
}
