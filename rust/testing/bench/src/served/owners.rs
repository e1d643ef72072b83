//! `pace: exact` on running members: what a burst gets, and what asking the owner costs.
//!
//! The servers are mostly idle, so a decision costs far more than under full load. The extra cost
//! of `exact` is the datagrams to the owner and the threads that they wake.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use gabion_server::protocol::{Code, descriptor, request};
use gabion_testkit::RunDir;
use gabion_testkit::member::{Member, free_udp_ports};
use gabion_testkit::process::without_settings;
use gabion_testkit::wait::{avoid_midnight, retry};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::ServedOptions;
use super::load::{Client, connect};
use super::versus::{self, Programs};
use crate::BenchError;
use crate::limits::{
    OWNER_ATTEMPTS, OWNER_BURSTS, OWNER_CPU_RATIO_MAX, OWNER_FLOOD_CALLS, OWNER_LIMIT,
    OWNER_MEMBERS, OWNER_PER_S, PACED_KEYS, PACED_ROUND, PACED_ROUNDS, REFERENCE_P99_MAX,
};
use crate::report::{Bar, Figure, Report, median, percentile};
use crate::system::{Core, cpu_seconds};

/// The descriptor keys of the exact rule and of the fast one. The reference service limits only the
/// first, so a call with the second does not reach Redis.
const EXACT: &str = "key";
const FAST: &str = "fast";

/// Runs the selected benchmarks, and adds them to the gossip suite's outcomes in `json`.
///
/// # Errors
/// That file cannot be updated.
pub async fn run(
    options: &ServedOptions,
    programs: Option<&Programs>,
    json: Option<&Path>,
    report: &mut Report,
) -> Result<(), BenchError> {
    let wanted = |kind: &&str| kind.contains(options.only.as_deref().unwrap_or_default());
    for kind in ["owner_limit", "owner_versus"].into_iter().filter(wanted) {
        let figures = match kind {
            "owner_limit" => small_limit(options).await,
            _ => versus(options, programs).await,
        };
        let figures = figures.unwrap_or_else(|why| vec![Figure::missing(kind, &why)]);
        if let Some(path) = json {
            let all = serde_json::from_slice(&std::fs::read(path)?);
            let mut all: Vec<Value> = all.map_err(std::io::Error::other)?;
            all.push(json!({"scenario": {"kind": kind}, "figures": figures}));
            std::fs::write(path, format!("{:#}\n", Value::from(all)))?;
        }
        report.take(kind, Ok(figures));
    }
    Ok(())
}

/// Starts members with both rules, on one `core` if given, and waits until all are owners.
async fn cluster(
    options: &ServedOptions,
    dir: &RunDir,
    (size, limit): (usize, u64),
    core: Option<Core>,
) -> Result<Vec<Member>, BenchError> {
    avoid_midnight(300);
    let (gossip, mut members) = (free_udp_ports(size)?, Vec::new());
    let peers = json!(gossip);
    let rule = |key: &str, pace: &str| {
        format!(
            "{{name: {pace}, domain: bench, descriptors: [{{key: {key}}}], rate: {limit}r/d, \
             pace: {pace}}}"
        )
    };
    let limits = [rule(EXACT, "exact"), rule(FAST, "fast")].join(", ");
    for bind in &gossip {
        let name = format!("member-{}", bind.port());
        let file = dir.path().join(format!("{name}.yaml"));
        let text = format!(
            "envoy_bind: 127.0.0.1:0\nadmin_bind: 127.0.0.1:0\ngossip: {{bind: '{bind}'}}\n\
             discovery: {{static: {peers}}}\nlimits: [{limits}]\n"
        );
        std::fs::write(&file, text)?;
        let mut command = match core {
            Some(core) => core.command(&options.gabiond)?,
            None => without_settings(&options.gabiond),
        };
        command.arg(&file);
        members.push(Member::launch(&name, command, dir.path()).await?);
    }
    for member in &members {
        let is_exact = || async {
            let exact = &member.snapshot().await?["rules"][0]["exact"];
            match exact["active"] == true && exact["owners"] == size {
                true => Ok(()),
                false => Err(BenchError::Void(format!("the rule is not exact: {exact}"))),
            }
        };
        retry(is_exact).await?;
    }
    Ok(members)
}

