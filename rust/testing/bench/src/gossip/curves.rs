//! The simulated scenarios behind the charts in docs/performance.md.
//!
//! A figure's name ends in `: ` and the name of its curve, by which tools/figures finds it.

use gabion_rule::ClusterTime;
use gabion_sim::World;
use gabion_sim::config::{Fault, Keys, Load, MS, SECOND};

use super::Scenario;
use super::setup::{CONNECTED_NS, check, hit_each, lag_us, prime, sized_for, wait_known, world};
use crate::BenchError;
use crate::report::{Figure, percentile};

/// A limit that these scenarios never reach.
const HIGH_LIMIT: u32 = 100;

fn wrong_kind() -> BenchError {
    BenchError::Void("it is another kind of scenario".to_owned())
}

/// Sends hits one at a time, and measures how long each takes to reach all members.
pub(super) fn converge(scenario: &Scenario) -> Result<Vec<Figure>, BenchError> {
    let Scenario::Converge {
        members,
        limit,
        delay_us,
        loss_percent,
        hits,
        every_ms,
    } = *scenario
    else {
        return Err(wrong_kind());
    };
    let mut config = world(11, members, limit, delay_us);
    config.calm.loss_ppm = loss_percent * 10_000;
    config.starve_ns = 0;
    let mut world = World::new(config);
    let spare = limit.saturating_sub(hits.try_into().unwrap_or(limit));
    let used = prime(&mut world, spare.min(limit / 2));
    let before = world.report();
    let mut lags_us = Vec::new();
    for n in used..used + hits {
        let sent_ns = world.now_ns();
        lags_us.push(lag_us(&mut world, members, n)?);
        world.run_until((sent_ns + every_ms * MS).max(world.now_ns()));
    }
    check(&world)?;
    let seconds = (world.now_ns() - CONNECTED_NS) as f64 / 1e9;
    let each = members as f64 * seconds;
    let after = world.report();
    let per = |now: u64, then: u64| (now - then) as f64 / each;
    let name = format!(
        "{members} members, limit {limit}, links of {delay_us} us and {loss_percent} % loss, a \
         hit each {every_ms} ms"
    );
    let ms = |lags: &mut Vec<u64>, at| percentile(lags, at).unwrap_or(0) as f64 / 1e3;
    let stated = |curve: &str, value, unit| Figure::stated(format!("{name}: {curve}"), value, unit);
    Ok(vec![
        stated("p50", ms(&mut lags_us, 0.5), "ms"),
        stated("p99", ms(&mut lags_us, 0.99), "ms"),
        stated("bytes", per(after.bytes, before.bytes), "bytes/s"),
        stated("frames", per(after.datagrams, before.datagrams), "frames/s"),
    ])
}

/// Offers a multiple of an hourly limit while the cluster is partitioned, then heals it.
pub(super) fn cut(scenario: &Scenario) -> Result<Vec<Figure>, BenchError> {
    let Scenario::Cut {
        members,
        parts,
        limit,
        offered,
        delay_us,
    } = *scenario
    else {
        return Err(wrong_kind());
    };
    if parts == 0 || parts > members {
        return Err(BenchError::Void("parts: from 1 to members".to_owned()));
    }
    const LENGTH_NS: u64 = 10 * SECOND;
    let mut config = world(12, members, limit, delay_us);
    config.starve_ns = 0;
    let mean_ns = (LENGTH_NS / (u64::from(limit) * offered)).max(1);
    let load = Load::poisson(
        Keys::One(1),
        mean_ns,
        CONNECTED_NS..CONNECTED_NS + LENGTH_NS,
    );
    config.loads.push(load);
    let plan = config.rules[0].plan();
    let mut world = World::new(config);
    world.run_until(CONNECTED_NS - 1);
    for from in 0..members {
        for to in 0..members {
            if from != to && from % parts != to % parts {
                world.apply(Fault::OneWay { from, to });
            }
        }
    }
    world.run_until(CONNECTED_NS + LENGTH_NS + SECOND);
    let epoch = plan.epoch_of(ClusterTime::from_nanos(gabion_sim::clock::WORLD_UNIX_NS));
    let key = gabion_sim::member::key(0, 1);
    let admitted = world.truth.epoch(0, key, epoch).total();
    let healed_ns = world.now_ns();
    world.apply(Fault::Heal);
    let all: Vec<usize> = (0..members).collect();
    let known_ns = wait_known(&mut world, &all, 1..2, admitted)?;
    let name = format!("{members} members in {parts} parts, {offered} x {limit} offered");
    Ok(vec![
        Figure::stated(
            format!("{name}: admitted"),
            admitted as f64 / f64::from(limit) * 100.0,
            "% of limit",
        ),
        Figure::stated(
            format!("{name}: healed"),
            (known_ns - healed_ns) as f64 / 1e6,
            "ms",
        ),
    ])
}

