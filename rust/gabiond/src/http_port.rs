//! What the JSON and forward-auth ports share: accepting connections, and reporting refused calls.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderName};
use axum::serve::Listener as _;
use gabion::exact::with_margin;
use gabion_support::throttle::Throttle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::member::Member;
use crate::net::{Gate, Visitor};
use gabion_pipeline::stats::Cause;

static TIMEOUT: HeaderName = HeaderName::from_static("gabion-timeout-ms");
/// A proxy may pass on a client's own header, which must leave time to ask the owner of a key.
const TIMEOUT_MIN_MS: u64 = 100;

/// Gives each connection to `serve` until `stop` is set, then closes the port and waits for them.
pub(crate) fn accept<F: Future<Output = ()> + Send + 'static>(
    mut gate: Gate,
    stop: watch::Receiver<bool>,
    serve: impl Fn(Visitor, watch::Receiver<bool>) -> F + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut open = JoinSet::new();
        let mut stopping = pin!(stopped(stop.clone()));
        loop {
            let (visitor, _) = tokio::select! {
                accepted = gate.accept() => accepted,
                () = &mut stopping => break,
            };
            // Frees the tasks of connections that have ended.
            while open.try_join_next().is_some() {}
            open.spawn(serve(visitor, stop.clone()));
        }
        drop(gate);
        while open.join_next().await.is_some() {}
    })
}

/// Completes when `stop` is set, or its sender is gone.
pub(crate) async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// When a caller with this timeout needs its verdict, so that it does not admit a request which
/// only waits in a queue.
pub(crate) fn deadline_after(timeout_ms: u64) -> Option<Instant> {
    Instant::now().checked_add(with_margin(Duration::from_millis(timeout_ms)))
}

/// The deadline that a call states in the header `Gabion-Timeout-Ms`.
pub(crate) fn deadline(headers: &HeaderMap) -> Option<Instant> {
    let timeout_ms: u64 = headers.get(&TIMEOUT)?.to_str().ok()?.parse().ok()?;
    deadline_after(timeout_ms.max(TIMEOUT_MIN_MS))
}

/// Counts and logs the calls of one port that get no verdict.
///
/// Callers usually admit a request whose call has failed, so a caller's mistake could switch a
/// limit off unnoticed. Each such call is therefore counted exactly once, under its cause, and
/// logged as a warning that is throttled for each cause. The warning quotes none of the call's
/// values, which can be credentials.
// defines: conf-5
pub(crate) struct Refusals {
    member: Arc<Member>,
    /// The log's `event`.
    event: &'static str,
    /// The port's name in the message.
    port: &'static str,
    throttles: [Throttle; Cause::ALL.len()],
}

impl Refusals {
    pub(crate) fn new(member: Arc<Member>, event: &'static str, port: &'static str) -> Self {
        Self {
            member,
            event,
            port,
            throttles: Default::default(),
        }
    }

    /// Counts a call, and writes a throttled warning. `why` must quote nothing of the call.
    #[cold]
    pub(crate) fn report(&self, cause: Cause, peer: Option<SocketAddr>, why: &str) {
        let tally = self.member.limiter().tally();
        tally.cause(cause, 1);
        if self.throttles[cause as usize].pass(gabion_driver::monotonic_now()) {
            tracing::warn!(
                event = self.event,
                cause = cause.name(),
                peer = peer.map(tracing::field::display),
                total = tally.of_cause(cause),
                "a {} call got no verdict: {why}",
                self.port
            );
        }
    }

    /// Reports a call whose head hyper could not parse.
    pub(crate) fn report_unparsed(&self, error: &hyper::Error, peer: Option<SocketAddr>) {
        if error.is_parse_too_large() {
            let why = format!("{error}; forward fewer headers");
            self.report(Cause::TooLarge, peer, &why);
        } else {
            let why = format!("{error}; use HTTP/1.1");
            // This cause covers every call that yields no valid request.
            self.report(Cause::NoDescriptors, peer, &why);
        }
    }
}
