//! Simulated targets for a cluster that acts as one limiter: the oracle, catch-up and compaction.

use gabion_node::Progress;
use gabion_sim::config::{MS, SECOND};
use gabion_sim::differential::{Trial, Workload};
use gabion_sim::swarm::fixed;
use gabion_sim::year::{FULL_WEEK, GROWTH_MAX, Year};

use super::setup::{sized_for, world};
use crate::report::{Bar, Figure};

const MEMBERS: usize = 3;
const LIMIT: u32 = 1_000_000;

pub(super) fn oracle(seeds: u64) -> Vec<Figure> {
    let failed = (0..seeds).filter(|seed| !Workload::new(*seed).run().findings.is_empty());
    let name = format!("{seeds} seeds against a single limiter: with a wrong answer or bound");
    vec![Figure::barred(
        name,
        failed.count() as f64,
        "seeds",
        Bar::Exactly(0.0),
    )]
}

/// Members on 2 ms links that all know one hit on each key of a yearly quota.
fn filled(keys: u32) -> Trial {
    let mut config = sized_for(world(1, MEMBERS, LIMIT, 2_000), keys);
    config.rules[0] = fixed(LIMIT, 365 * 86_400 * SECOND);
    let mut trial = Trial::new(config);
    hit(&mut trial, 0, 0..keys);
    trial
}

fn hit(trial: &mut Trial, member: usize, keys: impl Iterator<Item = u32>) {
    for key in keys {
        trial.request(member, &[(0, key, 1)]);
        trial.run_for(10_000);
    }
    trial.run_for(6 * SECOND);
}

/// Replaces a member; returns the milliseconds until it is ready, at most a minute.
fn replace(trial: &mut Trial, member: usize) -> f64 {
    trial.replace_unprobed(member, 0);
    let ready = (1..60_000).find(|_| {
        trial.run_for(MS);
        trial.world().member(member).node.progress() == Progress::CaughtUp
    });
    ready.unwrap_or(60_000).into()
}

fn miscounted(trial: &Trial, name: &str, keys: u32, hits: u64) -> Figure {
    let known: u64 = (0..keys).map(|key| trial.world().known(0, 0, key)).sum();
    Figure::barred(
        format!("{name}: hits lost or doubled"),
        known.abs_diff(hits) as f64,
        "hits",
        Bar::Exactly(0.0),
    )
}

pub(super) fn catch_up(keys: u32) -> Vec<Figure> {
    let (trial, name) = (
        &mut filled(keys),
        format!("catch-up of {keys} keys at 2 ms"),
    );
    vec![
        Figure::barred(&name, replace(trial, 0), "ms", Bar::AtMost(5_000.0)),
        miscounted(trial, &name, keys, keys.into()),
    ]
}

pub(super) fn replacements(count: u32, keys: u32, keys_each: u32) -> Vec<Figure> {
    let trial = &mut filled(keys);
    let mut cycle = (0..keys).cycle();
    (0..MEMBERS).for_each(|member| hit(trial, member, cycle.by_ref().take(keys_each as usize)));
    // Origins are compacted four at a time, so the worst of four further replacements counts.
    let rounds = count as usize + 4;
    let costs: Vec<[f64; 2]> = (0..MEMBERS)
        .cycle()
        .take(rounds)
        .map(|member| {
            let bytes = trial.world().member(member).node.stats().cell_bytes;
            let ready_ms = replace(trial, member);
            hit(trial, member, cycle.by_ref().take(keys_each as usize));
            [ready_ms, bytes as f64]
        })
        .collect();
    let name = format!("{count} replacements, each hitting {keys_each} of {keys} keys");
    let hits = u64::from(keys) + u64::from(keys_each) * (MEMBERS + rounds) as u64;
    let mut figures = vec![miscounted(trial, &name, keys, hits)];
    for (at, what) in ["catch-up time", "cell memory"].into_iter().enumerate() {
        let worst = costs[count as usize..]
            .iter()
            .map(|cost| cost[at])
            .fold(0.0, f64::max);
        figures.push(Figure::barred(
            format!("{name}: {what} against 3"),
            worst / costs[3][at],
            "x",
            Bar::AtMost(1.5),
        ));
    }
    figures
}

/// A year of daily deployments of 50 members: its last and its worst week against its first.
pub(super) fn year() -> Vec<Figure> {
    let outcome = Year::default().run(|_| {});
    let zero = |name: &str, count: u64, unit| {
        Figure::barred(
            format!("year: {name}"),
            count as f64,
            unit,
            Bar::Exactly(0.0),
        )
    };
    let mut figures = vec![
        Figure::stated("year: past members", outcome.past_members as f64, "members"),
        zero("wrong answers", outcome.findings.len() as u64, "answers"),
        zero("refused for lack of capacity", outcome.refusals(), "counts"),
    ];
    let plateau = format!("worst after week {FULL_WEEK} against it");
    for growth in outcome.growth() {
        let name = |what: &str| format!("year: {}, {what}", growth.name);
        let held = |what, ratio| Figure::barred(name(what), ratio, "x", Bar::AtMost(GROWTH_MAX));
        figures.extend([
            Figure::stated(name("first week"), growth.first, growth.unit),
            Figure::stated(name("last week"), growth.last, growth.unit),
            Figure::stated(name("worst week"), growth.worst, growth.unit),
        ]);
        figures.extend(growth.ratio.map(|ratio| held("last against first", ratio)));
        figures.extend(growth.plateau_ratio.map(|ratio| held(&plateau, ratio)));
    }
    figures
}
