//! The process's life cycle: binds the ports, serves, handles signals and drains.
//!
//! A listener that cannot be bound is an error before anything is served. On SIGTERM open calls may
//! finish, but clients cannot delay the exit beyond `drain_timeout`.
//!
//! A stop has three phases. The member first reports that it is draining but keeps answering, so
//! that callers move away (`lame_duck`). It then closes its ports and lets open calls finish.
//! Finally it leaves the cluster. The admin port stays open until the end.

pub(crate) mod embedded;
mod lame_duck;
mod readiness;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gabion::runtime::Policy as _;
use thiserror::Error;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic_health::pb::health_server::{Health, HealthServer};

use crate::admin;
use crate::application::Application;
use crate::config::{self, Bind, Config, Tls};
use crate::forward_auth;
use crate::grpc;
use crate::json;
use crate::limits;
use crate::member::{Addresses, Member, StartError};
use crate::net::{Bounds, Gate};
use crate::reference::Process;
use crate::reload::{self, Origin, Reloads};
use crate::systemd;
use crate::tls::{self, Source, TlsError};
use crate::xds::Subscription;
use lame_duck::HealthChecks;
use readiness::Readiness;

/// Longest wait for the first attempt to bind the gossip socket.
const GOSSIP_BIND_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check whether the gossip socket is bound.
const BIND_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest pause between two runs of `write_logs`, and so the longest that a denial waits for
/// its log line. *Drain* here means emptying the queue of log lines, not stopping.
const QUIET_DRAIN_EVERY: Duration = Duration::from_secs(1);

/// The names of the ports, in metrics and in the ports file.
const PORTS: [&str; 4] = ["envoy", "admin", "json", "forward_auth"];

/// Why the server failed to start or stopped.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ServeError {
    /// An address cannot be bound.
    #[error(
        "{setting}: {addr} cannot be bound: {error}. Nothing is served; free the address or set \
         another {setting}"
    )]
    Bind {
        /// The setting that names it.
        setting: &'static str,
        /// The address.
        addr: Bind,
        /// The system's error.
        error: io::Error,
    },
    /// Certificates cannot be used.
    #[error("{section}: {error}. Nothing is served")]
    Tls {
        /// The section of the configuration.
        section: &'static str,
        /// The cause.
        error: TlsError,
    },
    /// The ports file cannot be written.
    #[error("{path}: the ports file cannot be written: {error}")]
    PortsFile {
        /// The file.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// An environment variable is invalid.
    #[error("{0}")]
    Environment(String),
    /// The member could not be started.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A signal handler, thread or event loop could not be created.
    #[error("cannot create the {what}: {error}. Raise this process's resource limits")]
    System {
        /// The resource.
        what: &'static str,
        /// The system's error.
        error: io::Error,
    },
    /// A server stopped unexpectedly.
    #[error("the {which} server stopped unexpectedly: {why}")]
    Ended {
        /// The server's name.
        which: &'static str,
        /// The reason.
        why: String,
    },
}

/// Converts the system's error about a resource that could not be created.
fn cannot_create(what: &'static str) -> impl FnOnce(io::Error) -> ServeError {
    move |error| ServeError::System { what, error }
}

/// Runs a member until SIGTERM or SIGINT, then drains it.
///
/// # Errors
/// [`ServeError`] if it could not start or a server stopped unexpectedly.
pub fn run(config: Config, origin: Origin, ports_file: Option<&Path>) -> Result<(), ServeError> {
    allow_open_files();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = config.runtime.worker_threads {
        builder.worker_threads(threads);
    }
    let runtime = builder
        .thread_name("gabiond")
        .enable_all()
        .build()
        .map_err(cannot_create("event loop"))?;
    let result = runtime.block_on(serve(config, origin, ports_file));
    // The drain is over, so remaining tasks are not awaited.
    runtime.shutdown_background();
    result
}

