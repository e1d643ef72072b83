//! The thread on which requests wait, and the admin API is served. Envoy's workers must not block
//! and have no async runtime, so the module runs one tokio runtime for the life of the process.

use std::sync::OnceLock;

use tokio::runtime::{Builder, Handle};
use tokio::task::AbortHandle;

static RUNTIME: OnceLock<Handle> = OnceLock::new();

/// Starts the thread, unless it is running. Only Envoy's main thread calls this, before any
/// [`spawn`], so the check and the initialization cannot race.
pub(crate) fn start() -> std::io::Result<()> {
    if RUNTIME.get().is_none() {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("gabion-waits".into());
        // A current-thread runtime runs its tasks only inside `block_on`, so that must never end.
        thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        RUNTIME.get_or_init(|| handle);
    }
    Ok(())
}

/// A task that ends when this is dropped, so that a wait is cancelled when its request goes away.
pub(crate) struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) fn spawn(task: impl std::future::Future<Output = ()> + Send + 'static) -> Task {
    let runtime = RUNTIME.get().expect("a member has started it");
    Task(runtime.spawn(task).abort_handle())
}
