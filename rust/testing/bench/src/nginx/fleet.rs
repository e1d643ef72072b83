//! What sharing costs: the CPU of a fleet against its size, and a receiver's CPU per update.
//!
//! Every fleet gets the same requests at the same rate, on live keys that are far from their limit.
//! Requests arrive in equal bursts, so that a worker is woken equally often for them.
//!
//! Each figure is a median over the turns. A receiver's cost is chiefly cache misses: five or more
//! per update, which overlap within a frame.

use std::path::Path;
use std::time::{Duration, Instant};

use gabion_testkit::raw::Connection;

use super::NginxOptions;
use super::keys::{self, FLUSH, KEYS};
use super::rates::location;
use super::server::{Launch, Server};
use crate::BenchError;
use crate::limits::{
    FLEET_CPU_RATIO_MAX, FLEET_REQUESTS_PER_SECOND, FLEET_SIZES, NGINX_CONNECTIONS,
    RECEIVER_CPU_RATIO_MAX,
};
use crate::report::{Bar, Figure, median};

/// Rules that every release has, each with the name of its algorithm.
const RULES: [(&str, &str); 2] = [
    ("a fixed window", "rate=1000r/d"),
    ("a token bucket", "rate=1r/m burst=1000"),
];
const LIMIT: &str = "gabion_headers off; gabion_limit a;";
/// Long enough for several flushes. A key hardly ever returns to an instance.
const SCATTERED: Traffic = Traffic {
    keys: KEYS,
    seconds: 3,
};
/// Long enough for a key's update to be deferred several times.
const RECURRING: Traffic = Traffic {
    keys: 50_000,
    seconds: 12,
};
/// How long idle instances are measured after each turn.
const IDLE: Duration = Duration::from_secs(1);
/// Bursts that may await their responses, each on connections of its own.
const LANES: usize = FLEET_SIZES[0];

/// The requests of one turn.
#[derive(Clone, Copy)]
struct Traffic {
    keys: u64,
    seconds: usize,
}

impl Traffic {
    fn requests(self) -> usize {
        FLEET_REQUESTS_PER_SECOND * self.seconds
    }
}

fn http(rate: &str) -> String {
    format!("gabion_limit_zone zone=z:96m; gabion_limit_rule a $args {rate};")
}

/// Starts instances that gossip, and waits until each has every key.
async fn cluster(
    options: &NginxOptions,
    count: usize,
    rate: &str,
) -> Result<Vec<Server>, BenchError> {
    let servers = Server::cluster(options, count, &http(rate), &location(LIMIT)).await?;
    keys::fill(&servers)?;
    for server in &servers {
        keys::wait_for_all(server).await?;
    }
    Ok(servers)
}

/// Starts instances that count alone.
async fn apart(options: &NginxOptions, count: usize) -> Result<Vec<Server>, BenchError> {
    let (http, mut servers) = (http(RULES[0].1), Vec::new());
    for _ in 0..count {
        servers.push(Server::start(options, Launch::Workers(1), &http, &location(LIMIT)).await?);
    }
    keys::fill(&servers)?;
    Ok(servers)
}

fn cpu_seconds(servers: &[Server]) -> Result<f64, BenchError> {
    servers.iter().map(Server::cpu_seconds).sum()
}

/// Sends a turn's requests for random keys to `targets` in rotation, and waits for the last flush.
async fn load(targets: &[Server], traffic: Traffic, seed: usize) -> Result<(), BenchError> {
    let connect = |server: &Server| -> Result<Vec<_>, _> {
        let connections = (0..NGINX_CONNECTIONS).map(|_| Connection::to(server.addr));
        connections.collect()
    };
    let lanes = targets.iter().cycle().take(LANES).map(connect);
    let mut lanes: Vec<_> = lanes.collect::<Result<_, _>>()?;
    let (start, mut random) = (Instant::now(), seed as u64);
    let bursts = traffic.requests() / NGINX_CONNECTIONS;
    for burst in 0..bursts + LANES {
        let due = Duration::from_secs_f64((traffic.seconds * burst) as f64 / bursts as f64);
        std::thread::sleep(due.saturating_sub(start.elapsed()));
        let lane = &mut lanes[burst % LANES];
        for connection in lane.iter_mut().filter(|_| burst >= LANES) {
            let status = connection.receive()?.status;
            if status != 200 {
                return Err(BenchError::Void(format!("a request got status {status}")));
            }
        }
        for connection in lane.iter_mut().filter(|_| burst < bursts) {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let key = 1 + (random >> 32) % traffic.keys;
            connection.send_raw(&format!("GET /a?{key} HTTP/1.1\r\nHost: x\r\n\r\n"))?;
        }
    }
    tokio::time::sleep(FLUSH).await;
    Ok(())
}

