//! Keeps the lookups that follow a file or a URL current, in every adapter. See
//! `docs/spec/lookups.md`.
//!
//! Each lookup has a thread. Processes that follow one source share its copy on disk: one of them
//! loads it, and all map the result.

mod copy;
#[cfg(feature = "lookup-url")]
mod download;
mod follower;
pub(crate) mod report;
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
    let earlier = before.into_iter();
    let mut earlier = earlier.flat_map(|rules| followed(rules.attributes().attributes()));
    let same = earlier.find(|old| source::identity(old) == source::identity(&lookup));
    if let Some((old, snapshot)) = same.and_then(|old| Some((old, old.list.snapshot()?))) {
        lookup.list.replace(snapshot);
        lookup.list.set_status((*old.list.status()).clone());
    }
}

/// Drops `settled` once there is nothing to wait for.
fn run(mut follower: Follower, settled: mpsc::Sender<()>, stopped: &mpsc::Receiver<()>) {
    follower.open();
    let mut settled = Some(settled);
    loop {
        settled.take_if(|_| follower.is_settled());
        follower.step(Instant::now());
        settled.take_if(|_| follower.is_settled());
        // Another process may be loading what this one waits for.
        let pause = settled.as_ref().map_or(TICK, |_| TICK / 25);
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
    let lookups = followed(rules.attributes().attributes());
    let wanted =
        |lookup: &Followed<'_>| sources == Sources::All || lookup.source.every_ns().is_none();
    let load = |lookup: Followed<'_>| {
        let name = lookup.name;
        let loaded = Reader::new(rules, lookup).load(None);
        let loaded = loaded.map_err(|why| format!("lookup {name}: {why}"))?;
        let count = loaded.as_ref().map_or(0, |(snapshot, _)| snapshot.count());
        (loaded.into_iter()).for_each(|(snapshot, _)| lookup.list.replace(snapshot.into()));
        lookup.list.set_status(Status {
            is_final: true,
            ..Status::default()
        });
        Ok(format!(
            "lookup {name}: {} has {count} keys",
            super::masking::masked_message(&lookup.source.shown())
        ))
    };
    lookups.filter(wanted).map(load).collect()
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
