//! A client of a Kubernetes API server, from which discovery learns the cluster's peers.
//!
//! `Place::connect` builds a `Connection` from the pod's service account or from a kubeconfig. The
//! watch of a namespace then uses it without knowing which, and asks for a new one if the
//! credentials may have changed.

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
