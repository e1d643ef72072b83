//! What gossip costs on ordinary traffic: many keys, all far from their limit.

use std::time::Duration;

use gabion_sim::rng::Rng;
use gabion_testkit::member::Member;
use tokio::task::JoinSet;

use super::{ServedOptions, load};
use crate::report::{Bar, Figure};
use crate::{BenchError, system};

const LOAD_S: u32 = 10;
const BUCKET: &str = "rate: 50r/s, burst: 100";
const WINDOW: &str = "rate: 1000r/m";

/// Datagrams sent and CPU seconds used so far by all members.
async fn spent(members: &[Member]) -> Result<[f64; 2], BenchError> {
    let [mut datagrams, mut cpu_s] = [0.0; 2];
    for member in members {
        let sent = member.snapshot().await?["gossip"]["driver_counters"]["sent"].as_f64();
        datagrams += sent.ok_or_else(|| BenchError::Void("no datagram counter".to_owned()))?;
        cpu_s += system::cpu_seconds(&[member.process.id()])?;
    }
    Ok([datagrams, cpu_s])
}

/// The same per request, under an even load on random keys, over `clusters` of `size` members.
async fn cost(
    options: &ServedOptions,
    rule: &str,
    (clusters, size): (usize, usize),
    per_s: u32,
    keys: u64,
) -> Result<[f64; 2], BenchError> {
    let (mut dirs, mut members) = (Vec::new(), Vec::new());
    for _ in 0..clusters {
        let (dir, cluster) = super::members(options, size, rule).await?;
        dirs.push(dir);
        members.extend(cluster);
    }
    let mut clients = Vec::new();
    for member in &members {
        clients.push(load::connect(member.envoy).await?);
    }
    let before = spent(&members).await?;
    let (mut random, mut calls) = (Rng::new(1), JoinSet::new());
    let mut every = tokio::time::interval(Duration::from_secs(1) / per_s);
    for mut client in clients.into_iter().cycle().take((per_s * LOAD_S) as usize) {
        every.tick().await;
        let key = random.below(keys).to_string();
        calls.spawn(async move { load::remaining(&mut client, &key).await.is_ok() });
    }
    if calls.join_all().await.contains(&false) {
        return Err(BenchError::Void("a call failed or was denied".to_owned()));
    }
    tokio::time::sleep(Duration::from_millis(600)).await; // the last flush
    let after = spent(&members).await?;
    Ok([0, 1].map(|at| (after[at] - before[at]) / f64::from(per_s * LOAD_S)))
}

pub(crate) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let [datagrams, _] = cost(options, BUCKET, (1, 16), 500, 3_000).await?;
    let name = "16 members, 500 requests/s over 3000 keys: datagrams";
    let mut figures = vec![Figure::barred(
        name,
        datagrams,
        "per request",
        Bar::AtMost(3.0),
    )];
    for (kind, rule) in [("window", WINDOW), ("token bucket", BUCKET)] {
        let [_, one] = cost(options, rule, (1, 1), 2_000, 10_000).await?;
        let [_, eight] = cost(options, rule, (1, 8), 2_000, 10_000).await?;
        let [_, apart] = cost(options, rule, (8, 1), 2_000, 10_000).await?;
        let name = |what| format!("2000 requests/s over 10000 keys, {kind}: CPU of {what}");
        figures.push(Figure::stated(
            name("1 member"),
            one * 1e6,
            "us per request",
        ));
        figures.push(Figure::stated(name("8 without peers"), apart / one, "x"));
        figures.push(Figure::barred(
            name("8 members"),
            eight / one,
            "x",
            Bar::AtMost(1.5),
        ));
    }
    Ok(figures)
}
