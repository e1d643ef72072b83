//! How soon a ban holds at every member.
//!
//! A call for more than the limit starts a ban and charges nothing, so only the ban can deny a
//! call of 0 hits elsewhere. The time includes the calls that find it, one member after another.

use std::time::{Duration, Instant};

use gabion_server::protocol::Code;
use gabion_testkit::wait::PATIENCE;

use super::load::{Client, connect, hits};
use super::{ServedOptions, members};
use crate::BenchError;
use crate::report::{Bar, Figure, percentile};

const MEMBERS: usize = 8;
const BANS: usize = 1_000;
const P99_MAX_MS: f64 = 20.0;

async fn is_denied(client: &mut Client, key: usize, cost: u64) -> Result<bool, BenchError> {
    let mut call = hits(&key.to_string(), 1);
    call.descriptors[0].hits_addend = Some(cost);
    let answer = client.should_rate_limit(call).await?.into_inner();
    Ok(answer.overall_code() == Code::OverLimit)
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    Ok([of(options, false).await?, of(options, true).await?].concat())
}

async fn of(options: &ServedOptions, by_hand: bool) -> Result<Vec<Figure>, BenchError> {
    // With an overdraft, the denied cost could reach the peers and deny there before the ban.
    let rule = "rate: 10r/d, ban: 1h, pace: fast, overdraft: false";
    let (_dir, all) = members(options, MEMBERS, rule).await?;
    let (mut clients, mut times) = (Vec::new(), Vec::new());
    for member in &all {
        clients.push(connect(member.envoy).await?);
    }
    for key in 0..BANS {
        // Long enough for the drivers to go idle, and out of step with their polls.
        tokio::time::sleep(Duration::from_millis(40 + key as u64 % 11)).await;
        let start = Instant::now();
        if by_hand {
            let command = format!("/ban?limiter=b&entry={key}&for=1h");
            gabion_testkit::http::post(all[key % MEMBERS].admin, &command, "").await?;
        } else {
            is_denied(&mut clients[key % MEMBERS], key, 11).await?;
        }
        for client in &mut clients {
            while !is_denied(client, key, 0).await? {
                if start.elapsed() > PATIENCE {
                    return Err(BenchError::Void("a ban did not arrive".to_owned()));
                }
            }
        }
        times.push(start.elapsed());
    }
    let mut figure = |name: &str, share, target| {
        let ms = percentile(&mut times, share).map_or(f64::NAN, |t| t.as_secs_f64() * 1e3);
        let kind = if by_hand { " by hand" } else { "" };
        let name = format!("a ban{kind} holds at {MEMBERS} members, {name}");
        Figure::new(name, ms, "ms", target)
    };
    let p99 = figure("p99", 0.99, Some(Bar::AtMost(P99_MAX_MS)));
    Ok(vec![figure("median", 0.5, None), p99])
}
