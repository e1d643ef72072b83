//! One running member of a cluster, without its listeners.
//!
//! The [`Limiter`] decides requests, and owns the counters, gossip and the state file. [`Member`]
//! translates gabiond's configuration for it, at the start and at each reload. It also holds what
//! only gabiond has: the service for protobuf requests, the admin port's guard, and the bound
//! addresses.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use gabion::cluster::{self, Cluster};
use gabion::config::StartupSettings;
use gabion::remote::{Configuration, Policy};
use gabion::runtime::{Applied, Options, Runtime, Setup};
use gabion::specs::TableSpecs;
use gabion_admin::api::commands::{CommandError, Reset};
use gabion_admin::instance::FlagState;
use gabion_admin::instance::{ReloadRecord, State};
use gabion_driver::{DriverError, DriverSnapshot};
use gabion_node::Reach;
use gabion_observe::sampling::Samples;
use gabion_observe::values::ValueCounts;
use gabion_rule::{RuleTable, Share};
use gabion_table::TableError;
use serde::Serialize;
use thiserror::Error;

use crate::config::{self, Bind, Config, Discovery, Gossip, Observe, startup_settings};
use crate::declared::Declared;
use crate::guard::Guard;
use crate::memory::Memory;
use crate::net::View;
use crate::reference::Process;
use crate::reload_queue::Reloads;
use crate::responder::{Limiter, Parts, Responder};
use crate::service::{self, Service};
use crate::specs::{self, Prepared};
use crate::traces::Traces;

/// Why a member did not start, or refused a configuration.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// The counters do not fit.
    #[error("storage.table_bytes: {0}")]
    Table(#[from] TableError),
    /// The gossip thread or its event loop could not be created.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// Any other error of the runtime.
    #[error(transparent)]
    Runtime(gabion::Error),
}

impl From<gabion::Error> for StartError {
    fn from(error: gabion::Error) -> Self {
        match error {
            gabion::Error::Table(error) => error.into(),
            gabion::Error::Cluster(error) => error.into(),
            error => Self::Runtime(error),
        }
    }
}

/// The bound addresses, as in the ports file.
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
    pub gossip: Option<SocketAddr>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One running member.
pub struct Member {
    service: Service,
    /// The section `observe` as it was at the start.
    observe: Observe,
    guard: Guard,
    declared: Option<Arc<Declared>>,
    has_private_socket: bool,
    /// The settings that only a restart changes.
    startup: StartupSettings,
    /// The driver's address and peer sources. Locked for the whole of a reload.
    peers: Mutex<Option<(SocketAddr, Discovery)>>,
    reloader: OnceLock<Reloads>,
    /// The estimate of peak memory use under the active configuration.
    memory: Mutex<Memory>,
    addresses: OnceLock<Addresses>,
    /// The connection statistics of each listener, by name.
    ports: OnceLock<Vec<(&'static str, View)>>,
    started_at: SystemTime,
}

impl Member {
    /// Allocates the counters, loads the state file and starts gossip.
    ///
    /// # Errors
    /// [`StartError`]; nothing is left running.
    pub fn start(config: Config) -> Result<Self, StartError> {
        Self::start_in(config, None)
    }

    /// As [`Member::start`], in the reference service's environment if there is a `process`.
    ///
    /// A cluster gets a shared hasher, since all members must hash a request to the same key.
    pub(crate) fn start_in(
        config: Config,
        process: Option<&'static Process>,
    ) -> Result<Self, StartError> {
        let Prepared {
            mut config,
            specs,
            driver,
            memory,
        } = Prepared::new(config, process)?;
        let startup = startup_settings(&config);
        let shared = config.gossip.as_ref();
        if shared.is_none() {
            let notice = "gossip is not configured: this member counts alone";
            config.notices.push(notice.to_owned());
        } else if specs.table.is_empty() {
            let notice = "there are no rules, so there is nothing to gossip about";
            config.notices.push(notice.to_owned());
        }
        let mut options = Options::default();
        options.shared_hasher =
            shared.map(|gossip| cluster::hasher(&gossip.cluster, gossip.key_secret));
        options.state_file = config.state_file.take();
        options.clock_ahead_ns = config.runtime.clock_ahead_ns;
        options.remedy = Some(service::remedy);
        let mut setup = setup_of(&mut config, specs);
        let peers = driver.as_ref().map(|g| (g.bind, g.discovery.clone()));
        // A new member copies its peers' counts, but skips those of rules that it does not know. So
        // the driver starts only once there are rules, which may be at the first xDS update.
        if is_configured(process, &config.rules) && !setup.specs.table.is_empty() {
            setup.cluster = driver.map(|gossip| cluster_of(gossip, &config.runtime, true));
        }
        let observe = config.observe.clone();
        let traces = config.traces.take();
        let is_traced = !config.never_traces;
        let guard = Guard::new(config.admin_token.take());
        let declared = config.declared.take();
        let has_private_socket = config.has_private_socket;
        let limiter = Limiter::start(
            configuration_of(config, setup, process),
            options,
            samples_of(&observe),
            observe.denials_per_second,
        )?;
        let traces = if is_traced {
            start_traces(traces.as_ref())
        } else {
            None
        };
        Ok(Self {
            service: Service::new(limiter, traces, process),
            observe,
            guard,
            declared,
            has_private_socket,
            startup,
            peers: Mutex::new(peers),
            reloader: OnceLock::new(),
            memory: Mutex::new(memory),
            addresses: OnceLock::new(),
            ports: OnceLock::new(),
            started_at: SystemTime::now(),
        })
    }