/// How many requests have waited for an owner, and how many of them were decided without one.
async fn waits(members: &[Member]) -> Result<[f64; 2], BenchError> {
    let [mut all, mut lapsed] = [0.0; 2];
    for member in members {
        let decisions = &member.snapshot().await?["exact"]["decisions"];
        let count = |name: &str| decisions[name].as_f64().unwrap_or(f64::NAN);
        let own = count("timeout") + count("no_owner") + count("overloaded");
        (all, lapsed) = (all + own + count("granted") + count("denied"), lapsed + own);
    }
    Ok([all, lapsed])
}

async fn clients(servers: impl Iterator<Item = SocketAddr>) -> Result<Vec<Client>, BenchError> {
    let mut all = Vec::new();
    for server in servers {
        all.push(connect(server).await?);
    }
    Ok(all)
}

/// Sends a call for each value to the clients in turn, one every `gap`, whatever the answers do.
/// Returns the latency of each admitted call.
async fn send(
    clients: &[Client],
    key: &str,
    values: impl Iterator<Item = u64>,
    gap: Duration,
) -> Result<Vec<Duration>, BenchError> {
    let (mut calls, mut due) = (JoinSet::new(), Instant::now());
    for (mut client, value) in clients.iter().cloned().cycle().zip(values) {
        let call = request("bench", vec![descriptor(&[(key, &value.to_string())])]);
        // tokio's timers would send a millisecond's calls together.
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        due += gap;
        calls.spawn(async move {
            let sent = Instant::now();
            let answer = client.should_rate_limit(call).await;
            answer.map(|a| (a.get_ref().overall_code() == Code::Ok).then(|| sent.elapsed()))
        });
    }
    let answers = calls.join_all().await.into_iter();
    Ok(answers
        .filter_map(Result::transpose)
        .collect::<Result<_, _>>()?)
}

/// Fires parallel attempts at a small limit, then floods a key that they exhausted.
async fn small_limit(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let dir = RunDir::new("gabion-owners")?;
    let members = cluster(options, &dir, (OWNER_MEMBERS, OWNER_LIMIT), None).await?;
    let clients = clients(members.iter().map(|member| member.envoy)).await?;
    let burst = |key, value, calls| {
        send(
            &clients,
            key,
            std::iter::repeat_n(value, calls),
            Duration::ZERO,
        )
    };
    let mut figures = Vec::new();
    let exactly = Some(Bar::Exactly(OWNER_LIMIT as f64));
    for (key, pace, target) in [(FAST, "fast", None), (EXACT, "exact", exactly)] {
        let mut admitted = Vec::new();
        for value in 0..OWNER_BURSTS {
            admitted.push(burst(key, value, OWNER_ATTEMPTS).await?.len() as f64);
        }
        let name = |which| {
            format!(
                "{pace}: {OWNER_ATTEMPTS} attempts at a limit of {OWNER_LIMIT}, {OWNER_MEMBERS} \
                 members, {which}"
            )
        };
        let most = admitted.iter().copied().fold(0.0, f64::max);
        figures.push(Figure::new(
            name("median"),
            median(admitted),
            "admitted",
            target,
        ));
        figures.push(Figure::new(name("most"), most, "admitted", target));
    }
    let [before, _] = waits(&members).await?;
    burst(EXACT, 0, OWNER_FLOOD_CALLS).await?;
    let trips = waits(&members).await?[0] - before;
    let name = format!("exact: {OWNER_FLOOD_CALLS} calls on an exhausted key");
    figures.push(Figure::barred(
        name,
        trips,
        "round trips",
        Bar::Exactly(0.0),
    ));
    Ok(figures)
}

