//! The first phase of a graceful stop: report NOT_SERVING but keep answering.
//!
//! Envoy polls the health service. If the port closed at once, Envoy would keep choosing this
//! member until its next poll, and each of those requests would fail open. Calls that wait in a
//! queue need the port too, since the slots that they wait for are released through it.
//!
//! The server calls `wait` after SIGTERM, once the health status has changed, and closes its ports
//! when that returns. Nothing tells a server that Envoy has moved away, so this is inferred from a
//! health check followed by a period without calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tonic::service::Interceptor;

use crate::net::View;
use crate::responder::Limiter;
use gabion_pipeline::stats::Tally;

/// Traffic counts as gone after a fifth of `drain_timeout` without calls, or after this time if
/// that is shorter.
const MAX_QUIET: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Counts calls to the gRPC health service.
#[derive(Clone, Debug, Default)]
pub(super) struct HealthChecks(Arc<AtomicU64>);

impl HealthChecks {
    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Interceptor for HealthChecks {
    fn call(&mut self, request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(request)
    }
}

/// Waits until callers have moved away and no call waits, for at most half of `drain_timeout`.
pub(super) async fn wait(
    checks: &HealthChecks,
    grpc_port: Option<&View>,
    limiter: &Limiter,
    drain_timeout: Duration,
) {
    let deadline = Instant::now() + drain_timeout / 2;
    if let Some(port) = grpc_port {
        wait_for_callers(checks, port, limiter.tally(), drain_timeout).await;
    }
    // A *parked* call waits in a queue, or for the member that owns its key.
    while limiter.engine().owners.has_parked() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a health check has seen NOT_SERVING and calls have stopped. Returns at once if no
/// client is connected or none ever checked health.
async fn wait_for_callers(
    checks: &HealthChecks,
    port: &View,
    tally: &Tally,
    drain_timeout: Duration,
) {
    let checks_before = checks.count();
    if checks_before == 0 {
        return;
    }
    let deadline = Instant::now() + drain_timeout / 2;
    let quiet = (drain_timeout / 5).min(MAX_QUIET);
    let mut calls_seen = calls(tally);
    let mut quiet_since = Instant::now();
    while port.open() > 0 && Instant::now() < deadline && quiet_since.elapsed() < quiet {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The quiet period starts only once a health check has come, and again after each call.
        if calls(tally) != calls_seen || checks.count() == checks_before {
            calls_seen = calls(tally);
            quiet_since = Instant::now();
        }
    }
}

fn calls(tally: &Tally) -> u64 {
    tally.allowed.get() + tally.denied.get()
}
