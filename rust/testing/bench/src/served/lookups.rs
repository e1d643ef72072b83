//! What a large lookup costs, and how soon a changed file is active.

use std::fmt::Write as _;
use std::process::Command;
use std::time::Instant;

use gabion_testkit::member::Member;
use gabion_testkit::wait::retry;
use gabion_testkit::{RunDir, procfs};

use super::{ServedOptions, single};
use crate::BenchError;
use crate::report::{Bar, Figure};

const POLICY: &str = "attributes: {plan: {lookup: {from: key, file: plans.csv, copy_dir: .}}}
limits:
- {name: b, domain: bench, match: request, descriptors: [{key: key}], rate: 1r/d,
   limit_from: plan}";

fn write(dir: &RunDir, keys: u64) -> Result<(), BenchError> {
    let mut text = String::from("customer,plan\n");
    for key in 0..keys {
        let _ = writeln!(text, "cus_{key:014x},{}r/d", 1_000 * (1 + key % 50));
    }
    let part = dir.path().join("part");
    std::fs::write(&part, text)?;
    Ok(std::fs::rename(part, dir.path().join("plans.csv"))?)
}

/// Waits until the member has this many keys, in the file that it maps.
async fn wait_for(member: &Member, keys: u64) -> Result<(), BenchError> {
    retry(|| async {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        match member.snapshot().await?["lookups"][0]["keys"] == keys {
            true => Ok(()),
            false => Err(BenchError::Void("the lookup was not loaded".to_owned())),
        }
    })
    .await
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let mut figures = Vec::new();
    for millions in [1, 10] {
        let dir = RunDir::new("gabion-bench")?;
        let keys = millions * 1_000_000;
        write(&dir, 1)?;
        let member = single(Command::new(&options.gabiond), &dir, "lookups", POLICY).await?;
        wait_for(&member, 1).await?;
        let pid = member.process.id();
        let megabytes = |field| procfs::status(pid, field).map_or(f64::NAN, |k| k as f64 / 976.6);
        let resident = megabytes("VmRSS:");
        let cpu = cpu_seconds(&member).await?;
        write(&dir, keys)?;
        let started = Instant::now();
        wait_for(&member, keys).await?;
        let took = started.elapsed().as_secs_f64();
        // The copy is saved and mapped after it is active.
        tokio::time::sleep(std::time::Duration::from_secs(1 + millions / 2)).await;
        let cpu = cpu_seconds(&member).await? - cpu;
        let most = |one: f64| Some(Bar::AtMost(one * millions as f64));
        let name = |what: &str| format!("a lookup of {millions} million keys: {what}");
        let kept = megabytes("VmRSS:") - resident;
        let peak = megabytes("VmHWM:") - resident;
        figures.extend([
            Figure::new(name("memory"), kept, "MB", most(40.0)),
            Figure::stated(name("memory while it loads"), peak, "MB"),
            Figure::new(name("CPU time to load"), cpu, "s", most(1.0)),
            Figure::new(name("time until it is active"), took, "s", most(2.0)),
        ]);
    }
    Ok(figures)
}

async fn cpu_seconds(member: &Member) -> Result<f64, BenchError> {
    let page = gabion_testkit::http::get(member.admin, "/metrics", &[]).await?;
    let mut lines = page.body.lines();
    let line = lines.find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
    let seconds = line.and_then(|text| text.parse().ok());
    seconds.ok_or_else(|| BenchError::Void("the member reports no CPU time".to_owned()))
}
