//! Starts a runtime: makes the clock and the counters, loads the state file and starts gossip.
//!
//! A member without a cluster runs the gossip thread too, with no socket, if it has a state file, a
//! queue, or requests in flight to count. A reload can create that need, so it also calls
//! `start_driver` and `configure_owners`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use gabion_admin::control::Registry;
use gabion_driver::{
    ClusterClock, DriverError, Hosting, KeySecret, Persistence, StateFile, StateStatus,
};
use gabion_lists as lookups;
use gabion_lists::{Followers, Occasion};
use gabion_observe::billing::Sweeper;
use gabion_observe::events::Reader;
use gabion_pipeline::stats::Tally;
use gabion_pump::{InFlight, Leases};
use gabion_rule::KeyHasher;
use gabion_support::sync::lock;
use gabion_table::denied::DeniedKeys;
use gabion_table::{Table, TableError};

#[cfg(feature = "exact")]
use super::lessor::Lessor;
use super::warnings::Remedy;
use super::{Counters, Engine, Installed, Link, Policy, Resources, Runtime, Warnings};
use crate::cluster::{Cluster, Host, STANDALONE, key_secret};
use crate::deferrable::deferrable;
use crate::exact::holds_grants;
use crate::in_flight::SlotMemory;
use crate::specs::TableSpecs;
use gabion_admit::exact::Timeout;

/// Why a limiter could not be built or reloaded.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The policy is not valid. Each line names one problem.
    #[error("{0}")]
    Policy(String),
    /// The rules do not fit the memory.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The gossip thread did not start.
    #[error(transparent)]
    Cluster(#[from] DriverError),
    /// The system gave no random bytes for the key secret.
    #[error("no source of randomness: {0}")]
    Random(String),
    /// The state file's path names something else, or its quotas would be lost.
    #[error("{0}")]
    StateFile(String),
    /// The admin token's file cannot be used.
    #[error("{0}")]
    Token(String),
}

/// Prints the message, because `main` and `unwrap` show errors in this form.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The settings that only a restart changes.
#[derive(Default)]
#[non_exhaustive]
pub struct Options {
    /// The cluster's hasher. A member without a cluster keeps a random secret in its state file.
    pub shared_hasher: Option<KeyHasher>,
    /// Where counts are saved.
    pub state_file: Option<StateFile>,
    /// Whether a process that this one replaces still runs, and has newer counts than the file.
    pub has_predecessor: bool,
    /// Sets the clock ahead, for tests of clock skew.
    pub clock_ahead_ns: u64,
    /// Gives the advice that ends a warning about uncounted requests. See [`Warnings::new`].
    pub remedy: Option<Remedy>,
    /// Keeps the keys of customers out of gossip.
    pub hides_values: bool,
    /// How long a start or a reload waits for lookups, if not [`lookups::PATIENCE`].
    pub(crate) lookup_patience: Option<Duration>,
}

/// The settings that a reload changes.
#[derive(Default)]
#[non_exhaustive]
pub struct Setup {
    /// The counters of the rules.
    pub specs: TableSpecs,
    /// The size of the counter table.
    pub table_bytes: usize,
    /// Starts the driver once there are counters. A running driver takes only its keys, tunables
    /// and peers. `None` leaves the driver as it is.
    pub cluster: Option<Cluster>,
    /// Whether a running driver goes on with its current peer sources.
    pub keep_peers: bool,
    /// What the operator should know about the configuration.
    pub notices: Vec<String>,
    /// How long a request waits for the owners of exact keys.
    pub exact_timeout: Timeout,
}

fn random_secret() -> Result<[u8; 16], Error> {
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|why| Error::Random(why.to_string()))?;
    Ok(random)
}

impl Options {
    fn key_secret(&self) -> Result<KeySecret, Error> {
        let file = self.state_file.as_ref();
        if self.has_predecessor
            && self.shared_hasher.is_none()
            && let Some(file) = file
        {
            file.request_from_predecessor();
        }
        Ok(key_secret(
            self.shared_hasher.clone(),
            file,
            random_secret()?,
        ))
    }
}

