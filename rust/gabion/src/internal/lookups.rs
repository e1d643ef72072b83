//! Keeps the lookups that follow a file or a URL current, in every adapter. See
//! `docs/spec/lookups.md`.
//!
//! Each lookup has a thread. Processes that follow one source share its copy on disk: one of them
//! loads it, and all map the result.

mod copy;
#[cfg(feature = "lookup-url")]
mod download;
mod follower;
mod report;
mod source;
mod text;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_rule::internal::lists::{followed, Followed, Status};
use gabion_rule::RuleTable;

use follower::Follower;
pub use report::{json, report_invalid_limit};
use source::Reader;

/// How often a follower looks at its file and its copy.
const TICK: Duration = super::watch::EVERY;
/// The same while a start waits, since another process may be loading what this one waits for.
const TICK_UNSETTLED: Duration = TICK.checked_div(25).unwrap();
/// How long a start or a reload waits for lookups, unless it holds up a proxy's event loop.
pub const PATIENCE: Duration = Duration::from_secs(2);

/// Why a policy is being loaded.
#[derive(Clone, Copy)]
pub enum Occasion<'a> {
    /// The member is not ready until it has a copy of each lookup, or has stopped waiting.
    Start,
    /// It stays ready. The earlier rules, if this process has them, pass their copies on.
    Reload(Option<&'a RuleTable>),
}

/// The threads that follow the lookups of one policy. They end soon after this is dropped.
#[derive(Debug, Default)]
pub struct Followers {
    _stops: Vec<mpsc::Sender<()>>,
}

impl Followers {
    /// Starts to follow. Waits up to `patience` for files, and for URLs that have no copy.
    pub fn start(rules: &RuleTable, occasion: Occasion<'_>, patience: Duration) -> Followers {
        let (settled, all_settled) = mpsc::channel::<()>();
        let mut stops = Vec::new();
        let all = followed(rules.attributes().attributes());
        for lookup in all.filter(|lookup| !lookup.list.status().is_final) {
            let mut follower = Follower::new(Reader::new(rules, lookup), Arc::clone(lookup.list));
            match occasion {
                Occasion::Start => follower.await_first_copy(),
                Occasion::Reload(before) => inherit(lookup, before),
            }
            let (stop, stopped) = mpsc::channel();
            let settled = settled.clone();
            let thread = std::thread::Builder::new().name("gabion-lookup".to_owned());
            match thread.spawn(move || run(follower, settled, &stopped)) {
                Ok(_) => stops.push(stop),
                Err(error) => tracing::error!(
                    event = "lookup_failed",
                    "lookup {} is not followed, because its thread did not start: {error}",
                    lookup.name
                ),
            }
        }
        drop(settled);
        let _ = all_settled.recv_timeout(patience);
        Followers { _stops: stops }
    }
}

/// Gives a list the entries of the earlier one with the same source.
fn inherit(lookup: Followed<'_>, before: Option<&RuleTable>) {
    let Some(before) = before else {
        return;
    };
    let mut earlier = followed(before.attributes().attributes());
    let Some(old) = earlier.find(|old| source::identity(old) == source::identity(&lookup)) else {
        return;
    };
    if let Some(snapshot) = old.list.snapshot() {
        lookup.list.replace(snapshot);
        lookup.list.set_status((*old.list.status()).clone());
    }
}

/// Drops `settled` once there is nothing to wait for.
fn run(mut follower: Follower, settled: mpsc::Sender<()>, stopped: &mpsc::Receiver<()>) {
    follower.open();
    let mut settled = Some(settled);
    loop {
        if follower.is_settled() {
            settled = None;
        }
        follower.step(Instant::now());
        if follower.is_settled() {
            settled = None;
        }
        let pause = if settled.is_some() {
            TICK_UNSETTLED
        } else {
            TICK
        };
        if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// Whether the member is not ready because of a lookup.
pub fn is_awaited(rules: &RuleTable) -> bool {
    followed(rules.attributes().attributes()).any(|lookup| lookup.list.status().is_awaited)
}

/// Which sources [`load_once`] reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sources {
    /// Files only.
    Files,
    /// URLs too.
    All,
}

/// Loads the lookups for a command that ends, and keeps no copy. Describes each result.
pub fn load_once(rules: &RuleTable, sources: Sources) -> Vec<Result<String, String>> {
    followed(rules.attributes().attributes())
        .filter(|lookup| sources == Sources::All || lookup.source.every_ns().is_none())
        .map(|lookup| load_final(rules, lookup))
        .collect()
}

fn load_final(rules: &RuleTable, lookup: Followed<'_>) -> Result<String, String> {
    let name = lookup.name;
    let loaded = Reader::new(rules, lookup).load(None);
    let mut count = 0;
    if let Some((snapshot, _)) = loaded.map_err(|why| format!("lookup {name}: {why}"))? {
        count = snapshot.count();
        lookup.list.replace(snapshot.into());
    }
    lookup.list.set_status(Status {
        is_final: true,
        ..Status::default()
    });
    Ok(format!(
        "lookup {name}: {} has {count} keys",
        super::masking::masked_message(&lookup.source.shown())
    ))
}

/// # Errors
/// A lookup has a URL, and this build has no HTTP client.
pub(crate) fn check_support(rules: &RuleTable) -> Result<(), String> {
    let mut lookups = followed(rules.attributes().attributes());
    match lookups.find(|lookup| lookup.source.every_ns().is_some()) {
        Some(lookup) if cfg!(not(feature = "lookup-url")) => {
            Err(format!("lookup {}: {}", lookup.name, source::NO_CLIENT))
        }
        _ => Ok(()),
    }
}
