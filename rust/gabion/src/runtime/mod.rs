//! The life cycle of a limiter in one process: start-up, readiness, reload, shutdown and warnings.
//!
//! An [`Adapter`] describes its rules in a [`Setup`], keeps what it derives from them in a
//! [`Policy`], and decides through the [`Engine`]. A gossip error never stops decisions.

mod admin;
mod changes;
mod engine;
mod flights;
#[cfg(feature = "exact")]
mod leases;
#[cfg(feature = "exact")]
mod lessor;
mod policy;
mod reload;
#[cfg(feature = "tower")]
mod serve;
mod start;
mod warnings;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use gabion_admin::api::commands::Controller;
use gabion_admin::control::Registry;
use gabion_admin::instance::{FlagState, ReloadRecord, State};
use gabion_admin::survey;
use gabion_driver::{DriverHandle, Persistence, Replacer, Reporter, Responder};
use gabion_lists as lookups;
use gabion_lists::Followers;
use gabion_node::Tunables;
use gabion_observe::events::Events;
use gabion_observe::masking::masked_message;
use gabion_observe::sampling::Samples;
use gabion_rule::{KeyHasher, flag_name};
use gabion_support::sync::lock;
use gabion_wire::KeyRing;

use crate::specs::{Retained, TableSpecs};
pub use admin::{Adapter, View};
pub(crate) use admin::{blocking, rule_state};
pub use changes::losses as reload_losses;
pub use changes::{Change, What, changes};
pub(crate) use engine::Entered;
pub use engine::{Engine, Services};
pub use policy::{Counters, Policy, Resources, Ruleset};
pub use reload::{Applied, Counts};
#[cfg(feature = "tower")]
pub use serve::{generated_token, serve_checked, serve_trusted};
pub use start::{Error, Options, Setup};
pub use warnings::{Warnings, note_absent};

/// A running member: its policy, counters, clock and gossip.
pub struct Runtime<P> {
    engine: Arc<Engine<P>>,
    /// Hashes a request's values into counter keys. It is fixed for the life of the process, since
    /// another secret would restart every counter.
    hasher: KeyHasher,
    /// The counter resets and flag overrides that operators have commanded, and the member's
    /// events.
    registry: Arc<Registry>,
    /// `None` while no driver is needed. A reload can start one.
    driver: ArcSwapOption<DriverHandle>,
    /// Answers a peer that asks for this member's busiest keys, for its admin API. It is kept for a
    /// driver that starts later.
    reporter: ArcSwapOption<Reporter>,
    /// Answers the other questions that a peer's admin API puts to all members, and is kept
    /// likewise.
    responder: ArcSwapOption<Responder>,
    /// Whether there is no cluster.
    is_alone: bool,
    /// The state file, in which counts are saved over a restart, if there is one.
    persistence: Option<Persistence>,
    /// The state file's path. Beside it, gabiond saves its leases.
    #[cfg(feature = "exact")]
    state_path: Option<std::path::PathBuf>,
    /// Whether the process that this process replaces was still running at the start.
    has_predecessor: bool,
    /// How long a start or a reload waits for the policy's lookups to load.
    lookup_patience: Duration,
    /// Whether the keys of customers are kept out of gossip. See [`Options::hides_values`].
    hides_values: bool,
    /// Locked for the whole of a reload.
    installed: Mutex<Installed>,
    reloads: Mutex<ReloadRecord>,
    notices: ArcSwap<Vec<String>>,
    started: Instant,
    /// Whether it has ever reported [`State::Ready`]. The flag guards no other memory, so its
    /// accesses are relaxed.
    was_ready: AtomicBool,
    /// Whether a shutdown has begun, so that readiness probes fail.
    draining: AtomicBool,
}

/// What the table and the driver were last given.
#[derive(Default)]
struct Installed {
    /// The counters of the configured rules, followed by those of the retained rules.
    specs: TableSpecs,
    /// The removed rules whose counts are kept for a while, in case the rules return.
    retained: Retained,
    table_bytes: usize,
    link: Option<Link>,
    /// Keeps the lists of the policy's lookups current.
    followers: Followers,
}

/// A running driver, and those of its settings that a reload can change.
struct Link {
    /// Hands the driver a new table and new rules at a reload.
    replacer: Replacer<Counters>,
    keys: Option<KeyRing>,
    tunables: Tunables,
    /// How many peers to expect before discovery has answered.
    members_hint: u32,
}

impl<P: Policy> Runtime<P> {
    /// The engine that decides requests.
    #[inline]
    pub fn engine(&self) -> &Arc<Engine<P>> {
        &self.engine
    }