impl<P: Policy> Runtime<P> {
    /// Starts a member. A gossip address that is in use is logged and retried.
    ///
    /// `policy` builds the adapter's policy around the counters. A member without rules has no
    /// table, and starts no driver until a reload brings rules. A member without a cluster is
    /// *alone*, and only such a member generates its own secret for hashing keys.
    ///
    /// # Errors
    /// See [`enum@Error`]. Nothing is left running.
    pub fn start(
        options: Options,
        setup: Setup,
        policy: impl FnOnce(Resources) -> P,
    ) -> Result<Self, Error> {
        let clock = Arc::new(ClusterClock::ahead_of_wall_clock(options.clock_ahead_ns));
        let counters = match &*setup.specs.table {
            [] => None,
            specs => Some(Arc::new(Table::private(setup.table_bytes, specs)?)),
        };
        if let Some(counters) = &counters {
            counters.mark_started(clock.now()); // strict rules lack earlier hits. spec: pace-7
        }
        let secret = options.key_secret()?;
        let hasher = secret.hasher();
        let registry = Arc::<Registry>::default();
        let policy = Arc::new(policy(Resources {
            hasher: hasher.clone(),
            counters: counters.clone(),
            registry: Arc::clone(&registry),
            slot_memory: SlotMemory::new(setup.table_bytes).into(),
            denied_keys: Some(DeniedKeys::private()?.into()),
            clock: Arc::clone(&clock),
        }));
        let rules = &policy.ruleset().rules;
        let lookup_patience = options.lookup_patience.unwrap_or(lookups::PATIENCE);
        let events = &registry.events;
        events.configure(rules);
        events.names().set_clock(clock.now());
        let followers =
            Followers::start(rules, Occasion::Start, lookup_patience, None, Some(events));
        let warnings = Warnings::new(options.remedy.unwrap_or(|_| None));
        let is_alone = matches!(secret, KeySecret::Generated(_));
        let runtime = Self {
            engine: Arc::new(Engine::new(policy, clock, warnings)),
            hasher,
            registry,
            driver: None.into(),
            reporter: None.into(),
            responder: None.into(),
            is_alone,
            #[cfg(feature = "exact")]
            state_path: options.state_file.as_ref().map(|file| file.path.clone()),
            persistence: options
                .state_file
                .map(|file| Persistence::new(file, secret, StateStatus::default(), is_alone)),
            has_predecessor: options.has_predecessor,
            lookup_patience,
            hides_values: options.hides_values,
            installed: Mutex::new(Installed {
                followers,
                specs: setup.specs,
                table_bytes: setup.table_bytes,
                ..Installed::default()
            }),
            reloads: Mutex::default(),
            notices: ArcSwap::from_pointee(setup.notices),
            started: Instant::now(),
            was_ready: false.into(),
            draining: false.into(),
        };
        runtime.connect(setup.cluster.zip(counters), setup.exact_timeout)?;
        Ok(runtime)
    }

    /// Starts the driver if there is a cluster, and the owners of exact keys.
    fn connect(
        &self,
        cluster: Option<(Cluster, Arc<Counters>)>,
        exact_timeout: Timeout,
    ) -> Result<(), Error> {
        if self.is_alone {
            self.engine.owners.note_alone();
        }
        self.share_counters();
        let mut installed = lock(&self.installed);
        if let Some((cluster, counters)) = cluster {
            installed.link = Some(self.start_driver(cluster, &installed.specs, counters)?);
        }
        self.configure_owners(&mut installed, exact_timeout);
        Ok(())
    }

    /// Tells the driver which rules of the active policy are exact, where the slots are, and which
    /// lookups to compare.
    pub(super) fn configure_owners(&self, installed: &mut Installed, timeout: Timeout) {
        let policy = self.engine.policy();
        let slots = policy.ruleset().slot_memory.table();
        let has_leases = P::HAS_LEASES && slots.is_some();
        let mut queues = gabion_admin::queues::names(&policy.ruleset().rules);
        let counts_in_flight = has_leases || holds_grants(&policy.ruleset().rules);
        // A member alone is exact by its own table, and needs owners only for what the driver
        // keeps: queues and requests in flight.
        let is_needed = !self.is_alone || counts_in_flight || !queues.is_empty();
        if is_needed
            && self.is_alone
            && installed.link.is_none()
            && let Some(counters) = policy.ruleset().counters.clone()
        {
            match self.start_driver(Cluster::new(STANDALONE), &installed.specs, counters) {
                Ok(link) => installed.link = Some(link),
                Err(error) => tracing::error!(
                    event = "gossip_start_failed",
                    "requests in flight are not counted: {error}"
                ),
            }
        }
        let Some(driver) = self.driver() else {
            return;
        };
        let rules = &policy.ruleset().rules;
        let events = &policy.ruleset().events;
        // These are the rules whose updates may wait longer under heavy load.
        driver.set_deferrable(deferrable(rules));
        driver.set_attributes(rules.attributes().attributes().clone());
        driver.set_billing(events.billing(rules, &self.hasher, self.hides_values));
        // The ids of the counters whose requests go through the driver: exact rules and queues.
        let mut names = BTreeSet::new();
        let mut in_flight = None;
        if is_needed {
            names = policy.exact_names();
            in_flight = slots.map(|table| InFlight::new(Arc::clone(table), self.leases()));
        }
        names.append(&mut queues);
        self.engine
            .owners
            .configure(driver.exact(), names, in_flight, timeout);
        #[cfg(feature = "exact")]
        if P::HAS_LEASES {
            let mut lessor = Lessor::new(&self.engine, self.state_path.clone());
            // Take over the leases that earlier processes have saved beside the state file.
            lessor.adopt_saved();
            driver.exact().lend(Box::new(lessor));
        }
    }

