//! Keeps the lookups that follow a file or a URL current, in every adapter.
//!
//! The crate has these layers:
//!
//! - Storage: `directory`, `copy`, `handoff` and `migration`.
//! - Input: `feed` supplies a list's bytes, `text` parses them, and `reader` checks the entries
//!   against one policy.
//! - Records: `staleness` and `former` keep what usage exports need, and `log` writes messages.
//! - Following: `follower` keeps one lookup's entries until it has better entries.
//! - Entry points: [`Followers`], [`inherit`], [`check_usable`], [`load_once`] and [`statuses`].

#![forbid(unsafe_code)]

mod copy;
mod directory;
mod feed;
mod follower;
mod former;
mod handoff;
mod inheritance;
mod log;
mod migration;
mod once;
mod reader;
mod report;
mod staleness;
mod text;
mod usable;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use gabion_observe::billing;
use gabion_observe::events::Events;
use gabion_rule::attributes::Attributes;
use gabion_rule::lists::followed;
use gabion_rule::policy::PolicyError;
use gabion_rule::{Place, RuleTable};
use gabion_support::heap;
use gabion_support::sync::lock;

pub use directory::Workers;
use feed::Feed;
use follower::Follower;
pub use follower::GRACE;
pub use handoff::{Handback, Handoff};
pub use inheritance::inherit;
pub use log::WITHOUT_COPY;
pub use once::{Loaded, Sources, load_once, problems};
pub use report::{LookupStatus, failures, json, report_invalid_limit, statuses};
use staleness::Staleness;
use text::JsonPath;
pub use usable::check_usable;

/// How often a thread checks its source and the copies on disk.
const TICK: Duration = gabion_support::watch::EVERY;
/// The interval while a start waits. It is shorter, since another process may be loading the list
/// that this process waits for.
const TICK_UNSETTLED: Duration = TICK.checked_div(25).unwrap();
/// How long a start or a reload waits for lookups, unless the wait holds up a proxy.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// How long the Envoy module waits for lookups, as do nginx's workers after a reload.
pub const PROXY_PATIENCE: Duration = Duration::from_millis(100);
const NO_CLIENT: &str = "a url needs the crate's feature lookup-url";

fn unix_ms() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Why a policy is being loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// The member is starting. It is not ready until it has a copy of each lookup, or has stopped
    /// waiting.
    Start,
    /// The member is running, and stays ready even if a new lookup has no copy yet.
    Reload,
}

/// The threads that follow the lookups of one policy. They end soon after this is dropped.
///
/// Each source has one thread in each process, which checks it every 250 ms. A file is read once it
/// has changed and then stayed the same for two checks in a row (see `feed::file`). A URL is polled
/// at a start or a reload, and then `every` after the last attempt, or after a backoff if that
/// attempt has failed (see `feed::poller`, and `feed::download` for the request).
///
/// A start or a reload waits for files, and for URLs that have no copy, so that the first requests
/// find their entries. The wait is at most 2 s ([`PATIENCE`]), or 100 ms where it would hold up a
/// proxy ([`PROXY_PATIENCE`]).
// defines: lkp-3
#[derive(Debug, Default)]
pub struct Followers {
    /// One channel for each source. A message makes its thread load the copies on disk, and closing
    /// the channel ends the thread.
    wakers: Vec<mpsc::SyncSender<()>>,
    /// For each lookup, the keys that requests have sought while it was out of date.
    /// [`Followers::hand_over`] saves them.
    staleness: Vec<Arc<Mutex<Staleness>>>,
    /// Keeps alive a thread for usage exports. Counters hold only hashes, so requests under billed
    /// rules record their customers' names, and that thread makes them do so anew in each period.
    _naming: Option<mpsc::Sender<()>>,
}