    /// Switches to another configuration, and blocks while the counts are carried over.
    ///
    /// # Errors
    /// [`StartError`]; the active configuration stays.
    pub fn apply(&self, config: Config) -> Result<Applied, StartError> {
        let started = std::time::Instant::now();
        let Prepared {
            mut config,
            specs,
            driver,
            memory,
        } = Prepared::new(config, self.service.process())?;
        let restart = self.startup.differences(&startup_settings(&config));
        let mut setup = setup_of(&mut config, specs);
        let mut peers = lock(&self.peers);
        let running = self.runtime().driver().is_some();
        // Switching gossip on or off takes a restart. Until then it goes on as it was.
        let same_mode =
            (config.gossip.is_none() && driver.is_some()) == self.runtime().is_standalone();
        // A driver that has not started yet, for lack of rules, starts only if its settings are
        // still those of the start.
        let may_run = same_mode && (running || !restart.contains(&"gossip"));
        let mut next_peers = peers.clone();
        let gossip = if may_run { driver } else { None };
        if let Some(mut gossip) = gossip {
            // A running driver keeps its socket, and its peers unless their sources changed.
            if running && let Some((bind, discovery)) = &*peers {
                gossip.bind = *bind;
                setup.keep_peers = *discovery == gossip.discovery;
            }
            // Without counters the driver is left alone.
            if !setup.specs.table.is_empty() {
                next_peers = Some((gossip.bind, gossip.discovery.clone()));
            }
            setup.cluster = Some(cluster_of(gossip, &config.runtime, !setup.keep_peers));
        }
        let prepared_in = started.elapsed();
        let admin_token = config.admin_token.take();
        let configuration = configuration_of(config, setup, self.service.process());
        let mut applied = self.limiter().reload(configuration)?;
        self.guard.set_token(admin_token);
        *peers = next_peers;
        *lock(&self.memory) = memory;
        applied.restart = restart;
        applied.took += prepared_in;
        Ok(applied)
    }

    /// The service of the gRPC port.
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// The limiter that decides requests.
    pub fn limiter(&self) -> &Limiter {
        self.service.limiter()
    }

    pub(crate) fn runtime(&self) -> &Runtime<Policy<Responder>> {
        self.limiter().runtime()
    }

    /// A recent snapshot of gossip; `None` if this member counts alone.
    pub fn gossip(&self) -> Option<Arc<DriverSnapshot>> {
        self.runtime().gossip().map(|driver| driver.snapshot())
    }

    /// Whether gossip is running.
    pub(crate) fn has_gossip(&self) -> bool {
        self.runtime().gossip().is_some()
    }

    /// What the operator should know about the configuration.
    pub fn notices(&self) -> Arc<Vec<String>> {
        self.runtime().notices()
    }

    /// The reloads so far.
    pub fn reloads(&self) -> ReloadRecord {
        self.runtime().reloads()
    }

    /// Sets the handle that requests reloads. Only the first call counts.
    pub(crate) fn set_reloader(&self, reloader: Reloads) {
        let _ = self.reloader.set(reloader);
    }

    /// The handle that requests reloads.
    pub fn reloader(&self) -> Option<&Reloads> {
        self.reloader.get()
    }

    /// The memory that the active configuration can use.
    pub(crate) fn memory(&self) -> Memory {
        *lock(&self.memory)
    }

    /// Records the bound addresses. Only the first call counts.
    pub(crate) fn set_addresses(&self, addresses: Addresses) {
        if addresses.admin.is_some() {
            self.guard.open();
        }
        let _ = self.addresses.set(addresses);
    }

    /// The bound addresses, with the current one of gossip.
    pub fn addresses(&self) -> Addresses {
        let mut addresses = self.addresses.get().cloned().unwrap_or_default();
        addresses.gossip = self
            .runtime()
            .driver()
            .and_then(|driver| driver.local_addr());
        addresses
    }

