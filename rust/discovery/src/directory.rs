//! A handle to a source that follows an outside directory, which is DNS or Kubernetes.
//!
//! Members consult a directory at different times, so for a while one member can list a peer that
//! does not list it. Without a gossip key, that peer then ignores the member. The gossip thread
//! uses this handle to shorten that time, and to accept every address that the directory gives.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

/// Shared by a source and the gossip thread.
#[derive(Clone, Debug, Default)]
pub struct Directory(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    refresh: Notify,
    hosts: Mutex<BTreeSet<IpAddr>>,
}

impl Directory {
    /// Asks the source to look its peers up before their time to live ends, because an unknown host
    /// has sent gossip. A source that has only just looked ignores the request, so repeat it.
    pub fn refresh(&self) {
        self.0.refresh.notify_waiters();
    }

    pub(crate) async fn refresh_requested(&self) {
        self.0.refresh.notified().await;
    }

    /// The addresses of members, as far as the source knows more than its peer sets have. A peer
    /// set names a dual-stack pod once, but the pod may send from either address.
    pub fn hosts(&self) -> BTreeSet<IpAddr> {
        let hosts = self.0.hosts.lock();
        hosts.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the result of [`Directory::hosts`].
    pub fn set_hosts(&self, hosts: BTreeSet<IpAddr>) {
        *self.0.hosts.lock().unwrap_or_else(PoisonError::into_inner) = hosts;
    }
}