    /// The leases of this member's callers, if the adapter keeps any.
    fn leases(&self) -> Option<Arc<dyn Leases>> {
        #[cfg(feature = "exact")]
        if P::HAS_LEASES {
            return Some(Arc::new(Lessor::new(&self.engine, None)));
        }
        None
    }

    /// Gives the observers that work outside of requests access to the active counters.
    fn share_counters(&self) {
        self.allow_sweeps();
        self.feed_timeline(|_| {});
    }

    /// Lets the names of customers, which are kept for usage exports, be checked against the active
    /// counters. Such a check is a *sweep*. The engine owns the events, so this and the next two
    /// callbacks hold it weakly.
    fn allow_sweeps(&self) {
        let engine = Arc::downgrade(&self.engine);
        let sweeper: Sweeper = Box::new(move |sweep| {
            if let Some(engine) = engine.upgrade() {
                sweep.over(engine.policy().ruleset());
            }
        });
        self.events().names().set_sweeper(Some(sweeper));
    }

    /// Lets the console's chart read the active counters. `flush` first adds the requests that the
    /// adapter has counted outside the [`Tally`].
    pub(crate) fn feed_timeline(&self, flush: impl Fn(&Tally) + Send + 'static) {
        let engine = Arc::downgrade(&self.engine);
        let source = Box::new(move || {
            let engine = engine.upgrade()?;
            flush(&engine.warnings.tally);
            Some(engine.readings())
        });
        // Only nginx numbers its configurations. A member with one process always uses 0.
        self.events().history().timeline.read_from(0, Some(source));
    }

    /// Lets the events read the active counters again, once the hits of peers have arrived. Those
    /// hits can take a key over a threshold that no single member has seen it reach.
    fn counter_reader(&self) -> Reader {
        let engine = Arc::downgrade(&self.engine);
        Box::new(move |look| {
            if let Some(engine) = engine.upgrade() {
                let policy = engine.policy();
                let ruleset = policy.ruleset();
                look.at(&ruleset.rules, ruleset, engine.clock.now());
            }
        })
    }

    /// Starts the gossip thread and gives it this runtime's callbacks. Returns when the state file,
    /// if any, is loaded.
    pub(super) fn start_driver(
        &self,
        cluster: Cluster,
        specs: &TableSpecs,
        counters: Arc<Counters>,
    ) -> Result<Link, DriverError> {
        let keys = cluster.keys.clone();
        let tunables = cluster.tunables.clone();
        let members_hint = cluster.peers.expected();
        let mut host = Host::new(&self.engine.clock, &self.registry);
        host.persistence.clone_from(&self.persistence);
        // The driver learns from its persistence that it must open no socket (`standalone`). So a
        // member with neither a cluster nor a state file gets a persistence in memory.
        if self.is_alone && host.persistence.is_none() {
            let memory = Persistence::in_memory(KeySecret::Shared(self.hasher.clone()));
            let mut memory = memory.map_err(DriverError::Thread)?;
            memory.standalone = true;
            host.persistence = Some(memory);
        }
        let (driver, replacer) = cluster.take_over(counters, specs, host, self.has_predecessor)?;
        driver.set_hosting(Hosting {
            has_predecessor: self.has_predecessor,
            ..Hosting::default()
        });
        driver.set_reset_listener(self.events().reset_listener());
        let timeline = Arc::clone(&self.events().history().timeline);
        driver.set_ticker(Box::new(move || timeline.tick()));
        if !self.is_alone {
            let reader = Some(self.counter_reader());
            self.events().look_again(reader, tunables.heartbeat_ns);
        }
        if let Some(reporter) = self.reporter.load_full() {
            driver.set_reporter(reporter);
        }
        if let Some(responder) = self.responder.load_full() {
            driver.set_responder(responder);
        }
        // From now on, decisions wake the driver when their hits should not wait for its next poll.
        self.engine.waker.get_or_init(|| driver.attach_waker());
        self.driver.store(Some(Arc::new(driver)));
        Ok(Link {
            replacer,
            keys,
            tunables,
            members_hint,
        })
    }
}