/// CPU microseconds per request.
#[derive(Clone, Copy)]
struct Cost {
    total: f64,
    /// Less what the same instances spend in that time without requests.
    above_idle: f64,
}

/// Loads `targets`, and returns the cost to `measured`.
async fn turn(
    targets: &[Server],
    measured: &[Server],
    traffic: Traffic,
    seed: usize,
) -> Result<Cost, BenchError> {
    let (before, start) = (cpu_seconds(measured)?, Instant::now());
    load(targets, traffic, seed).await?;
    let (loaded, took) = (cpu_seconds(measured)?, start.elapsed());
    tokio::time::sleep(IDLE).await;
    let idle = (cpu_seconds(measured)? - loaded) * took.div_duration_f64(IDLE);
    let per_request = |seconds: f64| seconds * 1e6 / traffic.requests() as f64;
    Ok(Cost {
        total: per_request(loaded - before),
        above_idle: per_request(loaded - before - idle),
    })
}

/// The CPU of two alternatives, and the first's as a multiple of the second's. The target applies
/// to the total.
fn figures(what: &str, names: [&str; 2], turns: &[[Cost; 2]], target: Option<Bar>) -> Vec<Figure> {
    let mut figures = Vec::new();
    let mut add = |part: &str, of: fn(Cost) -> f64, target| {
        for (at, name) in names.into_iter().enumerate() {
            let cpu_us = median(turns.iter().map(|turn| of(turn[at])));
            let name = format!("{what}, {part}: {name}");
            figures.push(Figure::stated(name, cpu_us, "us per request"));
        }
        let ratio = median(turns.iter().map(|turn| of(turn[0]) / of(turn[1])));
        let name = format!("{what}, {part}: {}", names.join(" against "));
        figures.push(Figure::new(name, ratio, "x", target));
    };
    add("CPU", |cost| cost.total, target);
    add("CPU above idle", |cost| cost.above_idle, None);
    figures
}

/// A large fleet against a small one, with gossip and without.
pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(900);
    let ([many, few], rate) = (FLEET_SIZES, RULES[0].1);
    let mut all = Vec::new();
    for (how, target) in [
        ("sharing", Some(Bar::AtMost(FLEET_CPU_RATIO_MAX))),
        ("counting alone", None),
    ] {
        let (large, small) = match target {
            Some(_) => (
                cluster(options, many, rate).await?,
                cluster(options, few, rate).await?,
            ),
            None => (apart(options, many).await?, apart(options, few).await?),
        };
        let mut turns = Vec::new();
        for seed in 1..=options.turns {
            turns.push([
                turn(&large, &large, SCATTERED, seed).await?,
                turn(&small, &small, SCATTERED, seed).await?,
            ]);
        }
        let names = FLEET_SIZES.map(|count| format!("{count} instances"));
        all.extend(figures(how, [&names[0], &names[1]], &turns, target));
    }
    Ok(all)
}

/// The same with keys that return, all at one instance.
pub(super) async fn measure_recurring(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let http = http("rate=100r/m burst=100000");
    let [many, few] = FLEET_SIZES;
    let large = Server::cluster(options, many, &http, &location(LIMIT)).await?;
    let small = Server::cluster(options, few, &http, &location(LIMIT)).await?;
    let mut turns = Vec::new();
    for seed in 0..=options.turns {
        turns.push([
            turn(&large[..1], &large, RECURRING, seed).await?,
            turn(&small[..1], &small, RECURRING, seed).await?,
        ]);
    }
    let names = FLEET_SIZES.map(|count| format!("{count} instances"));
    let target = Some(Bar::AtMost(FLEET_CPU_RATIO_MAX));
    // The first turn has created the keys.
    Ok(figures(
        "recurring keys",
        [&names[0], &names[1]],
        &turns[1..],
        target,
    ))
}

/// The CPU of an instance that only receives, against the same with the `baseline` module. Each
/// request to its peer is one update.
pub(super) async fn measure_receiver(
    options: &NginxOptions,
    baseline: &Path,
) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(900);
    let earlier = NginxOptions {
        module: baseline.to_owned(),
        ..options.clone()
    };
    let mut all = Vec::new();
    for (algorithm, rate) in RULES {
        let new = cluster(options, 2, rate).await?;
        let old = cluster(&earlier, 2, rate).await?;
        let mut turns = Vec::new();
        for seed in 1..=options.turns {
            turns.push([
                turn(&new[..1], &new[1..], SCATTERED, seed).await?,
                turn(&old[..1], &old[1..], SCATTERED, seed).await?,
            ]);
        }
        let (what, names) = (
            format!("a receiver, {algorithm}"),
            ["this build", "the baseline"],
        );
        let target = Bar::AtMost(RECEIVER_CPU_RATIO_MAX);
        all.extend(figures(&what, names, &turns, Some(target)));
    }
    Ok(all)
}
