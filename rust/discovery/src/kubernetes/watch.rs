//! Lists and watches the EndpointSlices of one namespace, retrying for ever.
//!
//! A failure removes no slices. It is counted by kind, reported with advice, and retried after a
//! backoff.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt};
use kube::core::Status;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client};
use tokio::time::Instant;

use super::advice;
use super::connection::Connection;
use super::environment::Environment;
use super::names::{GossipPort, ServiceName, within};
use super::slice::{CachedSlice, SERVICE_LABEL, Slice};
use super::tap::{Tap, WatchState};
use crate::error::{DiscoveryError, ThrottledReporter, root_cause, sanitize};
use crate::limits::{KUBE_FAILURES_BEFORE_RECONNECT, KUBE_WATCH_S};

/// How the API server is reached.
#[derive(Clone)]
pub(super) enum Access {
    /// As the environment specifies.
    At(Box<Environment>),
    /// Through a client that a test made.
    #[cfg(test)]
    Through(Connection),
}

impl Access {
    async fn connect(&self) -> Result<Connection, DiscoveryError> {
        match self {
            Access::At(environment) => environment.connect().await,
            #[cfg(test)]
            Access::Through(connection) => Ok(connection.clone()),
        }
    }
}

/// A change to the slices of a namespace.
pub(super) enum Update {
    /// A full list: the namespace's name, and its slices by name.
    All(String, BTreeMap<Box<str>, CachedSlice>),
    /// A slice was added or modified.
    One(Box<str>, CachedSlice),
    /// A slice was deleted.
    Gone(Box<str>),
}

const NO_SLICE: &str =
    "the response is not an EndpointSlice; check the server's address and any proxy in between";

type Events = BoxStream<'static, watcher::Result<Event<Slice>>>;

/// The watch of one namespace.
pub(super) struct NamespaceWatch {
    access: Access,
    /// `None` for the member's own namespace until its name is known.
    name: Option<String>,
    /// The configured Services; empty means all.
    services: Vec<ServiceName>,
    port: GossipPort,
    reporter: ThrottledReporter,
    /// The backoff and the statistics. They are shared with the `Tap`, the HTTP middleware that
    /// sees when a watch opens and what Retry-After the server sends.
    watch_state: Arc<WatchState>,
    /// The client; `None` before the first connection, or if it must be rebuilt.
    connection: Option<Connection>,
    /// kube's watcher; `None` if the slices must be listed again.
    events: Option<Events>,
    /// The slices received so far from a list in progress.
    listed: BTreeMap<Box<str>, CachedSlice>,
    /// Failures in a row, and when the last one was.
    failures: u32,
    failed_at: Option<Instant>,
}

impl NamespaceWatch {
    pub(super) fn new(
        access: Access,
        name: Option<String>,
        services: Vec<ServiceName>,
        port: GossipPort,
        reporter: ThrottledReporter,
        watch_state: Arc<WatchState>,
    ) -> Self {
        NamespaceWatch {
            access,
            name,
            services,
            port,
            reporter,
            watch_state,
            connection: None,
            events: None,
            listed: BTreeMap::new(),
            failures: 0,
            failed_at: None,
        }
    }

    /// Waits for the next update, retrying after failures.
    pub(super) async fn next(&mut self) -> Update {
        loop {
            let Some(events) = &mut self.events else {
                if let Err(problem) = self.open().await {
                    self.back_off(Failure::reconnect(problem)).await;
                }
                continue;
            };
            match events.next().await {
                Some(Ok(event)) => {
                    if let Some(update) = self.on_event(event) {
                        return update;
                    }
                }
                Some(Err(error)) => {
                    let failure = self.classify(error);
                    self.back_off(failure).await;
                }
                // The watcher has ended, so the next iteration starts another.
                None => self.events = None,
            }
        }
    }

