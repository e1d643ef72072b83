//! Notifies systemd of readiness, reloads, shutdown and liveness, as in `sd_notify(3)`.
//!
//! Nothing is sent without `NOTIFY_SOCKET`. Send errors are only logged, and systemd's own timeouts
//! then apply.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gabion_driver::monotonic_ns;

static STARTED: AtomicBool = AtomicBool::new(false);

/// Whether [`ready`] has been called. Until then the end of a reload must not call it.
pub(crate) fn has_started() -> bool {
    STARTED.load(Ordering::SeqCst)
}

/// Reports that the service is ready.
pub fn ready() {
    STARTED.store(true, Ordering::SeqCst);
    send("READY=1");
}

/// Reports that a reload has started; [`ready`] reports its end.
pub fn reloading() {
    let now_us = monotonic_ns() / 1_000;
    send(&format!("RELOADING=1\nMONOTONIC_USEC={now_us}"));
}

/// Reports that shutdown has started.
pub fn stopping() {
    send("STOPPING=1");
}

/// Pings the watchdog forever, if one is configured. Run it on the runtime that serves requests, so
/// that the pings stop if that runtime hangs.
pub async fn keep_alive() {
    let Some(every) = watchdog(
        std::env::var("WATCHDOG_USEC").ok().as_deref(),
        std::env::var("WATCHDOG_PID").ok().as_deref(),
    ) else {
        return;
    };
    let mut ticks = tokio::time::interval(every);
    loop {
        ticks.tick().await;
        send("WATCHDOG=1");
    }
}

/// The ping interval: half the watchdog's timeout, as systemd recommends.
fn watchdog(usec: Option<&str>, pid: Option<&str>) -> Option<Duration> {
    let for_us = pid.is_none_or(|pid| pid.parse() == Ok(std::process::id()));
    let usec: u64 = usec?.parse().ok()?;
    // Half of 1 microsecond would be an interval of zero, for which tokio panics.
    (for_us && usec > 1).then(|| Duration::from_micros(usec / 2))
}

fn send(text: &str) {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET").and_then(address) else {
        return;
    };
    let sent = UnixDatagram::unbound()
        .and_then(|socket| socket.send_to_addr(text.as_bytes(), &address).map(drop));
    if let Err(error) = sent {
        tracing::debug!(
            event = "systemd_notify_failed",
            %error,
            "cannot send {text:?} to systemd"
        );
    }
}

/// A path, or an abstract name after an `@`.
fn address(name: OsString) -> Option<SocketAddr> {
    match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name).ok(),
        _ => SocketAddr::from_pathname(name).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_interval_is_half_the_timeout_for_this_pid_only() {
        let me = std::process::id().to_string();
        let half = Some(Duration::from_secs(5));
        assert_eq!(watchdog(Some("10000000"), None), half);
        assert_eq!(watchdog(Some("10000000"), Some(&me)), half);
        assert_eq!(watchdog(Some("10000000"), Some("1")), None);
        for usec in [None, Some("0"), Some("1"), Some("soon"), Some("-5")] {
            assert_eq!(watchdog(usec, None), None, "{usec:?}");
        }
    }

    #[test]
    fn abstract_names_and_paths_are_addresses() {
        assert!(address("@gabiond-test".into()).is_some());
        assert!(address("/run/systemd/notify".into()).is_some());
        assert!(address("x".repeat(300).into()).is_none());
    }
}
