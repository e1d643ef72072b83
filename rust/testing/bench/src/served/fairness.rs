//! How eight members share a rate between a noisy tenant and a second one.
//!
//! Open loop: calls go out at random times, whatever the answers do. A call counts as served when
//! its answer arrives. The queues fill during a warm-up, which the rates leave out.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gabion_loader::schedule::{Arrivals, Schedule};
use gabion_server::protocol::{Code, descriptor, request};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::load::Client;
use super::queue::connect_to_owners;
use super::{ServedOptions, members};
use crate::BenchError;
use crate::report::{Bar, Figure, percentile};

const MEMBERS: usize = 8;
const LIMIT_PER_S: u32 = 10;
const QUEUE: &str = "match: request, queue: {size: 10, timeout: 10s, fair_by: tenant}";
const BUCKET: Kind = Kind {
    name: "bucket",
    options: "burst: 2, ",
    burst: Some(2),
};
const WINDOW: Kind = Kind {
    name: "window",
    options: "",
    burst: None,
};
const NOISY_PER_S: f64 = 50.0;
const QUIET_PER_S: f64 = 1.0;
const BUSY_PER_S: f64 = 10.0;
const WARM_UP: Duration = Duration::from_secs(5);
const MEASURED: Duration = Duration::from_secs(45);
const QUIET_P99_MS_MAX: f64 = 1_000.0;
const BUSY_SERVED_PER_S_MIN: f64 = 4.5;
const USED_PERCENT_MIN: f64 = 95.0;

/// A kind of limit.
struct Kind {
    name: &'static str,
    /// What it adds to the rule's rate.
    options: &'static str,
    burst: Option<u32>,
}

impl Kind {
    /// The most that it admits in a run that starts with a whole second, until `elapsed`.
    fn allowance(&self, elapsed: Duration) -> f64 {
        let rate = f64::from(LIMIT_PER_S);
        match self.burst {
            Some(burst) => f64::from(burst) + (rate * elapsed.as_secs_f64()).floor(),
            None => rate * (elapsed.as_secs() + 1) as f64,
        }
    }

    /// The most by which the answers have ever been ahead of the allowance. An answer can be late,
    /// so a count over a shorter span could show an excess where there is none.
    fn excess(&self, calls: &[&Call]) -> f64 {
        let served = calls.iter().filter(|call| call.is_served);
        let mut answers = Vec::from_iter(served.map(|call| call.answered));
        answers.sort_unstable();
        let mut most = 0.0_f64;
        for (count, answered) in (1_u32..).zip(answers) {
            most = most.max(f64::from(count) - self.allowance(answered));
        }
        most
    }
}

/// A call, with its times from the start of the run.
struct Call {
    sent: Duration,
    answered: Duration,
    is_served: bool,
}

/// What one tenant offers on one key.
struct Load<'a> {
    key: &'static str,
    tenant: &'static str,
    per_s: f64,
    /// Its calls go to these members in turn.
    clients: &'a [Client],
}

impl Load<'_> {
    fn spawn(&self, start: Instant, seed: u64) -> Result<Calls, BenchError> {
        let schedule = Schedule::constant(self.per_s, (WARM_UP + MEASURED).as_secs_f64());
        let schedule = schedule.map_err(BenchError::start("load"))?;
        let moments = schedule.spread(Arrivals::Independent).moments(seed);
        let entries = [("key", self.key), ("tenant", self.tenant)];
        let mut calls = JoinSet::new();
        for (due_ns, mut client) in moments.zip(self.clients.iter().cloned().cycle()) {
            let call = request("bench", vec![descriptor(&entries)]);
            let sent = Duration::from_nanos(due_ns);
            calls.spawn(async move {
                sleep_until(start + sent).await;
                let answer = client.should_rate_limit(call).await?.into_inner();
                Ok(Call {
                    sent,
                    answered: start.elapsed(),
                    is_served: answer.overall_code() == Code::Ok,
                })
            });
        }
        Ok(Calls(calls))
    }
}

/// The calls of a [`Load`] that is under way.
struct Calls(JoinSet<Result<Call, BenchError>>);

impl Calls {
    async fn finish(self) -> Result<Vec<Call>, BenchError> {
        self.0.join_all().await.into_iter().collect()
    }
}

