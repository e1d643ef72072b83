//! The errors in finding a cluster's peers, and their throttled reporting.
//!
//! An invalid setting is returned to the caller. A failure of a running source (a file, DNS or
//! Kubernetes) does not end its stream of peer sets: the source keeps the last good set and
//! retries. The same error can therefore recur every second, so `ThrottledReporter` counts each
//! occurrence for the metrics but logs a repeat only after an interval.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;

use crate::health::Health;
use crate::limits::{MAX_FILE_BYTES, MAX_PEERS, REPORT_ADVICE_AGAIN_MS, REPORT_AGAIN_MS};

/// A discovery failure or an invalid setting. A running source keeps its last good peer set.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// The peer file cannot be read.
    #[error(
        "peer file {}: {why}; keeping the last peers and retrying every second",
        path.display()
    )]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        why: String,
    },
    /// A line of the peer file is not a valid address.
    #[error(
        "peer file {}:{line}: {text:?} is not an address with a port, write 10.0.0.7:7946, \
         [::1]:7946 or gabion.example:7946 ({others} more such lines); keeping the last peers \
         until the file is fixed",
        path.display()
    )]
    Line {
        /// The file.
        path: PathBuf,
        /// The number of the first bad line, counted from 1.
        line: usize,
        /// Its text, shortened.
        text: String,
        /// How many more lines are bad.
        others: usize,
    },
    /// The peer file is not text, or too large.
    #[error(
        "peer file {}: not UTF-8 text of at most {MAX_FILE_BYTES} bytes; keeping the last peers",
        path.display()
    )]
    NotText {
        /// The file.
        path: PathBuf,
    },
    /// A name could not be resolved, or only in part.
    #[error("name {name}: {why}; keeping the last peers and retrying")]
    Resolve {
        /// The name.
        name: String,
        /// The resolver's error.
        why: String,
    },
    /// A name has no addresses.
    #[error("name {name}: it has no address in DNS; check the name or its service")]
    NoAddress {
        /// The name.
        name: String,
    },
    /// A setting is not a valid address, port or Kubernetes name.
    #[error("{text:?} is not a valid {what}: {advice}")]
    NotAName {
        /// What was expected.
        what: &'static str,
        /// The setting, truncated.
        text: String,
        /// How to write one.
        advice: &'static str,
    },
    /// The Kubernetes settings conflict or exceed a limit.
    #[error("{why}")]
    Watched {
        /// The problem and its fix.
        why: String,
    },
    /// The API server's address or credentials are missing or unusable.
    #[error("Kubernetes: {why}; keeping the last peers and retrying")]
    Access {
        /// What is missing, and what to do.
        why: String,
    },
    /// A request to the API server failed.
    #[error(
        "Kubernetes API server {server}, namespace {namespace}: {why}; keeping the last peers and \
         retrying"
    )]
    Server {
        /// The `kind` label in metrics.
        kind: &'static str,
        /// The server's address.
        server: String,
        /// The namespace that was requested.
        namespace: String,
        /// What happened.
        why: String,
    },
    /// RBAC denies this member access to EndpointSlices.
    #[error(
        "Kubernetes lets this member watch no EndpointSlices in namespace {namespace} ({why}); \
         keeping the last peers and retrying. If the namespace is correct, grant access by passing \
         this to kubectl apply -f -\n{role}"
    )]
    Forbidden {
        /// The namespace.
        namespace: String,
        /// The server's message.
        why: String,
        /// The Role and the RoleBinding that are missing, as YAML.
        role: String,
    },
    /// Services that have no EndpointSlice.
    #[error(
        "Kubernetes: no EndpointSlice of {services} in {namespaces}; check these names (kubectl \
         get endpointslices -n NAMESPACE), that the namespace exists, and that the Service selects \
         the members' pods"
    )]
    NoService {
        /// The Services.
        services: String,
        /// Where they were looked for.
        namespaces: String,
    },
    /// Services whose EndpointSlices lack the gossip port.
    #[error(
        "Kubernetes: {services} lacks the port {port} and has {found}; add {{name: gossip, port: \
         7946, protocol: UDP}} to spec.ports of the members' Service, or name another port \
         (gossip_port)"
    )]
    NoPort {
        /// The Services.
        services: String,
        /// The port that is looked for.
        port: String,
        /// The ports of the first of them.
        found: String,
    },
    /// There are more endpoints than the peer capacity.
    #[error(
        "Kubernetes: {found} endpoints are more than the capacity of {capacity} peers; the \
         highest addresses are left out. Most belong to {largest}: list the members' Services \
         (service_allow), so that other Services are ignored"
    )]
    TooManyEndpoints {
        /// Endpoints found.
        found: usize,
        /// The peer capacity.
        capacity: usize,
        /// The Service that most of them belong to.
        largest: String,
    },
    /// More peers than a set may hold.
    #[error("{found} peers are more than {MAX_PEERS}; the highest addresses are left out")]
    TooMany {
        /// Peers found.
        found: usize,
    },
}

