//! Resident memory of many zones that get no traffic, with gossip on.

use super::NginxOptions;
use super::server::Server;
use crate::BenchError;
use crate::report::{Bar, Figure};

const ZONES: usize = 200;
const RESIDENT_MAX_MIB: f64 = 32.0;

pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let zone = |n| format!("gabion_limit_req_zone $binary_remote_addr zone=z{n}:5m rate=10r/s;\n");
    let location = |n| format!("location /{n} {{ gabion_limit_req zone=z{n}; empty_gif; }}\n");
    let zones: String = (0..ZONES).map(zone).collect();
    let locations: String = (0..ZONES).map(location).collect();
    let mut cluster = Server::cluster(options, 2, &zones, &locations).await?;
    let scrubbed = |status: &serde_json::Value| {
        status["gossip"]["pump_counters"]["scrub_passes"].as_u64() > Some(0)
    };
    cluster[0]
        .wait_for("every zone is scrubbed", scrubbed)
        .await?;
    // The peer would take a share of the module's pages.
    cluster.truncate(1);
    let workers = cluster[0].workers();
    let all = [&workers[..], &[cluster[0].master()]].concat();
    let name = |what| format!("{ZONES} idle 5m zones, gossip on: {what}");
    let target = Bar::AtMost(RESIDENT_MAX_MIB);
    Ok(vec![
        Figure::barred(
            name("the worker's RSS"),
            mib(&workers, "Rss:")?,
            "MiB",
            target,
        ),
        // PSS counts a page that master and worker share once, and RSS twice.
        Figure::barred(
            name("PSS of all processes"),
            mib(&all, "Pss:")?,
            "MiB",
            target,
        ),
        Figure::stated(name("RSS of all processes"), mib(&all, "Rss:")?, "MiB"),
    ])
}

/// The sum of one field of `smaps_rollup` over processes.
fn mib(pids: &[u32], field: &str) -> Result<f64, BenchError> {
    let mut kib = 0.0;
    for pid in pids {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
        let value = text.lines().find_map(|line| line.strip_prefix(field));
        kib += value
            .and_then(|value| value.split_whitespace().next()?.parse::<f64>().ok())
            .ok_or_else(|| BenchError::Void(format!("process {pid} has no {field}")))?;
    }
    Ok(kib / 1_024.0)
}