/// Raises the soft limit on open files to the hard limit. The usual 1,024 are far fewer than the
/// default `server.max_connections`.
fn allow_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::info!(
            event = "file_limit_unchanged",
            %error,
            limit = limit.current,
            "cannot raise the limit on open files"
        );
    }
}

/// Binds the ports, starts the member and its servers, and drains them after a signal.
///
/// `respond_for` lets this member answer the admin inquiries of its peers. The `exporters` serve or
/// send envoyproxy/ratelimit's statistics. With `xds`, a management server pushes the rules.
async fn serve(
    config: Config,
    mut origin: Origin,
    ports_file: Option<&Path>,
) -> Result<(), ServeError> {
    let drain_timeout = config.drain_timeout;
    // Handlers come first, so that a signal during start-up also leads to a clean shutdown.
    let signals = Signals::new()?;
    let process = origin.process;
    let application = origin.application.take();
    let xds = Subscription::from_env(process).map_err(ServeError::Environment)?;
    let server = config.server.clone();
    let mut envoy = envoy_gate(&config, process)?;
    let mut admin = admin_gate(&config)?;
    let mut json = json_gate(&config)?;
    let mut auth = forward_auth_gate(&config)?;
    // Unix socket files are removed when these guards drop, on every return path.
    let gates = [&mut envoy, &mut admin, &mut json, &mut auth];
    let _files = gates.map(|gate| gate.as_mut()?.take_file());
    let member = Arc::new(Member::start_in(config, process)?);
    member.runtime().respond_for(&member);
    let gates = [&envoy, &admin, &json, &auth].map(Option::as_ref);
    let exporters = crate::reference::Exporters::start(&member);
    announce(&member, gates, ports_file).await?;
    for source in member.ports().iter().filter_map(|(_, port)| port.tls()) {
        tokio::spawn(Arc::clone(source).watch());
    }
    tokio::spawn(write_logs(Arc::clone(&member)));
    let reloads = start_reloads(&member, origin, xds)?;
    let (stop, stopped) = watch::channel(false);
    let json = json.map(|gate| json::serve(gate, &member, server.max_request_bytes, &stopped));
    let auth = auth.map(|gate| forward_auth::serve(gate, &member, &server, &stopped));
    let (reporter, health) = tonic_health::server::health_reporter();
    let mut readiness = Readiness::new(&member, reporter);
    readiness.update().await;
    let checks = HealthChecks::default();
    let grpc_port = envoy.as_ref().map(Gate::view);
    let grpc = grpc::Server {
        service: member.service().clone(),
        routes: routes(&server, InterceptedService::new(health, checks.clone())),
        settings: server,
        age_grace: process.and_then(|process| process.options.age_grace),
        stop: stopped,
    };
    let mut grpc = envoy.map(|gate| tokio::spawn(grpc.run(gate)));
    let admin = admin.map(|gate| serve_http(gate, admin::router(Arc::clone(&member))));
    tokio::spawn(systemd::keep_alive());
    tokio::select! {
        name = reason_to_stop(signals, &reloads, application.as_ref(), &member) => {
            tracing::info!(event = "draining", "{name}: draining for at most {drain_timeout:?}");
        }
        never = readiness.follow() => match never {},
        why = exit_of(grpc.as_mut()) => return Err(ServeError::Ended { which: "gRPC", why }),
    }
    let until = Instant::now() + drain_timeout;
    member.start_draining();
    readiness.update().await;
    lame_duck::wait(&checks, grpc_port.as_ref(), member.limiter(), drain_timeout).await;
    stop.send_replace(true);
    end(member, [grpc, json, auth], drain_timeout, until).await;
    exporters.finish().await;
    if let Some(admin) = admin {
        admin.abort();
    }
    tracing::info!(event = "stopped", "gabiond has stopped");
    Ok(())
}