impl DiscoveryError {
    /// The `kind` label in metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            DiscoveryError::File { .. } => "file",
            DiscoveryError::Line { .. } => "line",
            DiscoveryError::NotText { .. } => "not_text",
            DiscoveryError::NotAName { .. } | DiscoveryError::Watched { .. } => "name",
            DiscoveryError::Resolve { .. } => "resolve",
            DiscoveryError::NoAddress { .. } => "no_address",
            DiscoveryError::Access { .. } => "access",
            DiscoveryError::Server { kind, .. } => kind,
            DiscoveryError::Forbidden { .. } => "forbidden",
            DiscoveryError::NoService { .. } => "no_service",
            DiscoveryError::NoPort { .. } => "no_port",
            DiscoveryError::TooManyEndpoints { .. } | DiscoveryError::TooMany { .. } => "too_many",
        }
    }

    /// How long repeats of this error are suppressed; longer for the multi-line RBAC advice.
    fn repeat_interval(&self) -> Duration {
        Duration::from_millis(match self {
            DiscoveryError::Forbidden { .. } => REPORT_ADVICE_AGAIN_MS,
            _ => REPORT_AGAIN_MS,
        })
    }
}

/// Makes untrusted text safe to log: one line of bounded length, without direction overrides.
#[cfg(feature = "kubernetes")]
pub(crate) fn sanitize(text: &str) -> String {
    text.trim()
        .chars()
        .map(|c| if c.is_control() || is_bidi(c) { ' ' } else { c })
        .take(crate::limits::MAX_TEXT_CHARS)
        .collect()
}

#[cfg(feature = "kubernetes")]
fn is_bidi(c: char) -> bool {
    matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The two innermost causes of an error, which are the most specific.
#[cfg(feature = "kubernetes")]
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut texts = vec![error.to_string()];
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if texts.last() != Some(&text) {
            texts.push(text);
        }
        cause = error.source();
    }
    let last = texts.len().saturating_sub(2);
    // The upper one often repeats the lower one.
    match &texts[last..] {
        [upper, lower] if !upper.contains(lower.as_str()) => sanitize(&format!("{upper}: {lower}")),
        rest => sanitize(rest.first().map_or("", String::as_str)),
    }
}

/// A callback for errors. While an error persists, it is repeated at most once a minute.
pub type Report = Arc<dyn Fn(&DiscoveryError) + Send + Sync>;

/// The default callback, which logs a warning.
pub(crate) fn to_log() -> Report {
    Arc::new(|error| {
        tracing::warn!(target: "gabion::discovery", event = "discovery_failed", "{error}");
    })
}

/// Counts every error, and reports those that are new or whose repeat interval has passed. Only the
/// last error is remembered, so two errors that alternate are both reported each time.
pub(crate) struct ThrottledReporter {
    report: Report,
    health: Health,
    last: Option<Reported>,
}

/// An error that was reported, and when.
struct Reported {
    error: DiscoveryError,
    at: Instant,
}

impl ThrottledReporter {
    pub(crate) fn new(report: Report, health: Health) -> Self {
        ThrottledReporter {
            report,
            health,
            last: None,
        }
    }

    pub(crate) fn report(&mut self, error: DiscoveryError) {
        self.health.failed(error.kind());
        let now = Instant::now();
        if let Some(last) = &self.last
            && last.error == error
            && now.duration_since(last.at) < error.repeat_interval()
        {
            return;
        }
        (self.report)(&error);
        self.last = Some(Reported { error, at: now });
    }

    /// Records a success, so that the next error is reported even if it is a repeat.
    pub(crate) fn clear(&mut self) {
        self.last = None;
    }
}

#[cfg(all(test, feature = "kubernetes"))]
mod tests {
    #[test]
    fn untrusted_text_loses_line_breaks_and_direction_overrides() {
        assert_eq!(super::sanitize("a\nb\u{202e}c\u{2066}d"), "a b c d");
    }
}
