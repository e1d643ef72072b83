//! gabiond against Envoy's reference rate-limit service and its Redis: same client, same rule, same
//! run.
//!
//! The reference service runs twice: with its defaults, and with the pipelining that its manual
//! advises under load. The targets apply to both.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;

use gabion_testkit::process::Process;
use gabion_testkit::wait::{PATIENCE, retry};
use gabion_testkit::{RunDir, port};

use super::ratio::one_rule;
use super::side::{KEY, Side, Targets, compare};
use super::{ServedOptions, load, single};
use crate::BenchError;
use crate::limits::{REFERENCE_P99_MAX, REFERENCE_RATIO_MIN, REFERENCE_ROUNDS};
use crate::report::{Bar, Figure};
use crate::system::Core;

/// The rule of [`one_rule`], as the reference service writes it.
const RULES: &str = "domain: bench\ndescriptors:\n  - key: key\n    rate_limit:\n      \
                     unit: day\n      requests_per_unit: 4000000000\n";

/// The reference service's variants: a name, and settings beyond those of [`service`].
const VARIANTS: [(&str, &[(&str, &str)]); 2] = [
    ("default", &[]),
    (
        "pipelined",
        &[
            ("REDIS_PIPELINE_WINDOW", "150us"),
            ("REDIS_PIPELINE_LIMIT", "8"),
        ],
    ),
];

/// The programs that make up the reference service.
#[derive(Clone, Debug)]
pub struct Programs {
    /// The service.
    pub reference: PathBuf,
    /// Its store.
    pub redis: PathBuf,
}

async fn redis(programs: &Programs, dir: &RunDir) -> Result<(Process, u16), BenchError> {
    let port = port::reserve()?.port();
    let mut command = Core::Server.command(&programs.redis)?;
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1"]);
    command.args(["--save", "", "--appendonly", "no", "--dir"]);
    command.arg(dir.path());
    let fix = "install it: apt-get install redis-server";
    let mut process = Process::start("redis", command, dir.path(), fix)?;
    let addr = SocketAddr::from(([127, 0, 0, 1], port));
    let answers = || TcpStream::connect(addr).ok();
    process.wait_until(PATIENCE, answers).await?;
    Ok((process, port))
}

async fn service(
    programs: &Programs,
    dir: &RunDir,
    redis: u16,
    more: &[(&str, &str)],
) -> Result<(Process, SocketAddr), BenchError> {
    let reserve = || port::reserve().map(|address| address.port());
    let [grpc, http, debug] = [reserve()?, reserve()?, reserve()?];
    let config = dir.path().join("runtime/ratelimit/config");
    std::fs::create_dir_all(&config)?;
    std::fs::write(config.join("bench.yaml"), RULES)?;
    let mut command = Core::Server.command(&programs.reference)?;
    command
        .env("RUNTIME_ROOT", dir.path().join("runtime"))
        .env("RUNTIME_SUBDIRECTORY", "ratelimit")
        .env("REDIS_SOCKET_TYPE", "tcp")
        .env("REDIS_URL", format!("127.0.0.1:{redis}"))
        .env("GRPC_HOST", "127.0.0.1")
        .env("GRPC_PORT", grpc.to_string())
        .env("HOST", "127.0.0.1")
        .env("PORT", http.to_string())
        .env("DEBUG_HOST", "127.0.0.1")
        .env("DEBUG_PORT", debug.to_string())
        .env("USE_STATSD", "false")
        .env("LOG_LEVEL", "error")
        .envs(more.iter().copied());
    let fix = "tools/bench versus builds it";
    let mut process = Process::start("reference", command, dir.path(), fix)?;
    let addr = SocketAddr::from(([127, 0, 0, 1], grpc));
    let answers = || TcpStream::connect(addr).ok();
    process.wait_until(PATIENCE, answers).await?;
    Ok((process, addr))
}

/// Starts the service and its Redis, and waits until they count.
pub(super) async fn start(
    programs: &Programs,
    dir: &RunDir,
    settings: &[(&str, &str)],
) -> Result<([Process; 2], SocketAddr), BenchError> {
    let (redis, port) = redis(programs, dir).await?;
    let (process, addr) = service(programs, dir, port, settings).await?;
    retry(|| async { load::remaining(&mut load::connect(addr).await?, "loaded").await }).await?;
    Ok(([process, redis], addr))
}

/// Measures both ways of the reference service.
///
/// # Errors
/// A program does not start, answer or count.
pub async fn measure(
    options: &ServedOptions,
    programs: &Programs,
) -> Result<Vec<Figure>, BenchError> {
    let mut figures = Vec::new();
    for (variant, settings) in VARIANTS {
        let dir = RunDir::new("gabion-versus")?;
        let (processes, addr) = start(programs, &dir, settings).await?;
        let command = Core::Server.command(&options.gabiond)?;
        let gabiond = single(command, &dir, "gabiond", &one_rule()).await?;
        let theirs = Side {
            addr,
            pids: processes.iter().map(Process::id).collect(),
            call: load::hits(KEY, 1),
        };
        let targets = Targets {
            cpu_ratio: Some(Bar::AtMost(1.0 / REFERENCE_RATIO_MIN)),
            p99_ratio: Some(Bar::AtMost(REFERENCE_P99_MAX)),
            resident_mb: None,
        };
        let names = ["gabiond", &format!("ratelimit + Redis ({variant})")];
        let sides = [Side::of(&gabiond, theirs.call.clone()), theirs];
        figures.extend(compare(names, sides, REFERENCE_ROUNDS, targets).await?);
    }
    Ok(figures)
}