    /// The driver, which without a cluster only keeps the state file, the queues and the requests
    /// in flight.
    pub fn driver(&self) -> Option<Arc<DriverHandle>> {
        self.driver.load_full()
    }

    /// The driver, if this member is in a cluster.
    pub fn gossip(&self) -> Option<Arc<DriverHandle>> {
        if self.is_alone {
            return None;
        }
        self.driver()
    }

    /// Has this member answer from these samples when a peer asks for its busiest keys.
    pub(crate) fn answer_from(&self, samples: &Samples) {
        let reporter = survey::reporter(samples, &self.hasher, BTreeSet::new());
        self.reporter.store(reporter.clone());
        if let (Some(driver), Some(reporter)) = (self.driver(), reporter) {
            driver.set_reporter(reporter);
        }
    }

    /// Whether there is a state file but no cluster.
    pub fn is_standalone(&self) -> bool {
        matches!(&self.persistence, Some(persistence) if persistence.standalone)
    }

    pub(crate) fn has_state_file(&self) -> bool {
        self.persistence.iter().any(Persistence::is_durable)
    }

    /// What carries out the operators' commands, such as resets and flag changes. Pass it the
    /// result of [`Runtime::driver`], which it borrows.
    pub fn controller<'a>(&'a self, driver: Option<&'a DriverHandle>) -> Controller<'a> {
        Controller::new(&*self.registry, driver, self.gossip().is_some())
    }

    /// The member's events, such as reloads and reached thresholds, which can be posted to a
    /// webhook.
    pub fn events(&self) -> &Events {
        &self.registry.events
    }

    /// The declared flags, with their overrides.
    pub fn flags(&self) -> Vec<FlagState> {
        let policy = self.engine.policy();
        let flags = policy.ruleset().flags.iter();
        flags
            .map(|flag| FlagState::new(flag, self.registry.flag(flag_name(&flag.name))))
            .collect()
    }

    /// The [`Setup::notices`] of the active configuration.
    pub fn notices(&self) -> Arc<Vec<String>> {
        self.notices.load_full()
    }

    /// The reloads so far.
    pub fn reloads(&self) -> ReloadRecord {
        lock(&self.reloads).clone()
    }

    /// Counts a reload, with the reason if it was refused.
    pub fn record_reload(&self, refusal: Option<String>) {
        let mut reloads = lock(&self.reloads);
        match refusal {
            None => reloads.done += 1,
            Some(_) => reloads.refused += 1,
        }
        // The reason can quote the configuration, and readers without the admin token see it.
        reloads.last_refusal = refusal.as_deref().map(masked_message);
    }

    /// The time since the start.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// A member is ready once it has its peers' counts and its lookups, or has stopped waiting.
    pub fn state(&self) -> State {
        if self.draining.load(Ordering::Relaxed) {
            return State::Draining;
        }
        let is_catching_up = self.gossip().is_some_and(|driver| !driver.is_caught_up());
        if is_catching_up || lookups::is_awaited(&self.engine.policy().ruleset().rules) {
            return State::Starting;
        }
        self.was_ready.store(true, Ordering::Relaxed);
        State::Ready
    }

    /// Reports [`State::Draining`] from now on. Decisions and gossip continue.
    pub fn start_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Hands the counts to the peers and leaves the cluster. Returns whether it left in time.
    ///
    /// This blocks for up to `timeout` to leave, and then until the state file is saved. Last, it
    /// waits for the remaining events to be posted, for up to `timeout` again but at most 2 s.
    pub fn shutdown(&self, timeout: Duration) -> bool {
        self.start_draining();
        let left = self.leave(timeout);
        // Saves the keys that requests have sought in stale lookup lists, for the next process.
        lock(&self.installed).followers.hand_over();
        self.events().flush(timeout);
        left
    }

    /// Ends the waits of queued requests and stops the driver. Returns whether it stopped in time.
    fn leave(&self, timeout: Duration) -> bool {
        let Some(driver) = self.driver() else {
            return true;
        };
        #[cfg(feature = "exact")]
        self.engine.owners.close_queues(Duration::ZERO);
        // Tells the driver that no more hits follow, so that usage exports do not miss this member.
        driver.stop_counting();
        let left = driver.shutdown(timeout);
        // No answer can come any more for the requests that wait for other members.
        self.engine.owners.end_waits();
        if !left && !self.is_alone {
            tracing::warn!(
                event = "leave_timeout",
                "gossip did not end in time; peers will time this member out"
            );
        }
        if self.has_state_file() {
            driver.wait_until_saved();
        }
        left
    }
}
