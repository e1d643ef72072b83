//! Reloads a proxy's member off the proxy's threads.

use std::sync::mpsc;

use gabion_support::watch::Watch;

use super::{Member, Source, loader};
use crate::limiter::inner::ReloadRequest;

impl Member {
    /// Starts the thread, which also reloads when [`super::Config::watched`] differ from what
    /// `watch` has seen.
    ///
    /// # Errors
    /// The system provides no thread.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn follow(&self, watch: Watch) -> std::io::Result<()> {
        self.0.follow(watch)
    }

    /// Has that thread do as [`Member::reconfigure`] does, and waits for it. Even if it is refused,
    /// `source` is read again when its files change.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn switch_to(&self, source: Source) {
        let Some(thread) = self.0.follower.get() else {
            return;
        };
        let (done, over) = mpsc::channel();
        let request = ReloadRequest {
            loader: loader(source, &self.started),
            _done: done,
        };
        if thread.send(request).is_ok() {
            let _ = over.recv();
        }
    }

    /// Whether it has its peers' counts, or has waited long enough for them.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn is_warm(&self) -> bool {
        let driver = self.0.runtime.gossip();
        driver.is_none_or(|driver| driver.is_warm())
    }
}
