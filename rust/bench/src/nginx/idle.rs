//! Resident memory of many zones that get no traffic, with gossip on.

use gabion_testkit::procfs;

use super::server::Server;
use super::NginxOptions;
use crate::report::{Bar, Figure};
use crate::BenchError;

const ZONES: usize = 200;
const RESIDENT_MAX_MIB: f64 = 32.0;

pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let zone = |n| format!("gabion_limit_req_zone $binary_remote_addr zone=z{n}:5m rate=10r/s;\n");
    let location = |n| format!("location /{n} {{ gabion_limit_req zone=z{n}; empty_gif; }}\n");
    let zones: String = (0..ZONES).map(zone).collect();
    let locations: String = (0..ZONES).map(location).collect();
    let cluster = Server::cluster(options, 2, &zones, &locations).await?;
    let scrubbed = |status: &serde_json::Value| {
        status["gossip"]["pump_counters"]["scrub_passes"].as_u64() > Some(0)
    };
    let server = &cluster[0];
    server.wait_for("every zone is scrubbed", scrubbed).await?;
    let worker = resident_mib(&server.workers())?;
    // Pages that the two processes share count twice.
    let all = worker + resident_mib(&[server.master()])?;
    let name = |what| format!("{ZONES} idle 5m zones, gossip on: {what}");
    Ok(vec![
        Figure::stated(name("the worker"), worker, "MiB"),
        Figure::barred(
            name("master and worker"),
            all,
            "MiB",
            Bar::AtMost(RESIDENT_MAX_MIB),
        ),
    ])
}

fn resident_mib(pids: &[u32]) -> Result<f64, BenchError> {
    let kib: Option<u64> = pids.iter().map(|pid| procfs::status(*pid, "VmRSS:")).sum();
    kib.filter(|kib| *kib > 0)
        .map(|kib| kib as f64 / 1_024.0)
        .ok_or_else(|| BenchError::Void("a process of nginx has no VmRSS".into()))
}