impl Followers {
    /// Loads the copies on disk, and starts the threads. Waits up to `patience` for files, and for
    /// URLs that have no copy. Entries that cannot be saved on disk go to `handoff`.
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
            // `load_once` has filled this lookup, for a command that needs no updates.
            if lookup.list.status().is_final {
                continue;
            }
            let known = groups
                .iter()
                .position(|group| group.feed.serves(lookup.source));
            let index = known.unwrap_or_else(|| {
                groups.push(Group {
                    feed: Feed::new(lookup.source),
                    followers: Vec::new(),
                });
                groups.len() - 1
            });
            let follower = Follower::open(rules, lookup, occasion, handoff, events);
            staleness.push(Arc::clone(&follower.staleness));
            groups[index].followers.push(follower);
        }
        // Nothing is sent on this channel. Each thread drops its sender when it has nothing more to
        // wait for, so the receiver wakes when the last sender is gone.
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
        if occasion == Occasion::Start
            && let Some(events) = events
        {
            migration::import_former_entries(rules, events.names());
        }
        drop(settled);
        let _ = all_settled.recv_timeout(patience);
        Followers {
            wakers,
            staleness,
            _naming: events.and_then(|events| billing::start(rules, events.names())),
        }
    }

    /// Saves the keys that requests have sought in stale lists, for the followers of the next
    /// policy or process. If a later version adds such a key, usage exports must say that they may
    /// lack its hits.
    pub fn hand_over(&self) {
        for staleness in &self.staleness {
            lock(staleness).save();
        }
    }

    /// Makes the threads load what another process has saved, without waiting for their next check.
    pub fn take_copies(&self) {
        for waker in &self.wakers {
            let _ = waker.try_send(()); // one message is enough
        }
    }
}

/// The work of one thread: a source, and the lookups that read it.
struct Group {
    feed: Feed,
    followers: Vec<Follower>,
}

impl Group {
    /// Follows the source until `woken` is closed. Drops `settled` once a start has nothing more to
    /// wait for.
    fn run(mut self, settled: mpsc::Sender<()>, woken: &mpsc::Receiver<()>) {
        let mut settled = Some(settled);
        loop {
            // A poll can take long, so a version that is already at hand is read first.
            self.feed.check();
            self.read(&mut settled);
            // The lookup that lacks the most decides how soon the server is polled.
            let need = self.followers.iter().map(Follower::need).max();
            let need = need.unwrap_or_default();
            if self.feed.is_poll_due(need) {
                // This thread cannot act once a slow poll blocks it, so requests start to note
                // their keys now.
                for follower in &self.followers {
                    lock(&follower.staleness).begin_poll();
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
            if !self.sleep(pause, woken) {
                return;
            }
        }
    }

    /// Waits for `pause`, and returns whether to go on. A message loads the copies on disk but
    /// never cuts the pause short, since only a full pause shows that a file is no longer being
    /// written.
    fn sleep(&mut self, pause: Duration, woken: &mpsc::Receiver<()>) -> bool {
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

    /// Lets each lookup read the present version. Parsing needs much memory for a short time, so
    /// the heap is trimmed afterwards.
    fn read(&mut self, settled: &mut Option<mpsc::Sender<()>>) {
        heap::trim_after(|| {
            for follower in &mut self.followers {
                follower.step(&mut self.feed, Instant::now());
            }
            self.feed.release();
        });
        let mut followers = self.followers.iter();
        if followers.all(|follower| follower.is_settled(&self.feed)) {
            *settled = None;
        }
    }
}

/// Whether the member is not ready because of a lookup.
pub fn is_awaited(rules: &RuleTable) -> bool {
    followed(rules.attributes().attributes()).any(|lookup| lookup.list.status().is_awaited)
}

/// Returns the errors in the setting `entries`, which is a JSONPath. The crate that reads policies
/// cannot check it: a JSON library there would change type inference in the programs that use it.
pub fn check_paths(attributes: &Attributes) -> Vec<PolicyError> {
    let mut errors = Vec::new();
    for lookup in followed(attributes) {
        let Some(Err(message)) = lookup.source.entries.as_deref().map(JsonPath::parse) else {
            continue;
        };
        let place = lookup.attribute.place.clone();
        errors.push(PolicyError {
            place: place.unwrap_or_else(|| Place::new(String::new(), 0, 0)),
            key: format!("attributes.{}.lookup.entries", lookup.name),
            message,
            suggestion: None,
        });
    }
    errors
}

/// Checks that this build can follow the policy's lookups and deliver its events.
///
/// # Errors
/// A lookup has a bad path, or the policy has a URL and this build has no HTTP client.
pub fn check_support(rules: &RuleTable) -> Result<(), String> {
    if let Some(error) = check_paths(rules.attributes().attributes()).first() {
        return Err(error.to_string());
    }
    if cfg!(not(feature = "client")) && rules.receiver().is_some() {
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
