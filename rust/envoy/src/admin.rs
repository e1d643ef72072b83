//! A small HTTP/1 server for the limiter's admin API, on the address in a filter's `admin_bind`.

use std::net::SocketAddr;
use std::time::Duration;

use gabion::Limiter;
use gabion::runtime::generated_token;
use gabion_driver::monotonic_now;
use gabion_support::files::{self, AdminToken};
use gabion_support::throttle::Throttle;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tower_service::Service as _;

/// The pause after a failure to bind or to accept.
const RETRY: Duration = Duration::from_millis(200);
/// Connections use Envoy's file descriptors, so further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;

/// A filter's settings for the admin API.
#[derive(Clone, PartialEq)]
pub(crate) struct Admin {
    pub(crate) bind: SocketAddr,
    /// The file with the admin token. Without it, the module generates a token.
    pub(crate) token_file: Option<String>,
}

impl Admin {
    /// Accepts connections until the task is aborted, which also closes the open connections.
    pub(crate) async fn serve(self, limiter: Limiter) {
        // A generated token is in its file before the port opens, so that a script can read it.
        self.token();
        let listener = self.listen().await;
        let mut connections = JoinSet::new();
        loop {
            // Remove the finished connections, so that only open ones count towards the maximum.
            while connections.try_join_next().is_some() {}
            if connections.len() >= CONNECTIONS_MAX {
                connections.join_next().await;
            }
            let Ok((socket, peer)) = listener.accept().await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            let service = limiter.admin().with_token(self.token());
            let service = service_fn(move |mut request: hyper::Request<_>| {
                // The admin API reads the operator's address from the extensions.
                request.extensions_mut().insert(peer);
                service.clone().call(request)
            });
            let mut server = http1::Builder::new();
            // hyper needs a timer for its timeout on reading request headers.
            let server = server.timer(TokioTimer::new());
            connections.spawn(server.serve_connection(TokioIo::new(socket), service));
        }
    }

    /// The token for one connection. Its file is read each time, so that the token can be rotated.
    /// If the file cannot be read, nobody gets in.
    fn token(&self) -> Option<AdminToken> {
        static THROTTLE: Throttle = Throttle::new();
        let Some(path) = &self.token_file else {
            return generated_token("admin_token_file");
        };
        let token = files::admin_token(path);
        if let Err(error) = &token
            && THROTTLE.pass(monotonic_now())
        {
            tracing::warn!(event = "admin_token_unreadable", "{path}: {error}");
        }
        token.ok()
    }

    /// Binds the address, and retries until that succeeds. During a hot restart of Envoy, the old
    /// process holds the address until it exits.
    async fn listen(&self) -> TcpListener {
        let mut is_first = true;
        loop {
            match TcpListener::bind(self.bind).await {
                Ok(listener) => {
                    let addr = listener.local_addr().unwrap_or(self.bind);
                    tracing::info!(event = "admin_bound", %addr, "the admin API is listening");
                    return listener;
                }
                Err(error) if is_first => {
                    is_first = false;
                    tracing::warn!(
                        event = "admin_bind_failed", addr = %self.bind, %error,
                        "the admin API starts once its address is free"
                    );
                }
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }
}