/// What an error budget costs in accuracy and saves in frames.
pub(super) fn budget(scenario: &Scenario) -> Result<Vec<Figure>, BenchError> {
    let Scenario::Budget {
        members,
        limit,
        budget_ppm,
        length_s,
        seeds,
        delay_us,
    } = *scenario
    else {
        return Err(wrong_kind());
    };
    let (mut worst, mut bytes, mut frames) = (0.0f64, 0.0, 0.0);
    for seed in 1..=seeds {
        let mut config = world(seed, members, limit, delay_us);
        config.rules[0].error_budget_ppm = budget_ppm;
        config.starve_ns = 0;
        let mean_ns = (length_s * SECOND / (u64::from(limit) * 2)).max(1);
        let load = Load::poisson(
            Keys::One(1),
            mean_ns,
            CONNECTED_NS..CONNECTED_NS + length_s * SECOND,
        );
        config.loads.push(load);
        let plan = config.rules[0].plan();
        let mut world = World::new(config);
        world.run_until(CONNECTED_NS);
        let before = world.report();
        world.run_until(CONNECTED_NS + length_s * SECOND);
        check(&world)?;
        let after = world.report();
        let epoch = plan.epoch_of(ClusterTime::from_nanos(gabion_sim::clock::WORLD_UNIX_NS));
        let key = gabion_sim::member::key(0, 1);
        let admitted = world.truth.epoch(0, key, epoch).total();
        worst = worst.max(admitted as f64 / f64::from(limit) * 100.0);
        let each = (members as u64 * length_s * seeds) as f64;
        bytes += (after.bytes - before.bytes) as f64 / each;
        frames += (after.datagrams - before.datagrams) as f64 / each;
    }
    let percent = f64::from(budget_ppm) / 1e4;
    let name = format!("{members} members, 2 x {limit} in {length_s} s, budget {percent} %");
    let stated = |curve: &str, value, unit| Figure::stated(format!("{name}: {curve}"), value, unit);
    Ok(vec![
        stated("admitted", worst, "% of limit"),
        stated("bytes", bytes, "bytes/s"),
        stated("frames", frames, "frames/s"),
    ])
}

/// Bandwidth for many keys with few hits each.
pub(super) fn sizing(scenario: &Scenario) -> Result<Vec<Figure>, BenchError> {
    let Scenario::Sizing {
        members,
        per_s,
        limit,
        length_s,
        delay_us,
    } = *scenario
    else {
        return Err(wrong_kind());
    };
    let keys = u32::try_from(per_s).map_err(|_| BenchError::Void("too many keys".to_owned()))?;
    let mut config = sized_for(world(15, members, limit, delay_us), keys);
    let mean_ns = (SECOND / per_s.max(1)).max(1);
    let load = Load::poisson(
        Keys::Uniform(keys),
        mean_ns,
        CONNECTED_NS..CONNECTED_NS + (length_s + 1) * SECOND,
    );
    config.loads.push(load);
    let mut world = World::new(config);
    world.run_until(CONNECTED_NS + SECOND);
    let before = world.report();
    world.run_for(length_s * SECOND);
    check(&world)?;
    let after = world.report();
    let each = (members as u64 * length_s) as f64;
    let name = format!("{members} members, {per_s} hits per second, limit {limit}");
    let bytes = (after.bytes - before.bytes) as f64 / each;
    let frames = (after.datagrams - before.datagrams) as f64 / each;
    Ok(vec![
        Figure::stated(format!("{name}: bytes"), bytes, "bytes/s"),
        Figure::stated(format!("{name}: frames"), frames, "frames/s"),
    ])
}

