//! One running member: its engine, its gossip, its state.
//!
//! I own how a configuration becomes counters, clock, engine and driver, and what "ready" means. I
//! promise that gossip trouble never keeps a member from deciding.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::{ArcSwap, ArcSwapOption};
use gabion::admin::commands::Controller;
use gabion::cluster::{self, Cluster, Host};
use gabion::driver::{
    random_incarnation, ClusterClock, DriverError, DriverHandle, DriverSnapshot, KeySecret,
    Persistence, Replacer, StateFile, StateStatus,
};
pub use gabion::instance::{ReloadRecord, State};
use gabion::node::Reach;
use gabion::rule::{KeyHasher, Share};
use gabion::table::TableError;
use gabion::wire::KeyRing;
use serde::Serialize;
use thiserror::Error;

use crate::config::{
    self, Bind, Config, Discovery, Fixed, FullConfig, Gossip, Observe, Runtime, StateSettings,
};
use crate::discovery;
use crate::engine::Engine;
use crate::guard::Guard;
use crate::memory::Memory;
use crate::net::View;
use crate::observe::{Observer, Traces};
use crate::orders::{self, FlagState, Known, OrderFailure, Reset};
use crate::policy::{Policy, PolicyParts};
use crate::reload_queue::Reloads;
use crate::specs::{self, Prepared, Specs};
use crate::Counters;

/// Why a member could not be made. Nothing runs then.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// The counters do not fit.
    #[error("storage.table_bytes: {0}")]
    Table(#[from] TableError),
    /// Gossip has no thread or event loop.
    #[error(transparent)]
    Driver(#[from] DriverError),
}

/// The addresses that were bound, as the ports file says them too.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Addresses {
    /// Process id.
    pub pid: u32,
    /// The rate-limit service.
    pub envoy: Option<Bind>,
    /// The admin server.
    pub admin: Option<Bind>,
    /// The JSON server.
    pub json: Option<Bind>,
    /// The gossip socket.
    pub gossip: Option<std::net::SocketAddr>,
}

/// What a reload has to know of the configuration in force.
pub(crate) struct InForce {
    pub(crate) fixed: Fixed,
    pub(crate) specs: Arc<Specs>,
    pub(crate) gossip: Option<Link>,
    pub(crate) replacer: Option<Replacer<Counters>>,
}

impl InForce {
    fn new(fixed: Fixed, specs: &Arc<Specs>, gossip: Option<&Gossip>) -> Self {
        Self {
            fixed,
            specs: Arc::clone(specs),
            gossip: gossip.map(Link::of),
            replacer: None,
        }
    }
}

/// The settings of gossip that a reload may change.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) keys: Option<KeyRing>,
    pub(crate) tunables: gabion::node::Tunables,
    pub(crate) bind: std::net::SocketAddr,
    pub(crate) discovery: Discovery,
}

