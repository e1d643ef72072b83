//! Keeps the lookups that follow a file or a URL current, in every adapter. See
//! `docs/spec/lookups.md`.
//!
//! Three things are kept apart. A [`Feed`] has the bytes of a source, as they came. A [`Reader`]
//! turns them into the entries of one lookup, and checks those against one policy. A [`Follower`]
//! keeps that lookup's entries until it has better ones. Each source has a thread.
//!
//! Unstable. Use the crate `gabion`, which re-exports the items that stay compatible.

#![doc(hidden)]
#![forbid(unsafe_code)]

mod copy;
mod directory;
#[cfg(feature = "client")]
mod download;
mod feed;
mod file;
mod follower;
mod former;
mod handoff;
mod inheritance;
mod log;
mod once;
mod poller;
mod reader;
mod report;
mod staleness;
mod text;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use gabion_observe::billing;
use gabion_observe::events::Events;
use gabion_rule::attributes::Attributes;
use gabion_rule::blocked_proxies::BlockList;
use gabion_rule::lists::{Followed, followed, list_of};
use gabion_rule::policy::PolicyError;
use gabion_rule::receiver::Receiver;
use gabion_rule::{Place, RuleTable};
use gabion_support::heap;
use gabion_support::sync::lock;
use serde_json_path::JsonPath;

use feed::Feed;
use follower::Follower;
pub use follower::GRACE;
use former::FormerFile;
pub use handoff::{Handback, Handoff};
pub use inheritance::inherit;
pub use log::WITHOUT_COPY;
pub use once::{Loaded, Sources, load_once, problems};
use reader::Reader;
pub use report::{failures, json, report_invalid_limit};
use staleness::Staleness;

/// How often a thread looks at its source and at the copies on disk.
const TICK: Duration = gabion_support::watch::EVERY;
/// The same while a start waits, since another process may be loading what this one waits for.
const TICK_UNSETTLED: Duration = TICK.checked_div(25).unwrap();
/// How long a start or a reload waits for lookups, unless that holds up a proxy.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// How long it waits if it does.
pub const PROXY_PATIENCE: Duration = Duration::from_millis(100);
const NO_CLIENT: &str = "a url needs the crate's feature lookup-url";

fn unix_ms() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Why a policy is being loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// The member is not ready until it has a copy of each lookup, or has stopped waiting.
    Start,
    /// It stays ready.
    Reload,
}

/// The threads that follow the lookups of one policy. They end soon after this is dropped.
#[derive(Debug, Default)]
pub struct Followers {
    /// One for each source. A message has its thread take the copies on disk.
    wakers: Vec<mpsc::SyncSender<()>>,
    staleness: Vec<Arc<Mutex<Staleness>>>,
    /// Keeps the thread that has customers named in each period.
    _naming: Option<mpsc::Sender<()>>,
}

impl Followers {
    /// Takes the copies on disk, and starts to follow. Waits up to `patience` for files, and for
    /// URLs that have no copy. What cannot be saved on disk goes to `handoff`.
    pub fn start(
        rules: &RuleTable,
        occasion: Occasion,
        patience: Duration,
        handoff: Option<&Handoff>,
        events: Option<&Arc<Events>>,
    ) -> Followers {
        let mut groups: Vec<Group> = Vec::new();
        let mut staleness = Vec::new();
        for lookup in followed(rules.attributes().attributes()) {
            if lookup.list.status().is_final {
                continue;
            }
            let known = groups.iter().position(|own| own.feed.serves(lookup.source));
            let at = known.unwrap_or_else(|| {
                groups.push(Group::new(lookup));
                groups.len() - 1
            });
            let reader = Reader::new(rules, lookup);
            let spare = handoff.and_then(|handoff| handoff.spare_of(lookup.name));
            let former = events.and_then(|events| FormerFile::open(rules, lookup, events.names()));
            let mut follower =
                Follower::open(lookup, reader, spare, former, occasion, events.cloned());
            follower.block_list = BlockList::of(rules, lookup.attribute);
            staleness.push(Arc::clone(&follower.staleness));
            groups[at].followers.push(follower);
        }
        let (settled, all_settled) = mpsc::channel::<()>();
        let mut wakers = Vec::new();
        for group in groups {
            let name = group.followers[0].name().to_owned();
            let (waker, woken) = mpsc::sync_channel(1);
            let settled = settled.clone();
            let thread = std::thread::Builder::new().name("gabion-lookup".to_owned());
            match thread.spawn(move || group.run(settled, &woken)) {
                Ok(_) => wakers.push(waker),
                Err(error) => tracing::error!(
                    event = "lookup_failed",
                    "lookup {name} is not followed, because its thread did not start: {error}",
                ),
            }
        }
        if let (Some(events), Occasion::Start) = (events, occasion) {
            for attribute in rules.attributes().attributes().iter() {
                FormerFile::import(rules, attribute, events.names());
            }
        }
        drop(settled);
        let _ = all_settled.recv_timeout(patience);
        check_written_lists(rules);
        Followers {
            wakers,
            staleness,
            _naming: events.and_then(|events| billing::start(rules, events.names())),
        }
    }

