//! Compares two rate-limit services under `h2load -c4 -m32`, with the servers on one core.
//!
//! Rounds alternate between the two and the median over pairs of rounds counts, so a change in the
//! machine's speed affects both alike.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gabion_server::protocol::RateLimitRequest;
use gabion_testkit::member::Member;
use gabion_testkit::{RunDir, procfs};
use prost::Message as _;

use super::load;
use crate::BenchError;
use crate::limits::{
    PACED_KEYS, PACED_ROUND, PACED_ROUNDS, RATIO_CONNECTIONS, RATIO_ROUND, RATIO_STREAMS,
};
use crate::report::{Bar, Figure, median, percentile};
use crate::system::{Core, cpu_seconds, output};

const METHOD: &str = "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
/// One of the site's paying users.
pub(super) const KEY: &str = "1000";
const WARM_UP_CALLS: f64 = 10_000.0;

/// One of the services.
pub(super) struct Side {
    pub(super) addr: SocketAddr,
    /// The processes whose CPU time and memory count.
    pub(super) pids: Vec<u32>,
    /// It must charge one hit to [`KEY`].
    pub(super) call: RateLimitRequest,
}

struct Round {
    cpu_us: f64,
    per_s: f64,
    p99_us: f64,
}

impl Side {
    pub(super) fn of(member: &Member, call: RateLimitRequest) -> Side {
        Side {
            addr: member.envoy,
            pids: vec![member.process.id()],
            call,
        }
    }

    /// Sends `calls` requests at the given rate, or as fast as they are answered.
    async fn round(&self, calls: f64, per_s: Option<f64>) -> Result<Round, BenchError> {
        let dir = RunDir::new("gabion-h2load")?;
        let message = self.call.encode_to_vec();
        // gRPC's prefix is a zero byte and a 32-bit length.
        let prefix = &(message.len() as u64).to_be_bytes()[3..];
        std::fs::write(dir.path().join("body"), [prefix, &message].concat())?;
        let mut h2load = Core::Client.command("h2load")?;
        h2load
            .current_dir(dir.path())
            .args(["-Hcontent-type: application/grpc", "-Hte: trailers"])
            .args(["--data=body", "-N10s", &format!("-n{}", calls.ceil())])
            .arg(format!("-c{RATIO_CONNECTIONS}"))
            .arg(format!("-m{RATIO_STREAMS}"));
        if let Some(per_s) = per_s {
            let each = per_s / RATIO_CONNECTIONS as f64;
            h2load.args(["--log-file=log", &format!("--rps={each}")]);
        }
        let mut client = load::connect(self.addr).await?;
        let remaining = load::remaining(&mut client, KEY).await?;
        let (cpu_s, started) = (cpu_seconds(&self.pids)?, Instant::now());
        output(h2load.arg(format!("http://{}/{METHOD}", self.addr)))?;
        let (cpu_s, took) = (cpu_seconds(&self.pids)? - cpu_s, started.elapsed());
        // h2load takes a gRPC error for a success, so the counter has to confirm every call.
        let counted = remaining.saturating_sub(load::remaining(&mut client, KEY).await? + 1);
        if f64::from(counted) < calls {
            let why = format!("only {counted} of {calls:.0} calls were counted");
            return Err(BenchError::Void(why));
        }
        let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        let latency_us = |line: &str| line.split('\t').nth(2)?.parse().ok();
        let mut latencies_us: Vec<u32> = log.lines().filter_map(latency_us).collect();
        Ok(Round {
            cpu_us: cpu_s * 1e6 / calls,
            per_s: calls / took.as_secs_f64(),
            p99_us: percentile(&mut latencies_us, 0.99).map_or(f64::NAN, f64::from),
        })
    }

    fn resident_mb(&self) -> f64 {
        let kib = |pid: &u32| procfs::status(*pid, "VmRSS:").map_or(f64::NAN, |kib| kib as f64);
        self.pids.iter().map(kib).sum::<f64>() * 1024.0 / 1e6
    }
}

/// Targets for the first side. The ratios are to the second side.
#[derive(Default)]
pub(super) struct Targets {
    pub(super) cpu_ratio: Option<Bar>,
    pub(super) p99_ratio: Option<Bar>,
    pub(super) resident_mb: Option<Bar>,
}

/// Saturates both sides in turns, then offers both half of what the slower one sustains.
pub(super) async fn compare(
    names: [&str; 2],
    sides: [Side; 2],
    rounds: usize,
    targets: Targets,
) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(300);
    let turns = |rounds| (0..rounds).flat_map(|n: usize| [n % 2, 1 - n % 2]);
    let calls = |per_s: f64, length: Duration| per_s * length.as_secs_f64();
    let mut speeds = Vec::new();
    for side in &sides {
        load::fill(side.addr, PACED_KEYS).await?;
        speeds.push(side.round(WARM_UP_CALLS, None).await?.per_s);
    }
    let [mut full, mut half]: [[Vec<Round>; 2]; 2] = Default::default();
    for i in turns(rounds) {
        full[i].push(sides[i].round(calls(speeds[i], RATIO_ROUND), None).await?);
    }
    let peak = |i: usize| median(full[i].iter().map(|round| round.per_s));
    let per_s = peak(0).min(peak(1)) / 2.0;
    for i in turns(PACED_ROUNDS) {
        let round = sides[i].round(calls(per_s, PACED_ROUND), Some(per_s));
        half[i].push(round.await?);
    }
    let p99_us = |i: usize| median(half[i].iter().map(|round| round.p99_us));
    let mut figures = Vec::new();
    for (i, target) in [targets.resident_mb, None].into_iter().enumerate() {
        let name = |what: &str| format!("{}: {what}", names[i]);
        let cpu_us = median(full[i].iter().map(|round| round.cpu_us));
        let memory = name(&format!("RSS with {PACED_KEYS} keys"));
        figures.extend([
            Figure::stated(name("CPU per decision"), cpu_us, "us"),
            Figure::stated(name("requests per second at saturation"), peak(i), "1/s"),
            Figure::stated(name(&format!("p99 at {per_s:.0}/s")), p99_us(i), "us"),
            Figure::new(memory, sides[i].resident_mb(), "MB", target),
        ]);
    }
    let pairs = full[0].iter().zip(&full[1]);
    let cpu = median(pairs.map(|(a, b)| a.cpu_us / b.cpu_us));
    let name = |what| format!("{} against {}: {what}", names[0], names[1]);
    figures.extend([
        Figure::new(name("CPU"), cpu, "x", targets.cpu_ratio),
        Figure::new(name("p99"), p99_us(0) / p99_us(1), "x", targets.p99_ratio),
    ]);
    Ok(figures)
}