    /// Records the servers' ports. Only the first call counts.
    pub(crate) fn set_ports(&self, ports: Vec<(&'static str, View)>) {
        let _ = self.ports.set(ports);
    }

    /// The servers' ports, by name.
    pub fn ports(&self) -> &[(&'static str, View)] {
        self.ports.get().map_or(&[], Vec::as_slice)
    }

    /// The admin port's conditions of access.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// See [`Config::declared`].
    pub(crate) fn declared(&self) -> Option<&Declared> {
        self.declared.as_deref()
    }

    /// See [`Config::has_private_socket`].
    pub(crate) fn has_private_socket(&self) -> bool {
        self.has_private_socket
    }

    /// The settings of the `observe` section.
    pub fn observe(&self) -> &Observe {
        &self.observe
    }

    /// Resets a limiter's counters on all members, in one domain or in all that have it. This
    /// member's decisions see the reset when this returns.
    ///
    /// # Errors
    /// [`CommandError`]. When one of several domains fails, those before it were reset.
    pub async fn reset_limiter(
        &self,
        limiter: &str,
        domain: Option<&str>,
    ) -> Result<Vec<Reset>, CommandError> {
        let policy = self.limiter().policy();
        let driver = self.runtime().driver();
        let controller = self.runtime().controller(driver.as_deref());
        controller
            .reset_limiter(policy.rules(), limiter, domain)
            .await
    }

    /// Sets a declared flag, on all members if gossip has keys. `None` restores its default.
    ///
    /// # Errors
    /// [`CommandError`]; nothing changed.
    pub async fn set_flag(&self, flag: &str, share: Option<Share>) -> Result<Reach, CommandError> {
        let driver = self.runtime().driver();
        let controller = self.runtime().controller(driver.as_deref());
        controller.set_flag(&self.flags(), flag, share).await
    }

    /// The declared flags, with their overrides.
    pub fn flags(&self) -> Vec<FlagState> {
        self.runtime().flags()
    }

    /// The time since the start.
    pub fn uptime(&self) -> Duration {
        self.runtime().uptime()
    }

    /// When it was started.
    pub fn started_at(&self) -> SystemTime {
        self.started_at
    }

    /// The member is ready when the runtime is, its addresses are bound and it has its rules.
    pub fn state(&self) -> State {
        let is_configured = is_configured(self.service.process(), self.limiter().policy().rules());
        match self.runtime().state() {
            State::Ready if !is_configured || self.addresses.get().is_none() => State::Starting,
            state => state,
        }
    }

    /// Waits while the member is starting, for at most `patience`.
    pub(crate) async fn wait_until_ready(&self, patience: Duration) {
        let deadline = tokio::time::Instant::now() + patience;
        while self.state() == State::Starting && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Reports [`State::Draining`] from now on.
    pub fn start_draining(&self) {
        self.runtime().start_draining();
    }

    /// Flushes logs and traces, and leaves the cluster. Waits for up to `patience`, and then for
    /// the last save of the state file.
    pub fn leave(&self, patience: Duration) {
        self.limiter().denial_queue().write();
        if let Some(traces) = self.service.traces() {
            traces.end(patience / 2);
        }
        self.runtime().shutdown(patience);
    }
}

/// Whether the rules that readiness waits for have arrived. Only the reference service's
/// environment can require any, as with xDS.
fn is_configured(process: Option<&Process>, rules: &RuleTable) -> bool {
    process.is_none_or(|process| process.options.is_configured(rules.rules().len()))
}

/// The runtime's setup, which has no cluster yet. It takes the notices out of `config`.
fn setup_of(config: &mut Config, specs: TableSpecs) -> Setup {
    let mut setup = Setup::default();
    setup.specs = specs;
    setup.exact_timeout = config.exact_timeout;
    setup.table_bytes = specs::table_bytes(&config.storage);
    setup.notices = std::mem::take(&mut config.notices);
    setup
}

fn configuration_of(
    config: Config,
    setup: Setup,
    process: Option<&'static Process>,
) -> Configuration<Responder> {
    let rules = Arc::new(config.rules);
    let responder = Responder::new(Parts {
        rules: Arc::clone(&rules),
        bounds: config.storage,
        has_overrides: setup.specs.table.len() > rules.rules().len(),
        answers: config.answers,
        forward_auth: config.forward_auth,
        process,
    });
    Configuration {
        rules,
        flags: config.flags,
        setup,
        responder,
    }
}

fn samples_of(observe: &Observe) -> Samples {
    Samples {
        formatter: observe.values.formatter(),
        values: ValueCounts::private(observe.value_series),
        ..Samples::private(observe.sample, true, observe.keys)
    }
}

/// The settings that start the driver. Without `with_peers` they have no source of peers, for a
/// driver that keeps its current ones.
fn cluster_of(gossip: Gossip, runtime: &config::Runtime, with_peers: bool) -> Cluster {
    Cluster {
        node_id_seed: runtime.seeds.node_id_seed.clone(),
        rng_seed: runtime.seeds.rng_seed,
        ..gossip.into_cluster(with_peers)
    }
}

/// A member serves even if it cannot send traces.
fn start_traces(traces: Option<&config::Traces>) -> Option<Traces> {
    Traces::start_if_enabled(traces).unwrap_or_else(|error| {
        tracing::error!(event = "traces_disabled", "no traces are sent: {error}");
        None
    })
}