    /// Saves the keys that stale lists have lacked, for the followers that come after these.
    pub fn hand_over(&self) {
        for staleness in &self.staleness {
            lock(staleness).save();
        }
    }

    /// Has the threads take what another process has saved, without waiting for their next look.
    pub fn take_copies(&self) {
        for waker in &self.wakers {
            let _ = waker.try_send(()); // one message is enough
        }
    }
}

/// Warns about the block lists that are written in the policy, and so have no follower.
fn check_written_lists(rules: &RuleTable) {
    for lookup in rules.attributes().attributes().iter() {
        if list_of(lookup).is_some_and(|list| list.source.is_none())
            && let Some(warning) = BlockList::of(rules, lookup).and_then(|list| list.warning())
        {
            log::blocks_proxy(&lookup.name, &warning);
        }
    }
}

/// A source, with the lookups that read it.
struct Group {
    feed: Feed,
    followers: Vec<Follower>,
}

impl Group {
    fn new(first: Followed<'_>) -> Self {
        Group {
            feed: Feed::new(first.source),
            followers: Vec::new(),
        }
    }

    /// Drops `settled` once there is nothing to wait for.
    fn run(mut self, settled: mpsc::Sender<()>, woken: &mpsc::Receiver<()>) {
        let mut settled = Some(settled);
        loop {
            // A poll can take long, so what is at hand is read first.
            self.feed.look();
            self.read(&mut settled);
            let need = self.followers.iter().map(Follower::need).max();
            let need = need.unwrap_or_default();
            if self.feed.is_poll_due(need) {
                for follower in &self.followers {
                    lock(&follower.staleness).await_poll();
                }
            }
            if self.feed.poll(need) {
                self.read(&mut settled);
            }
            let pause = if settled.is_some() {
                TICK_UNSETTLED
            } else {
                TICK
            };
            if !self.rest(pause, woken) {
                return;
            }
        }
    }

    /// Returns whether to go on. The pause is never cut short, since it shows that a file is whole.
    fn rest(&mut self, pause: Duration, woken: &mpsc::Receiver<()>) -> bool {
        let start = Instant::now();
        while let Some(left) = pause.checked_sub(start.elapsed()) {
            match woken.recv_timeout(left) {
                Ok(()) => self.followers.iter_mut().for_each(Follower::take_copy),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return false,
            }
        }
        true
    }

    fn read(&mut self, settled: &mut Option<mpsc::Sender<()>>) {
        heap::trim_after(|| {
            for follower in &mut self.followers {
                follower.step(&mut self.feed, Instant::now());
            }
            self.feed.release();
        });
        if self.followers.iter().all(|own| own.is_settled(&self.feed)) {
            *settled = None;
        }
    }
}

/// Whether the member is not ready because of a lookup.
pub fn is_awaited(rules: &RuleTable) -> bool {
    followed(rules.attributes().attributes()).any(|lookup| lookup.list.status().is_awaited)
}

/// The errors in the setting `entries`. The crate that reads policies has no JSON library, since
/// that would change type inference in the programs that use it.
pub fn check_paths(attributes: &Attributes) -> Vec<PolicyError> {
    let mut errors = Vec::new();
    for lookup in followed(attributes) {
        let Some(Err(error)) = lookup.source.entries.as_deref().map(JsonPath::parse) else {
            continue;
        };
        let place = lookup.attribute.place.clone();
        errors.push(PolicyError {
            place: place.unwrap_or_else(|| Place::new(String::new(), 0, 0)),
            key: format!("attributes.{}.lookup.entries", lookup.name),
            message: format!(
                "it is no JSONPath from character {}; write one like $.prefixes[*].ip_prefix",
                error.position() + 1
            ),
            suggestion: None,
        });
    }
    errors
}

/// # Errors
/// A lookup has a bad path, or the policy has a URL and this build has no HTTP client.
pub fn check_support(rules: &RuleTable) -> Result<(), String> {
    if let Some(error) = check_paths(rules.attributes().attributes()).first() {
        return Err(error.to_string());
    }
    if cfg!(not(feature = "client")) && Receiver::of(rules.attributes().attributes()).is_some() {
        return Err(format!("events: {NO_CLIENT}"));
    }
    let mut lookups = followed(rules.attributes().attributes());
    match lookups.find(|lookup| lookup.source.every_ns().is_some()) {
        Some(lookup) if cfg!(not(feature = "client")) => {
            Err(format!("lookup {}: {NO_CLIENT}", lookup.name))
        }
        _ => Ok(()),
    }
}
