//! A client of a Kubernetes API server, from a pod's service account or from a kubeconfig.

use kube::Client;

use crate::error::{DiscoveryError, sanitize};

/// An API client, with its default namespace and server.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: Client,
    /// The member's own namespace.
    pub(super) namespace: String,
    /// The server's address, for messages.
    pub(super) server: String,
}

/// The error for a client that could not be built.
pub(super) fn access(why: String) -> DiscoveryError {
    DiscoveryError::Access {
        why: sanitize(&why),
    }
}
