//! Benchmarks of the nginx module against core `limit_req` and against no limiter.
//!
//! Rates are requests per CPU second of nginx's workers, so other load on the host matters little.
//! The alternatives take turns, and results from the same turn are compared.

mod connections;
mod console;
mod delay;
mod fleet;
mod idle;
mod instructions;
mod keys;
mod policies;
mod queue;
mod rates;
mod server;

use std::path::{Path, PathBuf};

pub(crate) use policies::instructions as site_instructions;
pub(crate) use server::{Launch, Server};

use crate::report::Report;

/// What the measurements need.
#[derive(Clone, Debug)]
pub struct NginxOptions {
    /// nginx's binary.
    pub nginx: PathBuf,
    /// The module, built with `--release` for it.
    pub module: PathBuf,
    /// Only measurements whose group contains this.
    pub only: Option<String>,
    /// Turns of each location.
    pub turns: usize,
}

/// Measures; every figure goes into the report.
pub async fn run(options: &NginxOptions, report: &mut Report) {
    run_against(options, None, report).await;
}

/// As [`run`]. A receiver's CPU is compared with that of an earlier release's module, if given.
pub async fn run_against(options: &NginxOptions, baseline: Option<&Path>, report: &mut Report) {
    let only = options.only.as_deref();
    let wanted = |group: &str| only.is_none_or(|only| group.contains(only));
    if wanted("site-cpu") {
        report.take("site-cpu", policies::cpu(options).await);
    }
    if wanted("site-instructions") {
        report.take("site-instructions", policies::instructions(options).await);
    }
    if wanted("instructions") {
        report.take("instructions", instructions::measure(options).await);
    }
    if wanted("rates") {
        report.take("rates", rates::measure(options).await);
    }
    if wanted("hot") {
        report.take("hot", rates::measure_hot(options).await);
    }
    if wanted("keys") {
        report.take("keys", keys::measure(options).await);
    }
    if wanted("fleet") {
        report.take("fleet", fleet::measure(options).await);
    }
    if wanted("fleet-recurring") {
        report.take("recurring", fleet::measure_recurring(options).await);
    }
    if let Some(baseline) = baseline.filter(|_| wanted("fleet-receiver")) {
        report.take("receiver", fleet::measure_receiver(options, baseline).await);
    }
    if wanted("connections") {
        report.take("connections", connections::measure(options).await);
    }
    if wanted("pacing") {
        report.take("pacing", delay::pacing(options).await);
    }
    if wanted("memory") {
        report.take("memory", delay::memory(options).await);
    }
    if wanted("console") {
        report.take("console", console::measure(options).await);
    }
    if wanted("queue") {
        report.take("queue", queue::measure(options).await);
    }
    if wanted("idle-zones") {
        report.take("idle-zones", idle::measure(options).await);
    }
    if wanted("exact") {
        report.take("exact", rates::measure_exact(options).await);
    }
}
