//! What an open console costs an instance and its peer, with a million keys under 1,000 rules.
//!
//! Half of the keys belong to the rule whose histogram is shown. The requests are the page's.

use std::time::{Duration, Instant};

use gabion_testkit::http;

use super::NginxOptions;
use super::keys::{KEYS, fill_at, wait_for_all};
use super::server::Server;
use crate::BenchError;
use crate::report::{Bar, Figure};

const RULES: u64 = 1_000;
const REFRESH: Duration = Duration::from_secs(2);
const REFRESHES: u32 = 20;
/// The page repeats a scan after this many times its duration.
const SCAN_PAUSE: f64 = 250.0;
const STATE: &str = "/admin/ui/state";
const SHARES: &str = "/admin/ui/shares?rule=r0";

/// The CPU seconds of the first server, its peer, and the thread that serves the first's requests.
fn spent(cluster: &[Server]) -> Result<[f64; 3], BenchError> {
    let pid = cluster[0].workers()[0];
    let text = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/schedstat"))?;
    let ns = text.split(' ').next().and_then(|ns| ns.parse().ok());
    let thread = ns.unwrap_or(f64::NAN) / 1e9;
    Ok([cluster[0].cpu_seconds()?, cluster[1].cpu_seconds()?, thread])
}

/// Asks for a page at each refresh. Returns the longest wait, and [`spent`] per refresh.
async fn watch(cluster: &[Server], path: Option<&str>) -> Result<(f64, [f64; 3]), BenchError> {
    let before = spent(cluster)?;
    let mut longest = Duration::ZERO;
    for _ in 0..REFRESHES {
        let started = Instant::now();
        if let Some(path) = path {
            http::get_json(cluster[0].addr, path).await?;
        }
        longest = longest.max(started.elapsed());
        tokio::time::sleep(REFRESH.saturating_sub(started.elapsed())).await;
    }
    let after = spent(cluster)?;
    let each = std::array::from_fn(|at| (after[at] - before[at]) / f64::from(REFRESHES));
    Ok((longest.as_secs_f64(), each))
}

pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    gabion_testkit::wait::avoid_midnight(600);
    let rules = (0..RULES).map(|n| format!("gabion_limit_rule r{n} $args rate=1000r/d;\n"));
    let rules = "gabion_limit_zone zone=z:128m;".to_owned() + &rules.collect::<String>();
    let locations =
        (0..RULES).map(|n| format!("location = /r{n} {{ gabion_limit r{n}; empty_gif; }}\n"));
    let locations = locations.collect::<String>() + "location /admin/ { gabion_admin; }";
    let cluster = Server::cluster(options, 2, &rules, &locations).await?;
    fill_at(&cluster, |key| format!("/r{}", key % 2 * (key / 2 % RULES)))?;
    for server in &cluster {
        wait_for_all(server).await?;
    }
    let (_, closed) = watch(&cluster, None).await?;
    let (refresh_s, open) = watch(&cluster, Some(STATE)).await?;
    let (scan_s, scanning) = watch(&cluster, Some(SHARES)).await?;
    let percent = |at: usize| 100.0 * (open[at] - closed[at]) / REFRESH.as_secs_f64();
    let stall_ms = 1e3 * (open[2].max(scanning[2]) - closed[2]);
    let name = |what| format!("the console, {KEYS} keys, {RULES} rules: {what}");
    let at_most =
        |what, value, unit, most| Figure::barred(name(what), value, unit, Bar::AtMost(most));
    Ok(vec![
        at_most("longest refresh", refresh_s, "s", 1.0),
        at_most("longest scan", scan_s, "s", 1.0),
        at_most("CPU", percent(0) + 100.0 / SCAN_PAUSE, "% of a core", 2.0),
        Figure::stated(name("peer's CPU"), percent(1), "% of a core"),
        at_most("the worker's own time per page", stall_ms, "ms", 5.0),
    ])
}
