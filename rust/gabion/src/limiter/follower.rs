//! Reloads a limiter when its files change, or on a proxy's [`ReloadRequest`].
//!
//! A reload blocks while it reads files and moves counters, so it has a thread of its own. The
//! thread holds the limiter weakly, so that it does not keep the limiter alive.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};

use gabion_support::watch::Watch;

use super::inner::{Inner, ReloadRequest};

impl Inner {
    /// Starts to reload whenever the files of the policy differ from what `watch` has seen. The
    /// thread ends with the limiter.
    pub(super) fn follow(self: &Arc<Self>, watch: Watch) -> io::Result<()> {
        let (sender, requests) = mpsc::channel();
        let inner = Arc::downgrade(self);
        let thread = std::thread::Builder::new().name("gabion-reload".into());
        thread.spawn(move || run(&inner, watch, &requests))?;
        self.follower.get_or_init(|| sender);
        Ok(())
    }
}

fn run(inner: &Weak<Inner>, mut watch: Watch, requests: &mpsc::Receiver<ReloadRequest>) {
    // The loader of the last request. It stays in use even if its policy was refused, since its
    // files may yet be corrected.
    let mut requested = None;
    loop {
        let request = match requests.recv_timeout(watch.pause()) {
            // Only the newest matters.
            Ok(request) => Some(requests.try_iter().last().unwrap_or(request)),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let Some(inner) = inner.upgrade() else {
            return;
        };
        // A reload may have changed which files the policy has. `active` is the active policy's
        // loader.
        let (watched, active) = inner.origin();
        watch.set_paths(&watched);
        let mut has_changed = false;
        if watch.is_due() {
            has_changed = watch.mark_loaded();
        }
        if let Some(request) = &request {
            requested = Some(Arc::clone(&request.loader));
        } else if !has_changed {
            continue;
        }
        if let Some(loader) = requested.clone().or(active) {
            // The limiter logs and counts the result.
            let _ = inner.reload(&*loader, Some(Arc::clone(&loader)));
            let (watched, _) = inner.origin();
            watch.set_paths(&watched);
        }
    }
}
