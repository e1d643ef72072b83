//! `gabion-demo`: enforces one limit across nginx, Envoy and gabiond on loopback, in under a
//! minute.
//!
//! It exits with 0 only if the excess stayed within the stated bound and nearly all of the limit
//! was admitted. It stops its child processes on exit and on interrupt.
#![forbid(unsafe_code)]
// Floats are used for reported figures, where the last bits do not matter.
#![allow(clippy::cast_precision_loss)]

mod cluster;
mod login;
mod measure;
mod module;
mod outcome;
mod traffic;
mod window;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// nginx, two gabiond, two Envoys, one limit of 600 per minute, 2,400 requests in 10 seconds.
#[derive(Debug, Parser)]
#[command(name = "gabion-demo", version)]
struct Cli {
    #[command(flatten)]
    programs: Programs,
    /// Write the figures as JSON to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Seed of the request arrival times.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Keep running afterwards with varied traffic, for the console, until interrupted.
    #[arg(long)]
    keep: bool,
}

/// The programs to run, apart from Envoy.
#[derive(Debug, clap::Args)]
struct Programs {
    /// Path of `gabiond`.
    #[arg(long)]
    gabiond: PathBuf,
    /// Path of `nginx`.
    #[arg(long)]
    nginx: PathBuf,
    /// Path of the module for that nginx.
    #[arg(long)]
    nginx_module: PathBuf,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(e) => return failed(&e),
    };
    match runtime.block_on(show(&cli)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => failed(&*e),
    }
}

/// Returns whether the limit held. An interrupt drops the cluster, and with it every child.
async fn show(cli: &Cli) -> Result<bool, AnyError> {
    let (cluster, held) = tokio::select! {
        ended = demo(cli) => ended?,
        () = interrupt() => return Err("interrupted".into()),
    };
    if cli.keep {
        println!("\n{}", cluster.describe());
        println!("Running until Ctrl-C, or: kill {}", std::process::id());
        tokio::select! {
            Err(error) = traffic::run(&cluster, cli.seed) => return Err(error),
            () = interrupt() => {}
        }
    }
    Ok(held)
}

fn failed(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("demo: {error}");
    ExitCode::FAILURE
}

async fn demo(cli: &Cli) -> Result<(cluster::Cluster, bool), AnyError> {
    let mut cluster = cluster::Cluster::start(&cli.programs).await?;
    let replication = measure::convergence(&cluster).await?;
    window::wait_for_window().await;
    let load = measure::load(&cluster, cli.seed).await?;
    let outcome = outcome::Outcome::new(&load, &replication);
    print!("\n{}", outcome.table());
    if let Some(path) = &cli.json {
        std::fs::write(path, outcome.json()).map_err(|e| format!("{}: {e}", path.display()))?;
    }
    let mut failures = outcome.failures();
    failures.extend(login::show(&cluster).await?);
    for reason in &failures {
        eprintln!("demo: {reason}");
    }
    if !failures.is_empty() {
        let files = cluster.keep_files();
        eprintln!(
            "demo: logs and configuration are left in {}",
            files.display()
        );
    }
    Ok((cluster, failures.is_empty()))
}

/// Waits for SIGINT or SIGTERM.
async fn interrupt() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminate.recv() => {}
            }
        }
        // Without a handler, the signal's default action ends the process.
        Err(_) => std::future::pending().await,
    }
}