    /// Connects if necessary, and starts kube's watcher, which lists the slices and then watches
    /// them.
    async fn open(&mut self) -> Result<(), DiscoveryError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.access.connect().await?,
        };
        let namespace = self
            .name
            .get_or_insert_with(|| connection.namespace.clone());
        let mut wanted = within(&self.services, namespace);
        wanted.dedup();
        let names: Vec<&str> = wanted.iter().map(|service| service.name.as_str()).collect();
        // Jitter keeps members from renewing their watches together after a server restart.
        let timeout_s = KUBE_WATCH_S - self.watch_state.random_below(KUBE_WATCH_S / 10);
        // `any_semantic` accepts the server's cached list. That is recent enough, because the watch
        // continues from its version.
        let mut config = watcher::Config::default().any_semantic().timeout(timeout_s);
        if !names.is_empty() {
            config = config.labels(&format!("{SERVICE_LABEL} in ({})", names.join(",")));
        }
        let tap = Tap::new(connection.client.clone(), Arc::clone(&self.watch_state));
        let client = Client::new(tap, namespace.clone());
        let slices: Api<Slice> = Api::namespaced(client, namespace);
        self.events = Some(watcher::watcher(slices, config).boxed());
        self.connection = Some(connection);
        Ok(())
    }

    /// Turns an event into an update. A list is held back until it is complete, so that no peer
    /// disappears during a relist.
    fn on_event(&mut self, event: Event<Slice>) -> Option<Update> {
        // A Service that is configured by name need not list a gossip port that is given by number.
        let is_named = !self.services.is_empty();
        match event {
            Event::Init => {
                self.listed.clear();
                None
            }
            Event::InitApply(slice) => {
                self.listed
                    .insert(slice.name(), slice.into_cached(&self.port, is_named));
                None
            }
            Event::InitDone => {
                let name = self.name.clone().unwrap_or_default();
                Some(Update::All(name, std::mem::take(&mut self.listed)))
            }
            Event::Apply(slice) => Some(Update::One(
                slice.name(),
                slice.into_cached(&self.port, is_named),
            )),
            Event::Delete(slice) => Some(Update::Gone(slice.name())),
        }
    }

    /// Reports a failure, discards the state that must be rebuilt, and sleeps until the retry.
    async fn back_off(&mut self, failure: Failure) {
        if self
            .failed_at
            .is_none_or(|then| self.watch_state.opened_since(then))
        {
            // A watch has opened since the last failure, so this is a new outage.
            self.failures = 0;
            self.reporter.clear();
        }
        self.failures = self.failures.saturating_add(1);
        self.failed_at = Some(Instant::now());
        match failure.problem {
            Some(problem) => self.reporter.report(problem),
            None => self.watch_state.health.failed(failure.kind),
        }
        // If resuming keeps failing, the client or its credentials may be the cause, so both are
        // rebuilt from time to time.
        let many = self.failures.checked_rem(KUBE_FAILURES_BEFORE_RECONNECT) == Some(0);
        if failure.recovery != Recovery::Resume || many {
            self.events = None;
        }
        if failure.recovery == Recovery::Reconnect || many {
            self.connection = None;
        }
        let pause = self.watch_state.pause(self.failures, failure.retry_after);
        tokio::time::sleep(pause).await;
    }

    /// Decides how to report an error of the watcher, and where to restart. `garbage` is the
    /// metric's label for a response that cannot be understood, after which the slices are listed
    /// again.
    fn classify(&self, error: watcher::Error) -> Failure {
        use watcher::Error as E;
        let error = match error {
            E::WatchError(status) => return self.refused(&status),
            E::InitialListFailed(error) | E::WatchStartFailed(error) | E::WatchFailed(error) => {
                error
            }
            E::NoResourceVersion => {
                let why = "the response has no resourceVersion; check the server's address";
                return self.failure("garbage", why.to_owned(), Recovery::Relist);
            }
        };
        match error {
            kube::Error::Api(status) => self.refused(&status),
            kube::Error::SerdeError(error) => {
                self.failure("garbage", format!("{NO_SLICE} ({error})"), Recovery::Relist)
            }
            kube::Error::FromUtf8(error) => self.failure(
                "garbage",
                format!("the response is not UTF-8: {error}"),
                Recovery::Relist,
            ),
            kube::Error::ReadEvents(error) => self.failure(
                "broken_off",
                format!("the watch was interrupted: {error}"),
                Recovery::Resume,
            ),
            error => {
                let why = format!("no answer: {}", root_cause(&error));
                self.failure("unreachable", why, Recovery::Resume)
            }
        }
    }

    /// Classifies an error status from the server.
    fn refused(&self, status: &Status) -> Failure {
        let message = sanitize(&status.message);
        let retry_after = status.details.as_ref().map_or(0, |d| d.retry_after_seconds);
        let retry_after = (retry_after > 0).then(|| Duration::from_secs(u64::from(retry_after)));
        let mut failure = match status.code {
            401 => {
                let why = format!(
                    "401 {message}: the token is not accepted and will be read again. Check that \
                     the pod's ServiceAccount still exists, and restart the pod if the kubelet \
                     does not renew its token"
                );
                self.failure("unauthorized", why, Recovery::Reconnect)
            }
            403 if status.message.contains("\"system:anonymous\"") => {
                let why = format!(
                    "403 {message}: the request had no credentials; mount the service account's \
                     token, or give the kubeconfig's user one"
                );
                self.failure("unauthorized", why, Recovery::Reconnect)
            }
            403 => {
                let namespace = self.name.clone().unwrap_or_default();
                // The error includes a Role and a RoleBinding that would grant the access.
                let role = advice::role(&namespace, &status.message);
                let why = message;
                let problem = DiscoveryError::Forbidden {
                    namespace,
                    why,
                    role,
                };
                Failure {
                    problem: Some(problem),
                    ..self.failure("forbidden", String::new(), Recovery::Resume)
                }
            }
            404 => {
                let why = format!(
                    "404 {message}: discovery.k8s.io/v1 is missing; use Kubernetes 1.21 or later"
                );
                self.failure("not_found", why, Recovery::Relist)
            }
            // An expired resource version is routine: relist without logging.
            410 => Failure {
                problem: None,
                ..self.failure("expired", String::new(), Recovery::Relist)
            },
            // kube parses a line that is not an event as an empty status.
            0 => self.failure("garbage", NO_SLICE.to_owned(), Recovery::Relist),
            429 => self.failure("throttled", format!("429 {message}"), Recovery::Resume),
            code => self.failure(
                "server_error",
                format!("{code} {message}"),
                Recovery::Resume,
            ),
        };
        failure.retry_after = retry_after;
        failure
    }

    fn failure(&self, kind: &'static str, why: String, recovery: Recovery) -> Failure {
        let server = self.connection.as_ref().map(|c| c.server.clone());
        let problem = DiscoveryError::Server {
            kind,
            server: server.unwrap_or_default(),
            namespace: self.name.clone().unwrap_or_default(),
            why: sanitize(&why),
        };
        Failure {
            kind,
            problem: Some(problem),
            retry_after: None,
            recovery,
        }
    }
}

/// A failed request and how to recover from it.
struct Failure {
    /// The `kind` label under which the metrics count it.
    kind: &'static str,
    /// The error to report; `None` if the failure is only counted.
    problem: Option<DiscoveryError>,
    /// How long the server asks to wait.
    retry_after: Option<Duration>,
    recovery: Recovery,
}

impl Failure {
    fn reconnect(problem: DiscoveryError) -> Self {
        Failure {
            kind: problem.kind(),
            problem: Some(problem),
            retry_after: None,
            recovery: Recovery::Reconnect,
        }
    }
}

/// Where to restart after a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recovery {
    /// From the last resource version.
    Resume,
    /// From a new list.
    Relist,
    /// From a new client with reloaded credentials.
    Reconnect,
}