/// One round of admitted calls: the CPU time per call and the 99th percentile, in microseconds.
async fn round(clients: &[Client], pids: &[u32], key: &str) -> Result<[f64; 2], BenchError> {
    let calls = OWNER_PER_S * PACED_ROUND.as_secs();
    let values = (0..calls).map(|call| call % PACED_KEYS);
    let (before_s, gap) = (
        cpu_seconds(pids)?,
        Duration::from_secs_f64(1.0 / OWNER_PER_S as f64),
    );
    let mut latencies = send(clients, key, values, gap).await?;
    let cpu_s = (cpu_seconds(pids)? - before_s) / calls as f64;
    let p99 = percentile(&mut latencies, 0.99).filter(|_| latencies.len() as u64 == calls);
    let p99 = p99.ok_or_else(|| BenchError::Void("a call was denied".to_owned()))?;
    Ok([cpu_s * 1e6, p99.as_secs_f64() * 1e6])
}

/// Compares three members with the reference service and its Redis, in turns and on one core.
async fn versus(
    options: &ServedOptions,
    programs: Option<&Programs>,
) -> Result<Vec<Figure>, BenchError> {
    let missing = || BenchError::Void("it needs --reference, which tools/bench builds".to_owned());
    let dir = RunDir::new("gabion-owners")?;
    let (reference, address) = versus::start(programs.ok_or_else(missing)?, &dir, &[]).await?;
    let members = cluster(options, &dir, (3, 4_000_000_000), Some(Core::Server)).await?;
    let ours = clients(members.iter().map(|member| member.envoy)).await?;
    let theirs = clients(members.iter().map(|_| address)).await?;
    let our_pids = Vec::from_iter(members.iter().map(|member| member.process.id()));
    let their_pids = Vec::from_iter(reference.iter().map(|process| process.id()));
    let sides = [
        ("3 gabiond, exact", &ours, &our_pids, EXACT),
        ("3 gabiond, fast", &ours, &our_pids, FAST),
        ("ratelimit + Redis", &theirs, &their_pids, EXACT),
        ("ratelimit, no limit matched", &theirs, &their_pids, FAST),
    ];
    let mut rounds: [Vec<[f64; 2]>; 4] = Default::default();
    for _ in 0..=PACED_ROUNDS {
        for ((_, clients, pids, key), rounds) in sides.iter().zip(&mut rounds) {
            rounds.push(round(clients, pids, key).await?);
        }
    }
    // The first round warms up.
    let [cpu, p99] = [0, 1].map(|at| {
        rounds
            .each_ref()
            .map(|r| median(r[1..].iter().map(|r| r[at])))
    });
    let mut figures = Vec::new();
    for (at, (side, ..)) in sides.iter().enumerate() {
        let name = |what| format!("{side}: {what} at {OWNER_PER_S}/s");
        figures.push(Figure::stated(name("CPU per decision"), cpu[at], "us"));
        figures.push(Figure::stated(name("p99"), p99[at], "us"));
    }
    let [all, lapsed] = waits(&members).await?;
    let name = |what| format!("exact against ratelimit + Redis: {what}");
    let (cpu_bar, p99_bar) = (
        Bar::AtMost(OWNER_CPU_RATIO_MAX),
        Bar::AtMost(REFERENCE_P99_MAX),
    );
    let (by_owner, by_redis) = (p99[0] - p99[1], p99[2] - p99[3]);
    figures.extend([
        Figure::stated(
            "exact: decided without the owner",
            100.0 * lapsed / all,
            "%",
        ),
        Figure::barred(name("CPU"), cpu[0] / cpu[2], "x", cpu_bar),
        Figure::barred(name("p99"), p99[0] / p99[2], "x", p99_bar),
        Figure::barred(
            name("p99 added by asking"),
            by_owner,
            "us",
            Bar::AtMost(by_redis.round()),
        ),
    ]);
    Ok(figures)
}
