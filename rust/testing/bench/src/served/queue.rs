//! How well waiters at eight members use the slots of an exact limit.
//!
//! A slot counts as in use from the answer that admits its request until the release is sent.

use std::time::{Duration, Instant};

use gabion_server::protocol::RateLimitResponse;
use gabion_testkit::member::Member;
use gabion_testkit::wait::retry;
use prost_types::value::Kind;
use tokio::task::JoinSet;

use super::load::{Client, connect, hits};
use super::{ServedOptions, members};
use crate::BenchError;
use crate::report::{Bar, Figure};

const MEMBERS: usize = 8;
const SLOTS: usize = 4;
const WAITERS: usize = 200;
const WORK: Duration = Duration::from_millis(100);
const IN_USE_PERCENT_MIN: f64 = 90.0;

fn slot_of(answer: &RateLimitResponse) -> Option<&str> {
    let fields = &answer.dynamic_metadata.as_ref()?.fields;
    match fields.get("slot")?.kind.as_ref()? {
        Kind::StringValue(id) => Some(id),
        _ => None,
    }
}

/// Waits for a slot and works. Returns when it began and ended.
async fn run(mut client: Client) -> Result<std::ops::Range<Instant>, BenchError> {
    let answer = client.should_rate_limit(hits("a", 1)).await?.into_inner();
    let began = Instant::now();
    let slot = slot_of(&answer).ok_or_else(|| BenchError::Void("a waiter was denied".into()))?;
    tokio::time::sleep(WORK).await;
    let mut release = hits(slot, 1);
    release.descriptors[0].entries[0].key = "gabion_slot".into();
    let ended = Instant::now();
    client.should_rate_limit(release).await?;
    Ok(began..ended)
}

/// A client for each member, once that knows all others as owners.
pub(super) async fn connect_to_owners(all: &[Member]) -> Result<Vec<Client>, BenchError> {
    let mut clients = Vec::new();
    for member in all {
        retry(|| async {
            let owners = member.snapshot().await?["rules"][0]["exact"]["owners"].take();
            let is_ready = (owners == all.len()).then_some(());
            is_ready.ok_or_else(|| BenchError::Void("the members found no owners".into()))
        })
        .await?;
        clients.push(connect(member.envoy).await?);
    }
    Ok(clients)
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let rule = format!("concurrency: {SLOTS}, pace: exact, queue: {{size: {WAITERS}}}");
    let (_dir, all) = members(options, MEMBERS, &rule).await?;
    let clients = connect_to_owners(&all).await?;
    let waiters = clients.iter().cycle().take(WAITERS).cloned().map(run);
    let runs = JoinSet::from_iter(waiters).join_all().await;
    let runs: Vec<_> = runs.into_iter().collect::<Result<_, _>>()?;
    let starts = || runs.iter().map(|run| run.start);
    let running_at = |at: Instant| runs.iter().filter(|run| run.contains(&at)).count();
    let most = starts().map(running_at).max().unwrap_or(0);
    // After the last start there are no waiters left to use a slot.
    let Some((first, last)) = starts().min().zip(starts().max()) else {
        return Ok(Vec::new());
    };
    let in_use: Duration = runs.iter().map(|run| run.end.min(last) - run.start).sum();
    let percent = 100.0 * in_use.as_secs_f64() / (last - first).as_secs_f64() / SLOTS as f64;
    let name = |what| format!("{WAITERS} waiters at {MEMBERS} members: {what}");
    Ok(vec![
        Figure::barred(
            name("most at once"),
            most as f64,
            "",
            Bar::AtMost(SLOTS as f64),
        ),
        Figure::barred(
            name("slots in use"),
            percent,
            "%",
            Bar::AtLeast(IN_USE_PERCENT_MIN),
        ),
    ])
}