/// An empty member joins a cluster that holds rows, and later leaves permanently.
pub(super) fn join(members: usize, rows: u32, delay_us: u64) -> Result<Vec<Figure>, BenchError> {
    let mut world = World::new(sized_for(world(13, members, HIGH_LIMIT, delay_us), rows));
    let last = members - 1;
    world.run_until(CONNECTED_NS);
    hit_each(&mut world, 0, 1..rows + 1, 10_000);
    let all: Vec<usize> = (0..members).collect();
    wait_known(&mut world, &all, 1..rows + 1, 1)?;
    hit_each(&mut world, last, 1..2, 10_000);
    wait_known(&mut world, &all, 1..2, 2)?;
    world.run_for(5 * SECOND);
    let restart = |down_ns| Fault::Restart {
        member: last,
        down_ns,
        moves: false,
        wall_error_ns: 0,
    };
    world.apply(restart(8 * SECOND));
    world.run_for(8 * SECOND);
    let (bytes, joined_ns) = (world.report().bytes, world.now_ns());
    let known_ns = wait_known(&mut world, &[last], 1..rows + 1, 1)?;
    let bytes = world.report().bytes - bytes;
    world.apply(restart(100_000 * SECOND));
    world.run_for(10 * SECOND);
    let kept = world.known(0, 0, 1);
    let name = format!("{members} members, {rows} live rows");
    Ok(vec![
        Figure::stated(
            format!("{name}: joined"),
            (known_ns - joined_ns) as f64 / 1e6,
            "ms",
        ),
        Figure::stated(format!("{name}: sent"), bytes as f64, "bytes"),
        Figure::stated(
            format!("{name}: hits of a member that left, kept"),
            kept.saturating_sub(1) as f64,
            "hits",
        ),
    ])
}

/// Memory per key when every member has counted every key.
pub(super) fn memory(members: usize, keys: u32) -> Result<Vec<Figure>, BenchError> {
    let mut world = World::new(sized_for(world(14, members, HIGH_LIMIT, 500), keys));
    world.run_until(CONNECTED_NS);
    for member in 0..members {
        hit_each(&mut world, member, 1..keys + 1, 10_000);
    }
    let all: Vec<usize> = (0..members).collect();
    wait_known(&mut world, &all, 1..keys + 1, members as u64)?;
    world.run_for(2 * SECOND); // memory statistics are updated periodically
    let most = |stat: fn(&gabion_node::NodeStats) -> u64| {
        let each = (0..members).map(|member| stat(world.member(member).node.stats()));
        each.max().unwrap_or(0) as f64 / f64::from(keys)
    };
    let name = format!("{members} members, {keys} keys that all count");
    let cells = most(|s| s.cell_bytes);
    Ok(vec![Figure::stated(
        format!("{name}: cells"),
        cells,
        "bytes/key",
    )])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(figures: &[Figure], curve: &str) -> f64 {
        let end = format!(": {curve}");
        let found = figures.iter().find(|figure| figure.name.ends_with(&end));
        found.and_then(|figure| figure.value).unwrap()
    }

    #[test]
    fn packet_loss_increases_lag() {
        let at = |loss_percent| {
            converge(&Scenario::Converge {
                members: 4,
                limit: 200,
                delay_us: 500,
                loss_percent,
                hits: 40,
                every_ms: 20,
            })
            .unwrap()
        };
        let (calm, lossy) = (at(0), at(40));
        assert!(value(&calm, "p99") < 12.0, "{calm:?}");
        assert!(
            value(&lossy, "p99") > 2.0 * value(&calm, "p99"),
            "{lossy:?}"
        );
    }

    #[test]
    fn traffic_grows_sublinearly_with_hits() {
        let at = |per_s| {
            let figures = sizing(&Scenario::Sizing {
                members: 3,
                per_s,
                limit: 10,
                length_s: 2,
                delay_us: 500,
            });
            value(&figures.unwrap(), "bytes")
        };
        let (few, many) = (at(50), at(1_000));
        assert!(many > few && many < 20.0 * few, "{few} {many}");
    }

    #[test]
    fn each_partition_admits_the_full_limit() {
        let figures = cut(&Scenario::Cut {
            members: 4,
            parts: 2,
            limit: 200,
            offered: 4,
            delay_us: 500,
        })
        .unwrap();
        let admitted = value(&figures, "admitted");
        assert!((199.0..210.0).contains(&admitted), "{figures:?}");
    }

    #[test]
    fn a_new_member_catches_up_and_a_departed_members_hits_remain() {
        let figures = join(3, 300, 500).unwrap();
        assert!(
            value(&figures, "hits of a member that left, kept") >= 1.0,
            "{figures:?}"
        );
        let figures = memory(3, 300).unwrap();
        assert!(value(&figures, "cells") > 1.0, "{figures:?}");
    }
}
