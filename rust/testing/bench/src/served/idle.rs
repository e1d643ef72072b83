//! What an idle member costs, and how soon its next urgent hit counts at a peer.
//!
//! The delay starts at the answer to the hit, and includes the calls that find it at the peer.

use std::time::{Duration, Instant};

use gabion_testkit::wait::PATIENCE;

use super::load::{Client, connect, hits};
use super::{ServedOptions, members};
use crate::BenchError;
use crate::report::{Bar, Figure, percentile};
use crate::system::cpu_seconds;

const MEMBERS: usize = 3;
/// Long enough for the drivers to rest.
const SETTLE: Duration = Duration::from_millis(300);
const MEASURED: Duration = Duration::from_secs(20);
const HITS: usize = 60;
const CORE_PERCENT_MAX: f64 = 0.2;
const DELAY_MAX_MS: f64 = 1.0;

/// Charges nothing.
async fn is_exhausted(client: &mut Client, key: usize) -> Result<bool, BenchError> {
    let mut call = hits(&key.to_string(), 1);
    call.descriptors[0].hits_addend = Some(0);
    let answer = client.should_rate_limit(call).await?.into_inner();
    let status = answer.statuses.first();
    Ok(status.is_some_and(|status| status.current_limit.is_some() && status.limit_remaining == 0))
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let (_dir, all) = members(options, MEMBERS, "rate: 1r/d, pace: fast").await?;
    let mut sender = connect(all[0].envoy).await?;
    let mut peer = connect(all[1].envoy).await?;
    let mut delays = Vec::new();
    for key in 0..HITS {
        // Out of step with any poll.
        tokio::time::sleep(SETTLE + Duration::from_millis(key as u64 % 11)).await;
        sender.should_rate_limit(hits(&key.to_string(), 1)).await?;
        let start = Instant::now();
        while !is_exhausted(&mut peer, key).await? {
            if start.elapsed() > PATIENCE {
                return Err(BenchError::Void("a hit did not arrive".to_owned()));
            }
        }
        delays.push(start.elapsed());
    }
    let delay_ms = percentile(&mut delays, 0.5).map_or(f64::NAN, |t| t.as_secs_f64() * 1e3);

    let pids = Vec::from_iter(all.iter().map(|member| member.process.id()));
    tokio::time::sleep(SETTLE).await;
    let before = cpu_seconds(&pids)?;
    tokio::time::sleep(MEASURED).await;
    let seconds_each = (cpu_seconds(&pids)? - before) / MEMBERS as f64;
    let percent = 100.0 * seconds_each / MEASURED.as_secs_f64();
    Ok(vec![
        Figure::barred(
            "an idle member's CPU",
            percent,
            "% of a core",
            Bar::AtMost(CORE_PERCENT_MAX),
        ),
        Figure::barred(
            "an urgent hit of an idle member counts at a peer, median",
            delay_ms,
            "ms",
            Bar::AtMost(DELAY_MAX_MS),
        ),
    ])
}