impl Link {
    pub(crate) fn of(gossip: &Gossip) -> Self {
        Self {
            keys: gossip.keys.clone(),
            tunables: gossip.tunables.clone(),
            bind: gossip.bind,
            discovery: gossip.discovery.clone(),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One running member.
pub struct Member {
    engine: Arc<Engine>,
    observe: Observe,
    guard: Guard,
    driver: ArcSwapOption<DriverHandle>,
    persistence: Option<Persistence>,
    in_force: Mutex<InForce>,
    reloads: Mutex<ReloadRecord>,
    reloader: OnceLock<Reloads>,
    orders: Arc<Known>,
    notices: ArcSwap<Vec<String>>,
    memory: Mutex<Memory>,
    addresses: OnceLock<Addresses>,
    ports: OnceLock<Vec<(&'static str, View)>>,
    started: Instant,
    started_at: SystemTime,
    draining: AtomicU8,
}

impl Member {
    /// Makes the counters and starts gossip.
    ///
    /// # Errors
    /// [`StartError`]; nothing runs then.
    pub fn start(config: Config) -> Result<Self, StartError> {
        Self::start_full(config.into())
    }

    /// As [`Member::start`]; also loads the state file, and keeps it until [`Member::leave`].
    ///
    /// # Errors
    /// As [`Member::start`].
    pub fn start_full(full: FullConfig) -> Result<Self, StartError> {
        let Prepared {
            config,
            specs,
            memory,
        } = Prepared::new(full.config)?;
        let guard = Guard::new(config.admin_bind.as_ref(), config.admin_token.clone());
        let fixed = Fixed::of(&config, &full.state);
        let (gossip, runtime, observe) = (config.gossip, config.runtime, config.observe);
        let mut notices = config.notices;
        let made = specs::counters(specs, &config.storage, None)?;
        let clock = Arc::new(ClusterClock::ahead_of_wall_clock(runtime.clock_ahead_ns));
        made.mark_started(clock.now_ns());
        let cluster = gossip.as_ref().filter(|_| !full.state.standalone);
        if cluster.is_none() {
            notices.push("gossip is not configured: this member counts alone".to_owned());
        } else if made.counters.is_none() {
            notices.push("there are no rules, so there is nothing to gossip about".to_owned());
        }
        let (hasher, persistence) = keys_and_state(cluster, full.state);
        let orders = Arc::<Known>::default();
        let mut in_force = InForce::new(fixed, &made.specs, gossip.as_ref());
        // Catch-up skips the counts of unknown rules, so the driver waits for the first xDS update.
        let configured = crate::options::Options::get().is_configured(config.rules.rules().len());
        let driver = match (gossip, &made.counters) {
            (Some(gossip), Some(counters)) if configured => {
                let settings = (gossip, &runtime, persistence.clone());
                let (driver, replacer) =
                    start_driver(settings, &made.specs, counters, &clock, &orders)?;
                in_force.replacer = Some(replacer);
                Some(Arc::new(driver))
            }
            _ => None,
        };
        let parts = PolicyParts {
            rules: Arc::new(config.rules),
            hasher,
            counters: made.counters,
            overrides: made.specs.overrides,
            bounds: config.storage,
            answers: config.answers,
            flags: config.flags,
            orders: Arc::clone(&orders),
            value_series: observe.value_series,
        };
        let engine = Engine::new(Policy::new(parts, None), clock)
            .watched_by(Arc::new(observer(&observe, config.traces.as_ref())));
        if let Some(driver) = &driver {
            engine.report_to(driver);
        }
        Ok(Self {
            engine: Arc::new(engine),
            observe,
            guard,
            driver: ArcSwapOption::from(driver),
            persistence,
            in_force: Mutex::new(in_force),
            reloads: Mutex::default(),
            reloader: OnceLock::new(),
            orders,
            notices: ArcSwap::from_pointee(notices),
            memory: Mutex::new(memory),
            addresses: OnceLock::new(),
            ports: OnceLock::new(),
            started: Instant::now(),
            started_at: SystemTime::now(),
            draining: AtomicU8::new(0),
        })
    }

    /// What decides.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// The gossip driver as it was a moment ago; `None` when this member counts alone.
    pub fn gossip(&self) -> Option<Arc<DriverSnapshot>> {
        self.gossip_driver().map(|driver| driver.snapshot())
    }

    fn gossip_driver(&self) -> Option<Arc<DriverHandle>> {
        self.driver.load_full().filter(|_| !self.is_standalone())
    }

    /// Whether the driver only keeps the state file.
    pub(crate) fn is_standalone(&self) -> bool {
        self.persistence.as_ref().is_some_and(|p| p.standalone)
    }

    pub(crate) fn driver(&self) -> Option<Arc<DriverHandle>> {
        self.driver.load_full()
    }

    /// Carries out control commands, given [`Member::driver`].
    pub(crate) fn controller<'a>(&'a self, driver: Option<&'a DriverHandle>) -> Controller<'a> {
        Controller::new(&*self.orders, driver, self.has_gossip())
    }

    /// All zeros without a state file.
    pub(crate) fn state_status(&self) -> StateStatus {
        let status = self.persistence.as_ref().map(|p| p.status.clone());
        status.unwrap_or_default()
    }

    /// What an operator should know about the configuration.
    pub fn notices(&self) -> Arc<Vec<String>> {
        self.notices.load_full()
    }

    /// The reloads so far.
    pub fn reloads(&self) -> ReloadRecord {
        lock(&self.reloads).clone()
    }

    /// Notes who reloads it; the first call counts.
    pub fn set_reloader(&self, reloader: Reloads) {
        let _ = self.reloader.set(reloader);
    }

    /// Who reloads it.
    pub fn reloader(&self) -> Option<&Reloads> {
        self.reloader.get()
    }

    /// Notes what became of a reload: done, or refused for a reason.
    pub(crate) fn note_reload(&self, refused: Option<String>) {
        let mut reloads = lock(&self.reloads);
        match &refused {
            None => reloads.done += 1,
            Some(_) => reloads.refused += 1,
        }
        reloads.last_refusal = refused;
    }

    /// What a reload has to know of the configuration in force; held for as long as one takes.
    pub(crate) fn in_force(&self) -> MutexGuard<'_, InForce> {
        lock(&self.in_force)
    }

    /// What operators ordered so far.
    pub(crate) fn orders(&self) -> &Arc<Known> {
        &self.orders
    }

    /// The memory that the active configuration can use.
    pub(crate) fn memory(&self) -> Memory {
        *lock(&self.memory)
    }

    pub(crate) fn set_memory(&self, memory: Memory) {
        *lock(&self.memory) = memory;
    }

    pub(crate) fn set_notices(&self, notices: Vec<String>) {
        self.notices.store(Arc::new(notices));
    }

    /// Starts gossip that was configured and had nothing to gossip about until now.
    pub(crate) fn start_gossip(
        &self,
        in_force: &mut InForce,
        (gossip, runtime): (Gossip, &Runtime),
        specs: &Specs,
        counters: &Arc<Counters>,
    ) -> Result<(), DriverError> {
        let (clock, orders) = (self.engine.clock(), &self.orders);
        in_force.gossip = Some(Link::of(&gossip));
        let settings = (gossip, runtime, self.persistence.clone());
        let (driver, replacer) = start_driver(settings, specs, counters, clock, orders)?;
        in_force.replacer = Some(replacer);
        self.engine.report_to(&driver);
        self.driver.store(Some(Arc::new(driver)));
        Ok(())
    }

    /// Notes what was bound; the first call counts.
    pub fn set_addresses(&self, addresses: Addresses) {
        let _ = self.addresses.set(addresses);
    }

    /// What was bound, with the gossip address of this moment.
    pub fn addresses(&self) -> Addresses {
        let mut addresses = self.addresses.get().cloned().unwrap_or_default();
        addresses.gossip = self
            .driver
            .load()
            .as_ref()
            .and_then(|driver| driver.local_addr());
        addresses
    }

    /// Notes what the servers' ports are; the first call counts.
    pub fn set_ports(&self, ports: Vec<(&'static str, View)>) {
        let _ = self.ports.set(ports);
    }

    /// The servers' ports, by name.
    pub fn ports(&self) -> &[(&'static str, View)] {
        self.ports.get().map_or(&[], Vec::as_slice)
    }

    /// What watches decisions.
    pub fn observer(&self) -> &Arc<Observer> {
        self.engine.observer()
    }

    /// What is asked of whoever comes to the admin server.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// What is shown of single decisions.
    pub fn observe(&self) -> &Observe {
        &self.observe
    }

    /// Whether gossip is configured.
    pub fn has_gossip(&self) -> bool {
        self.gossip_driver().is_some()
    }

    /// Starts the counters of a limiter afresh on all members, in one domain or in all that have
    /// it. Decisions of this member know of it when this returns.
    ///
    /// # Errors
    /// [`OrderFailure`]. When one of several domains fails, those before it were reset.
    pub async fn reset_limiter(
        &self,
        limiter: &str,
        domain: Option<&str>,
    ) -> Result<Vec<Reset>, OrderFailure> {
        let policy = self.engine.policy();
        let driver = self.driver.load_full();
        self.controller(driver.as_deref())
            .reset_limiter(policy.rules(), limiter, domain)
            .await
    }

    /// Sets a declared flag, on all members if gossip has keys; `None`: back to its default.
    ///
    /// # Errors
    /// [`OrderFailure`]; nothing changed.
    pub async fn set_flag(&self, flag: &str, share: Option<Share>) -> Result<Reach, OrderFailure> {
        let policy = self.engine.policy();
        let driver = self.driver.load_full();
        orders::set_flag(&self.orders, driver.as_deref(), &policy, flag, share).await
    }

    /// The declared flags as they are now.
    pub fn flags(&self) -> Vec<FlagState> {
        orders::flags(&self.orders, &self.engine.policy())
    }

    /// Time since the start.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// When it was started.
    pub fn started_at(&self) -> SystemTime {
        self.started_at
    }

    /// Where the member is in its life. It is ready when its addresses are bound and gossip, if
    /// any, has caught up with the peers or timed out.
    pub fn state(&self) -> State {
        if self.draining.load(Ordering::Relaxed) != 0 {
            return State::Draining;
        }
        let rules = self.engine.policy().rules().rules().len();
        if !crate::options::Options::get().is_configured(rules) {
            return State::Starting;
        }
        let bound = self.addresses.get().is_some();
        let driver = self.gossip_driver();
        if bound && driver.as_ref().is_none_or(|driver| driver.is_caught_up()) {
            State::Ready
        } else {
            State::Starting
        }
    }

    /// From now on the member counts as draining.
    pub fn start_draining(&self) {
        self.draining.store(1, Ordering::Relaxed); // one flag that carries no other memory
    }

    /// Tells the peers goodbye, and writes what was not logged yet; waits at most `patience`,
    /// and then for the last save of the state file.
    pub fn leave(&self, patience: Duration) {
        self.observer().drain();
        if let Some(traces) = self.observer().traces() {
            traces.end(patience / 2);
        }
        if let Some(driver) = self.driver.load_full() {
            if !driver.shutdown(patience) && self.has_gossip() {
                tracing::warn!("gossip did not end in time; peers will time this member out");
            }
            if self
                .persistence
                .as_ref()
                .is_some_and(Persistence::is_durable)
            {
                driver.wait_until_saved();
            }
        }
    }
}

/// What watches decisions. Traces that cannot be sent are no reason not to serve.
fn observer(observe: &Observe, traces: Option<&config::Traces>) -> Observer {
    let traces = Traces::start_if_enabled(traces).unwrap_or_else(|error| {
        tracing::error!("no traces are sent: {error}");
        None
    });
    Observer::new(observe).tracing_to(traces)
}

fn start_driver(
    (gossip, runtime, persistence): (Gossip, &Runtime, Option<Persistence>),
    specs: &Specs,
    counters: &Arc<Counters>,
    clock: &Arc<ClusterClock>,
    orders: &Arc<Known>,
) -> Result<(DriverHandle, Replacer<Counters>), DriverError> {
    let cluster = Cluster {
        bind: gossip.bind,
        self_addr: gossip.discovery.self_addr,
        id: gossip.cluster,
        keys: gossip.keys,
        key_secret: gossip.key_secret,
        tunables: gossip.tunables,
        peers: discovery::peers(gossip.discovery, gossip.bind),
        node_id_seed: runtime.node_id_seed.clone(),
        rng_seed: runtime.rng_seed,
    };
    let mut host = Host::new(clock, orders);
    host.persistence = persistence;
    cluster.start_and_load(Arc::clone(counters), &specs.all, host)
}

/// A member without a cluster takes its key secret from the state file, or generates one.
fn keys_and_state(
    cluster: Option<&Gossip>,
    state: StateSettings,
) -> (KeyHasher, Option<Persistence>) {
    let secret = match cluster {
        Some(gossip) => KeySecret::Shared(cluster::hasher(&gossip.cluster, gossip.key_secret)),
        None => {
            let random = u128::from(random_incarnation()) << 64 | u128::from(random_incarnation());
            let stored = state.file.as_ref().and_then(StateFile::stored_secret);
            KeySecret::Generated(stored.unwrap_or(random.to_be_bytes()))
        }
    };
    let hasher = secret.hasher();
    let persistence = match state.file {
        Some(file) => Some(Persistence::new(
            file,
            secret,
            StateStatus::default(),
            state.standalone,
        )),
        None if cluster.is_none() => None,
        None => Persistence::in_memory(secret)
            .inspect_err(|error| tracing::warn!("reloads will drop peers' counts: {error}"))
            .ok(),
    };
    (hasher, persistence)
}
