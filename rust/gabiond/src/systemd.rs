//! Notifies systemd of readiness, reloads, shutdown and liveness.
//!
//! Nothing is sent without `NOTIFY_SOCKET`. Send errors are only logged, and systemd's own timeouts
//! then apply.

use std::sync::atomic::{AtomicBool, Ordering};

use sd_notify::NotifyState;

static STARTED: AtomicBool = AtomicBool::new(false);

/// Whether [`ready`] has been called. Until then the end of a reload must not call it.
pub(crate) fn has_started() -> bool {
    STARTED.load(Ordering::SeqCst)
}

/// Reports that the service is ready.
pub(crate) fn ready() {
    STARTED.store(true, Ordering::SeqCst);
    send(&[NotifyState::Ready]);
}

/// Reports that a reload has started; [`ready`] reports its end.
pub(crate) fn reloading() {
    let mut states = vec![NotifyState::Reloading];
    states.extend(NotifyState::monotonic_usec_now());
    send(&states);
}

/// Reports that shutdown has started.
pub(crate) fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Pings the watchdog forever, if one is configured. Run it on the runtime that serves requests, so
/// that the pings stop if that runtime hangs.
pub(crate) async fn keep_alive() {
    let Some(timeout) = sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero()) else {
        return;
    };
    // systemd recommends half the timeout.
    let mut ticks = tokio::time::interval(timeout / 2);
    loop {
        ticks.tick().await;
        send(&[NotifyState::Watchdog]);
    }
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(
            event = "systemd_notify_failed",
            %error,
            "cannot send {states:?} to systemd"
        );
    }
}
