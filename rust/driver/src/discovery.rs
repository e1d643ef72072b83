//! Runs peer discovery in a task of its own, so that a slow lookup or a panic in the task does not
//! stop the gossip loop, and a restart of the loop does not restart discovery.

use std::future::poll_fn;

use gabion_discovery::{Directory, Health, PeerDiscovery, PeerSet};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// The latest peer set, and the task that updates it.
pub(crate) struct Discovery {
    /// `None` until a peer set is known.
    pub(crate) peers: watch::Receiver<Option<PeerSet>>,
    /// The health of each source.
    pub(crate) sources: Vec<Health>,
    /// The sources that follow DNS or Kubernetes.
    pub(crate) directories: Vec<Directory>,
    /// Whether the task has ended, and its last peer set has been taken.
    pub(crate) has_ended: bool,
    task: AbortHandle,
}

impl Discovery {
    /// Starts with the peers that are `known`, which stay until `source` answers.
    pub(crate) fn start(
        source: Box<dyn PeerDiscovery>,
        known: Option<PeerSet>,
        runtime: &Handle,
    ) -> Self {
        let (sender, peers) = watch::channel(known);
        let sources = source.health();
        let directories = source.directories();
        let task = runtime.spawn(async move {
            let mut sets = source.peers();
            while let Some(set) = poll_fn(|cx| sets.as_mut().poll_next(cx)).await {
                sender.send_replace(Some(set));
            }
        });
        Discovery {
            peers,
            sources,
            directories,
            has_ended: false,
            task: task.abort_handle(),
        }
    }
}

impl Drop for Discovery {
    fn drop(&mut self) {
        self.task.abort();
    }
}
