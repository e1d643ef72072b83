//! Three members, one window: how far the sum of what they admit is from the limit.
//!
//! Open loop: calls go out on schedule, whatever the answers do. Each load has a key of its own;
//! all run in the same window.

use super::{ServedOptions, load, members};
use crate::BenchError;
use crate::limits::{CLUSTER_ADMITTED_MIN_PERCENT, CLUSTER_LIMIT, CLUSTER_LOADS, CLUSTER_MEMBERS};
use crate::report::{Bar, Figure};

/// Measures the standard number of members.
///
/// # Errors
/// As [`measure_of`].
pub async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    measure_of(options, CLUSTER_MEMBERS, &CLUSTER_LOADS).await
}

/// Starts the members and offers all loads at once.
///
/// # Errors
/// A member does not start, or calls fail.
pub async fn measure_of(
    options: &ServedOptions,
    count: usize,
    offered: &[(u64, u64, Option<f64>)],
) -> Result<Vec<Figure>, BenchError> {
    let (_dir, gabiond) = members(options, count, &format!("rate: {CLUSTER_LIMIT}r/d")).await?;
    let loads = (1..).zip(offered).map(|(key, &(times, length_s, _))| {
        let calls = times * CLUSTER_LIMIT;
        tokio::spawn(load::offer(&gabiond, key, calls, length_s as f64))
    });
    let mut figures = Vec::new();
    for ((times, length_s, most), load) in offered.iter().zip(Vec::from_iter(loads)) {
        let report = load.await.map_err(std::io::Error::other)??;
        let percent = report.admitted as f64 / CLUSTER_LIMIT as f64 * 100.0;
        let (excess, most) = ((percent - 100.0).max(0.0), most.map(Bar::AtMost));
        let least = Bar::AtLeast(CLUSTER_ADMITTED_MIN_PERCENT);
        let name = |what| format!("{count} members, {times} x the limit in {length_s} s: {what}");
        figures.extend([
            Figure::stated(name("offered"), report.offered as f64, "hits"),
            Figure::barred(name("admitted"), percent, "% of limit", least),
            Figure::new(name("over-admission"), excess, "% of limit", most),
        ]);
    }
    Ok(figures)
}
