//! Benchmarks of running `gabiond` processes, all on loopback.

mod bans;
mod churn;
pub mod cluster;
pub mod echo;
pub mod envoy;
pub mod exact;
mod fairness;
pub(crate) mod gossip_cost;
mod idle;
mod lds;
mod load;
mod lookups;
pub mod owners;
mod queue;
pub mod ratio;
pub mod reload;
mod side;
mod slots;
mod teams;
pub mod versus;

use std::path::PathBuf;
use std::process::Command;

use gabion_testkit::RunDir;
use gabion_testkit::member::{ClusterSpec, Member, start_cluster};

use crate::BenchError;
use crate::report::Report;

/// What the measurements on processes need.
#[derive(Clone, Debug)]
pub struct ServedOptions {
    /// Path of `gabiond`, built with `--release`.
    pub gabiond: PathBuf,
    /// Only measurements whose group contains this.
    pub only: Option<String>,
}

/// Measures everything that needs `gabiond`.
pub async fn run(options: &ServedOptions, report: &mut Report) {
    let wanted = |group: &str| group.contains(options.only.as_deref().unwrap_or_default());
    if wanted("exact") {
        report.take("exact", exact::measure(options).await);
    }
    if wanted("ratio") {
        report.take("ratio", ratio::one(options).await);
    }
    if wanted("site") {
        report.take("site", ratio::site(options).await);
    }
    if wanted("matched") {
        report.take("matched", ratio::matched(options).await);
    }
    if wanted("rules") {
        report.take("rules", ratio::many(options).await);
    }
    if wanted("reload") {
        report.take("reload", reload::measure(options).await);
    }
    if wanted("slots") {
        report.take("slots", slots::measure(options).await);
    }
    if wanted("queue") {
        report.take("queue", queue::measure(options).await);
    }
    if wanted("fairness") {
        report.take("fairness", fairness::measure(options).await);
    }
    if wanted("bans") {
        report.take("bans", bans::measure(options).await);
    }
    if wanted("lookups") {
        report.take("lookups", lookups::measure(options).await);
    }
    if wanted("idle") {
        report.take("idle", idle::measure(options).await);
    }
    if wanted("cluster") {
        report.take("cluster", cluster::measure(options).await);
    }
}

/// One member that gossips with nobody, with `config` as its rules and settings.
async fn single(
    mut command: Command,
    dir: &RunDir,
    name: &str,
    config: &str,
) -> Result<Member, BenchError> {
    let file = dir.path().join(format!("{name}.yaml"));
    let text = format!(
        "envoy_bind: 127.0.0.1:0\nadmin_bind: 127.0.0.1:0\n\
         gossip: {{bind: '127.0.0.1:0', cluster_id: {name}}}\n{config}"
    );
    std::fs::write(&file, text)?;
    command.arg(&file);
    Ok(Member::launch(name, command, dir.path()).await?)
}

/// Members with one limit; the folder holds their files.
async fn members(
    options: &ServedOptions,
    n: usize,
    rate: &str,
) -> Result<(RunDir, Vec<Member>), BenchError> {
    gabion_testkit::wait::avoid_midnight(120);
    let dir = RunDir::new("gabion-bench")?;
    let spec = ClusterSpec {
        program: options.gabiond.clone(),
        limits: format!(
            "limits: [{{name: b, domain: bench, descriptors: [{{key: key}}], {rate}}}]"
        ),
        members: n,
    };
    let members = start_cluster(&spec, dir.path()).await?;
    Ok((dir, members))
}