/// Waits for a signal or for the end of the application's last worker, and says which it was.
async fn reason_to_stop(
    signals: Signals,
    reloads: &Reloads,
    application: Option<&Application>,
    member: &Member,
) -> &'static str {
    let Some(application) = application else {
        return signals.next(reloads).await;
    };
    let reason = tokio::select! {
        name = signals.next(reloads) => name,
        ended = application.serve_workers(member, reloads) => match ended {
            Ok(()) => "no worker is left",
            Err(_) => "no worker can join any more",
        },
    };
    application.refuse_workers();
    reason
}

/// Waits until a server's task exits, and says why. Without a task, it waits for ever.
async fn exit_of(task: Option<&mut JoinHandle<()>>) -> String {
    let Some(task) = task else {
        return std::future::pending().await;
    };
    match task.await {
        Ok(()) => "its task exited".to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Lets open calls finish and leaves the cluster. `until` is the end of `drain_timeout`.
async fn end(
    member: Arc<Member>,
    servers: [Option<JoinHandle<()>>; 3],
    drain_timeout: Duration,
    until: Instant,
) {
    // Waits in queues and delays end after half of the remaining time. The other half is
    // for handing over to peers the concurrency slots that the last of those requests get.
    let half = until.saturating_duration_since(Instant::now()) / 2;
    member.service().end_waits_within(half);
    let all = async {
        for server in servers.into_iter().flatten() {
            let _ = server.await;
        }
    };
    let finished = tokio::time::timeout_at(until, all).await.is_ok();
    if !finished {
        tracing::warn!(
            event = "drain_timeout",
            "clients still had connections open after {drain_timeout:?}; they are closed now"
        );
    }
    // Leaving gets at least 100 ms, even if clients have used up the whole timeout.
    let left = until
        .saturating_duration_since(Instant::now())
        .max(Duration::from_millis(100));
    let _ = tokio::task::spawn_blocking(move || member.leave(left)).await;
}

fn start_reloads(
    member: &Arc<Member>,
    origin: Origin,
    xds: Option<Subscription>,
) -> Result<Reloads, ServeError> {
    let reloads = reload::start(member, origin).map_err(cannot_create("reload thread"))?;
    member.set_reloader(reloads.clone());
    if let Some(xds) = xds {
        tokio::spawn(xds.run(Arc::clone(member), reloads.clone()));
    }
    Ok(reloads)
}

/// How often queued denials are written to the log.
const DRAIN_EVERY: Duration = Duration::from_millis(100);

/// Periodically logs queued denials and evictions, and less often while there are no denials.
/// Never returns.
async fn write_logs(member: Arc<Member>) {
    let mut pause = DRAIN_EVERY;
    let mut logged = 0;
    loop {
        tokio::time::sleep(pause).await;
        let before = logged;
        logged = member.limiter().denial_queue().logged();
        pause = if logged == before {
            (pause + DRAIN_EVERY).min(QUIET_DRAIN_EVERY)
        } else {
            DRAIN_EVERY
        };
        member.limiter().denial_queue().write();
        if let Some(counters) = &member.limiter().policy().ruleset().counters {
            member
                .runtime()
                .engine()
                .warnings
                .report_evictions(counters);
        }
    }
}

fn envoy_gate(config: &Config, process: Option<&Process>) -> Result<Option<Gate>, ServeError> {
    let Some(bind) = &config.envoy_bind else {
        return Ok(None);
    };
    let bounds = Bounds::from(&config.server);
    let mut tls = certificates("tls", config.tls.as_ref(), tls::GRPC)?;
    if let (Some(source), Some(process)) = (&mut tls, process) {
        // envoyproxy/ratelimit can demand a name in its clients' certificates.
        source.client_name.clone_from(&process.options.client_name);
    }
    gate("envoy_bind", bind, bounds, tls).map(Some)
}

fn admin_gate(config: &Config) -> Result<Option<Gate>, ServeError> {
    let Some(bind) = &config.admin_bind else {
        return Ok(None);
    };
    let bounds = Bounds {
        connections: limits::ADMIN_CONNECTIONS,
        idle: Some(limits::ADMIN_IDLE),
        ..Bounds::from(&config.server)
    };
    let tls = certificates("admin_tls", config.admin_tls.as_ref(), tls::HTTP)?;
    gate("admin_bind", bind, bounds, tls).map(Some)
}

fn json_gate(config: &Config) -> Result<Option<Gate>, ServeError> {
    let Some(bind) = &config.json_bind else {
        return Ok(None);
    };
    let bounds = Bounds::from(&config.server);
    let tls = certificates("json_tls", config.json_tls.as_ref(), tls::HTTP)?;
    gate("json_bind", bind, bounds, tls).map(Some)
}

fn forward_auth_gate(config: &Config) -> Result<Option<Gate>, ServeError> {
    let Some(auth) = &config.forward_auth else {
        return Ok(None);
    };
    let bounds = Bounds::from(&config.server);
    let tls = certificates("forward_auth_tls", auth.tls.as_ref(), tls::HTTP)?;
    gate("forward_auth_bind", &auth.bind, bounds, tls).map(Some)
}

fn certificates(
    section: &'static str,
    tls: Option<&Tls>,
    protocols: &'static [&'static [u8]],
) -> Result<Option<Source>, ServeError> {
    tls.map(|tls| Source::start(section, tls.clone(), protocols))
        .transpose()
        .map_err(|error| ServeError::Tls { section, error })
}

/// Binds one listener. `setting` names it in the error.
fn gate(
    setting: &'static str,
    bind: &Bind,
    bounds: Bounds,
    tls: Option<Source>,
) -> Result<Gate, ServeError> {
    Gate::bind(bind, bounds, tls.map(Arc::new)).map_err(|error| ServeError::Bind {
        setting,
        addr: bind.clone(),
        error,
    })
}

/// Logs the notices and the bound addresses, and writes the ports file.
async fn announce(
    member: &Member,
    gates: [Option<&Gate>; PORTS.len()],
    ports_file: Option<&Path>,
) -> Result<(), ServeError> {
    for notice in member.notices().iter() {
        match notice.strip_prefix(config::WARNING) {
            Some(warning) => tracing::warn!(event = "config_warning", "{warning}"),
            None => tracing::info!(event = "config_notice", "{notice}"),
        }
    }
    wait_for_gossip_socket(member).await;
    let [envoy, admin, json, forward_auth] =
        gates.map(|gate| gate.map(|gate| gate.bound().clone()));
    member.set_addresses(Addresses {
        pid: std::process::id(),
        envoy,
        admin,
        json,
        // `Member::addresses` fills in gossip's current address.
        gossip: None,
    });
    let views = PORTS.into_iter().zip(gates);
    let views = views.filter_map(|(name, gate)| Some((name, gate?.view())));
    member.set_ports(views.collect());
    let addresses = member.addresses();
    tracing::info!(
        event = "started",
        "gabiond {} serves: envoy={} admin={} gossip={} rules={} json={} forward_auth={}",
        env!("CARGO_PKG_VERSION"),
        address_or_off(addresses.envoy.as_ref()),
        address_or_off(addresses.admin.as_ref()),
        address_or_off(addresses.gossip.as_ref()),
        member.limiter().policy().rules().rules().len(),
        address_or_off(addresses.json.as_ref()),
        address_or_off(forward_auth.as_ref()),
    );
    if let Some(path) = ports_file {
        write_ports_file(path, &addresses, forward_auth.as_ref()).map_err(|error| {
            ServeError::PortsFile {
                path: path.to_owned(),
                error,
            }
        })?;
    }
    Ok(())
}

/// Waits until gossip has bound its socket, so that its address can be announced. After one failure
/// or the timeout, the start goes on without that address.
async fn wait_for_gossip_socket(member: &Member) {
    let deadline = Instant::now() + GOSSIP_BIND_TIMEOUT;
    while member.has_gossip() && member.addresses().gossip.is_none() {
        let has_failed = member
            .gossip()
            .is_some_and(|gossip| gossip.stats.bind_failures > 0);
        if has_failed || Instant::now() >= deadline {
            return;
        }
        tokio::time::sleep(BIND_POLL_INTERVAL).await;
    }
}

fn write_ports_file(
    path: &Path,
    addresses: &Addresses,
    forward_auth: Option<&Bind>,
) -> io::Result<()> {
    let mut ports = serde_json::to_value(addresses)?;
    if let Some(bind) = forward_auth {
        ports["forward_auth"] = bind.to_string().into();
    }
    // The rename is atomic, so a reader never sees a partial file.
    let part = path.with_extension("part");
    std::fs::write(&part, format!("{ports}\n"))?;
    std::fs::rename(&part, path)
}

fn address_or_off(addr: Option<&impl ToString>) -> String {
    addr.map_or("off".to_owned(), ToString::to_string)
}

/// A tonic server with gabiond's limits and keepalive, for embedding [`Service`].
pub fn grpc_server(bounds: &config::Server) -> Server {
    let server = Server::builder()
        .max_concurrent_streams(bounds.max_streams)
        .http2_keepalive_interval(bounds.keepalive_interval)
        .http2_keepalive_timeout(Some(bounds.keepalive_timeout))
        .http2_max_header_list_size(bounds.max_header_bytes)
        .http2_max_pending_accept_reset_streams(Some(limits::RESET_STREAMS))
        .http2_max_local_error_reset_streams(Some(limits::FAULTY_STREAMS));
    match bounds.max_connection_age {
        None => server,
        // No grace: with one, tonic closes without a GOAWAY, and calls are lost.
        Some(age) => server.max_connection_age(age),
    }
}

/// The builder of the gRPC reflection service; `None` if reflection is off.
fn reflection(bounds: &config::Server) -> Option<tonic_reflection::server::Builder<'static>> {
    if !bounds.reflection {
        return None;
    }
    let builder = tonic_reflection::server::Builder::configure()
        .register_file_descriptor_set(crate::protocol::envoy_descriptors()?)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    Some(builder)
}

