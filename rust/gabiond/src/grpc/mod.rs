//! The gRPC server that Envoy calls, built directly on h2.
//!
//! One task serves each connection. It answers all calls that one read delivered and sends the
//! responses in one write. Only a call that waits gets a future. Health checks and reflection are
//! passed to tonic.

mod bridge;
mod call;
mod connection;
mod deadline;
mod metered;
mod repoll;
mod sent_leases;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::service::Routes;

pub(crate) use self::deadline::deadline;
use self::sent_leases::SentLeases;
use crate::config;
use crate::net::{Events, Failure, Gate, Visitor};
use crate::service::Service;

/// The state that all connections share.
pub(crate) struct Server {
    pub(crate) service: Service,
    /// Every method other than `ShouldRateLimit`.
    pub(crate) routes: Routes,
    pub(crate) settings: config::Server,
    /// How long calls may keep a connection open past its maximum age; `None` is unlimited.
    pub(crate) age_grace: Option<Duration>,
    pub(crate) stop: watch::Receiver<bool>,
}

/// The other end of one connection.
struct Client {
    peer: String,
    /// The counters of the port.
    events: Arc<Events>,
    /// The concurrency slots that responses have handed out, in case their calls are cancelled.
    sent_leases: SentLeases,
}

impl Client {
    fn failed(&self, failure: Failure, detail: &dyn Display) {
        self.events.failures.record(failure, &self.peer, detail);
    }
}

impl Server {
    /// Serves until `stop` is set, then closes the port and waits for connections to drain.
    pub(crate) async fn run(self, mut gate: Gate) {
        let server = Arc::new(self);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                socket = gate.next_http2() => {
                    connections.spawn(Arc::clone(&server).serve(socket));
                }
                // Frees the tasks of connections that have ended.
                Some(_) = connections.join_next() => {}
                () = server.stopped() => break,
            }
        }
        drop(gate);
        while connections.join_next().await.is_some() {}
    }

    async fn serve(self: Arc<Self>, socket: Visitor) {
        let (peer, events) = socket.origin();
        let client = Client {
            peer,
            events,
            sent_leases: SentLeases::new(self.service.clone()),
        };
        match connection::serve(&self, &client, socket).await {
            Ok(()) => {}
            // h2 itself closed the connection for a protocol error, so open calls got no verdict.
            Err(error) if error.is_library() => client.failed(Failure::ConnectionError, &error),
            Err(error) => tracing::debug!(
                event = "grpc_connection_failed",
                %error,
                "a gRPC connection failed"
            ),
        }
    }

    async fn stopped(&self) {
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }
}
