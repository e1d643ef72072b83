//! Reloads of many rules under load: how long they take, and how late answers are meanwhile.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gabion_testkit::{RunDir, http};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{ServedOptions, load, single};
use crate::BenchError;
use crate::limits::{
    MANY_RULES, RELOAD_ANSWER_MS_MAX, RELOAD_CLIENTS, RELOAD_MS_MAX, RELOAD_PAUSE, RELOADS,
};
use crate::report::{Bar, Figure};

/// `n` rules, of which requests match the first.
fn rules(n: u64, rate: u64) -> String {
    let rule = |i: u64| {
        let key = if i == 0 {
            "key".to_owned()
        } else {
            format!("k{i}")
        };
        format!("- {{name: r{i}, domain: bench, rate: {rate}r/d, descriptors: [{{key: {key}}}]}}\n")
    };
    let rules: String = (0..n).map(rule).collect();
    format!("limits:\n{rules}")
}

async fn post_reload(admin: SocketAddr) -> Result<f64, BenchError> {
    let answer = http::post(admin, "/reload", "").await?.body;
    let ms = answer.split("reloaded in ").nth(1);
    let ms = ms.and_then(|rest| rest.split(' ').next()?.parse().ok());
    ms.ok_or_else(|| BenchError::Void(format!("no time in {answer}")))
}

/// Sends requests until stopped, and returns the longest latency in milliseconds.
async fn client(addr: SocketAddr, name: String, stop: Arc<AtomicBool>) -> Result<f64, BenchError> {
    let mut client = load::connect(addr).await?;
    let mut longest = Duration::ZERO;
    // Relaxed: a flag that carries no other memory.
    while !stop.load(Ordering::Relaxed) {
        let since = Instant::now();
        load::remaining(&mut client, &name).await?;
        longest = longest.max(since.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(longest.as_secs_f64() * 1e3)
}

fn put(file: &Path, head: &str, rules: &str) -> Result<(), BenchError> {
    let part = file.with_extension("part");
    std::fs::write(&part, format!("{head}{rules}"))?;
    Ok(std::fs::rename(&part, file)?)
}

/// Measures two kinds of reload: changed limits only, and a changed number of rules.
///
/// # Errors
/// The member does not start, answer, or reload.
pub async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let dir = RunDir::new("gabion-bench")?;
    let first = rules(MANY_RULES, 1_000_000);
    let command = std::process::Command::new(&options.gabiond);
    let gabiond = single(command, &dir, "reload", &first).await?;
    let (addr, admin) = (gabiond.envoy, gabiond.admin);
    let file = dir.path().join("reload.yaml");
    let text = std::fs::read_to_string(&file)?;
    let head = text.split("limits:").next().unwrap_or_default().to_owned();
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for n in 0..RELOAD_CLIENTS {
        clients.spawn(client(addr, format!("client-{n}"), Arc::clone(&stop)));
    }
    let (mut same, mut other) = (0f64, 0f64);
    for round in 0..RELOADS {
        put(&file, &head, &rules(MANY_RULES, 1_000_001 + round))?;
        same = same.max(post_reload(admin).await?);
        tokio::time::sleep(RELOAD_PAUSE).await;
        put(&file, &head, &rules(MANY_RULES + 1 + round, 1_000_000))?;
        other = other.max(post_reload(admin).await?);
        tokio::time::sleep(RELOAD_PAUSE).await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut longest = 0f64;
    while let Some(ended) = clients.join_next().await {
        longest = longest.max(ended.map_err(|e| BenchError::Void(e.to_string()))??);
    }
    let barred = |what: &str, value| {
        let name = format!("{MANY_RULES} rules: {what}, longest of {RELOADS}");
        Figure::barred(name, value, "ms", Bar::AtMost(RELOAD_MS_MAX))
    };
    Ok(vec![
        barred("reload of other limits", same),
        barred("reload of other rules, into a new table", other),
        Figure::barred(
            "latest answer to a steady client meanwhile",
            longest,
            "ms",
            Bar::AtMost(RELOAD_ANSWER_MS_MAX),
        ),
    ])
}