fn serve_http(gate: Gate, router: axum::Router) -> JoinHandle<io::Result<()>> {
    let service = router.into_make_service_with_connect_info::<admin::Operator>();
    tokio::spawn(async move { axum::serve(gate, service).await })
}

/// The health and reflection services.
fn routes(
    bounds: &config::Server,
    health: InterceptedService<HealthServer<impl Health>, HealthChecks>,
) -> Routes {
    let mut routes = Routes::new(health);
    // The descriptors are compiled in, and a test checks that they parse.
    if let Some(v1) = reflection(bounds).and_then(|builder| builder.build_v1().ok()) {
        routes = routes.add_service(v1);
    }
    if let Some(v1alpha) = reflection(bounds).and_then(|builder| builder.build_v1alpha().ok()) {
        routes = routes.add_service(v1alpha);
    }
    routes.prepare()
}

struct Signals {
    term: tokio::signal::unix::Signal,
    int: tokio::signal::unix::Signal,
    hup: tokio::signal::unix::Signal,
}

fn listen(kind: SignalKind) -> Result<tokio::signal::unix::Signal, ServeError> {
    signal(kind).map_err(cannot_create("signal handlers"))
}

impl Signals {
    fn new() -> Result<Self, ServeError> {
        // A state file above the file size limit must fail its save, not end the process. tokio's
        // handler stays installed after the stream is dropped.
        drop(listen(SignalKind::from_raw(
            rustix::process::Signal::XFSZ.as_raw(),
        ))?);
        Ok(Self {
            term: listen(SignalKind::terminate())?,
            int: listen(SignalKind::interrupt())?,
            hup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT and returns its name. Meanwhile, each SIGHUP requests a reload.
    async fn next(mut self, reloads: &Reloads) -> &'static str {
        loop {
            tokio::select! {
                _ = self.term.recv() => return "SIGTERM",
                _ = self.int.recv() => return "SIGINT",
                _ = self.hup.recv() => reloads.ask("SIGHUP"),
            }
        }
    }
}
