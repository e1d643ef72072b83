//! The resident memory that open slots take, each of its own key.

use gabion_testkit::member::Member;
use gabion_testkit::procfs;
use gabion_testkit::wait::retry;
use tokio::task::JoinSet;

use super::load::{connect, remaining};
use super::{ServedOptions, members};
use crate::BenchError;
use crate::report::{Bar, Figure};

const SLOTS: u64 = 100_000;
const CLIENTS: u64 = 16;
const BYTES_MAX: f64 = 128.0;

/// Takes a slot of each of these keys.
async fn take(member: &Member, keys: std::ops::Range<u64>) -> Result<(), BenchError> {
    let (client, mut tasks) = (connect(member.envoy).await?, JoinSet::new());
    for nth in 0..CLIENTS {
        let (mut client, keys) = (client.clone(), keys.clone());
        tasks.spawn(async move {
            for key in keys.filter(|key| key % CLIENTS == nth) {
                remaining(&mut client, &key.to_string()).await?;
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Waits until a peer knows of a key's slot.
async fn wait_for_gauge(peer: &Member, key: u64) -> Result<(), BenchError> {
    let path = format!("/explain?domain=bench&descriptor=key%3D{key}");
    retry(|| async {
        let page = gabion_testkit::http::get_json(peer.admin, &path).await?;
        let is_known = page["descriptors"][0]["rules"][0]["used"] == 1;
        is_known
            .then_some(())
            .ok_or_else(|| BenchError::Void(format!("no gauge: {page}")))
    })
    .await
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let (_dir, pair) = members(options, 2, "concurrency: 100, expiry: 1h").await?;
    let resident = |at: usize| {
        let kib = procfs::status(pair[at].process.id(), "RssAnon:");
        kib.ok_or_else(|| BenchError::Void("a member has ended".to_owned()))
    };
    take(&pair[0], SLOTS..SLOTS + CLIENTS).await?;
    let before = [resident(0)?, resident(1)?];
    take(&pair[0], 0..SLOTS).await?;
    for key in SLOTS - CLIENTS..SLOTS {
        wait_for_gauge(&pair[1], key).await?;
    }
    let after = [resident(0)?, resident(1)?];
    let [own, peer] =
        [0, 1].map(|at| (after[at] as f64 - before[at] as f64) * 1024.0 / SLOTS as f64);
    let name = |place| format!("{SLOTS} open slots, {place}");
    Ok(vec![
        Figure::barred(
            name("at their member"),
            own,
            "bytes each",
            Bar::AtMost(BYTES_MAX),
        ),
        Figure::barred(
            name("at a peer"),
            peer,
            "bytes each",
            Bar::AtMost(BYTES_MAX),
        ),
    ])
}
