//! Polling with a deadline.

use std::future::Future;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The deadline for anything that must happen. Only a failing test waits this long.
pub const PATIENCE: Duration = Duration::from_secs(120);
pub(crate) const POLL: Duration = Duration::from_millis(5);

/// Polls until `probe` returns a value or `patience` runs out.
pub fn poll<T>(patience: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        match probe() {
            None if start.elapsed() < patience => std::thread::sleep(POLL),
            result => return result,
        }
    }
}

/// Polls until `probe` returns a value; panics after [`PATIENCE`].
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    let message = format!("not within {PATIENCE:?}: {what}");
    poll(PATIENCE, probe).expect(&message)
}

/// [`until`] for a condition.
#[track_caller]
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || condition().then_some(()));
}

/// Repeats `attempt` until it succeeds; returns its last error after [`PATIENCE`].
pub async fn retry<T, E, F>(mut attempt: impl FnMut() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let start = Instant::now();
    loop {
        match attempt().await {
            Err(_) if start.elapsed() < PATIENCE => tokio::time::sleep(POLL).await,
            result => return result,
        }
    }
}

/// Runs a future on its own thread, which works both inside and outside a Tokio runtime.
pub fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let run = || {
        builder
            .enable_all()
            .build()
            .expect("a runtime")
            .block_on(future)
    };
    std::thread::scope(|scope| scope.spawn(run).join()).expect("the future does not panic")
}

/// Sleeps past midnight UTC if it is near, so that no daily or weekly window ends during a test.
pub fn avoid_midnight(margin_s: u64) {
    let left_s = 86_400 - UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() % 86_400;
    if left_s <= margin_s {
        eprintln!("waiting {left_s} s for the daily windows to restart");
        std::thread::sleep(Duration::from_secs(left_s + 1));
    }
}