/// The calls that are served in a second, after the warm-up.
fn served_per_s<'a>(calls: impl IntoIterator<Item = &'a Call>) -> f64 {
    let measured = WARM_UP..WARM_UP + MEASURED;
    let served = calls.into_iter().filter(|call| call.is_served);
    let count = served
        .filter(|own| measured.contains(&own.answered))
        .count();
    count as f64 / MEASURED.as_secs_f64()
}

/// When the next window of a second begins.
fn next_second() -> Instant {
    let now = Instant::now();
    let unix = SystemTime::now().duration_since(UNIX_EPOCH);
    let past = Duration::from_nanos(unix.unwrap_or_default().subsec_nanos().into());
    now + Duration::from_secs(1) - past
}

fn quiet_figures(kind: &Kind, calls: &[Call]) -> [Figure; 2] {
    let served = calls.iter().filter(|call| call.is_served).count();
    let percent = 100.0 * served as f64 / calls.len() as f64;
    let waits = calls
        .iter()
        .map(|own| own.answered.saturating_sub(own.sent));
    let p99 = percentile(&mut Vec::from_iter(waits), 0.99);
    let p99_ms = p99.map_or(f64::NAN, |wait| wait.as_secs_f64() * 1e3);
    let name = format!("{}, a tenant that offers {QUIET_PER_S}/s", kind.name);
    [
        Figure::barred(format!("{name}: served"), percent, "%", Bar::AtLeast(100.0)),
        Figure::barred(
            format!("{name}: wait at p99"),
            p99_ms,
            "ms",
            Bar::AtMost(QUIET_P99_MS_MAX),
        ),
    ]
}

/// Runs both contests at once, each on a key of its own.
async fn measure_kind(options: &ServedOptions, kind: &Kind) -> Result<Vec<Figure>, BenchError> {
    let rule = format!("rate: {LIMIT_PER_S}r/s, {}{QUEUE}", kind.options);
    let (_dir, all) = members(options, MEMBERS, &rule).await?;
    let clients = connect_to_owners(&all).await?;
    let start = next_second();
    let mut running = Vec::new();
    for (seed, (key, tenant, per_s, clients)) in (1..).zip([
        ("quiet", "noisy", NOISY_PER_S, &clients[..]),
        ("quiet", "second", QUIET_PER_S, &clients[..]),
        ("busy", "noisy", NOISY_PER_S, &clients[..]),
        ("busy", "second", BUSY_PER_S, &clients[..1]),
    ]) {
        let load = Load {
            key,
            tenant,
            per_s,
            clients,
        };
        running.push(load.spawn(start, seed)?);
    }
    let mut finished = Vec::new();
    for calls in running {
        finished.push(calls.finish().await?);
    }
    let [beside_quiet, quiet, beside_busy, busy] = &finished[..] else {
        unreachable!("there are four loads");
    };
    let mut used_percent = f64::INFINITY;
    let mut excess = 0.0_f64;
    for (noisy, second) in [(beside_quiet, quiet), (beside_busy, busy)] {
        let calls = Vec::from_iter(noisy.iter().chain(second));
        let per_s = served_per_s(calls.iter().copied());
        used_percent = used_percent.min(100.0 * per_s / f64::from(LIMIT_PER_S));
        excess = excess.max(kind.excess(&calls));
    }
    let name = kind.name;
    let mut figures = Vec::from(quiet_figures(kind, quiet));
    figures.extend([
        Figure::barred(
            format!("{name}, a tenant that offers {BUSY_PER_S}/s at one member: served"),
            served_per_s(busy),
            "1/s",
            Bar::AtLeast(BUSY_SERVED_PER_S_MIN),
        ),
        Figure::barred(
            format!("{name}: rate used"),
            used_percent,
            "%",
            Bar::AtLeast(USED_PERCENT_MIN),
        ),
        Figure::barred(
            format!("{name}: served beyond the limit"),
            excess,
            "hits",
            Bar::AtMost(0.0),
        ),
    ]);
    Ok(figures)
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let mut figures = measure_kind(options, &BUCKET).await?;
    figures.extend(measure_kind(options, &WINDOW).await?);
    Ok(figures)
}
