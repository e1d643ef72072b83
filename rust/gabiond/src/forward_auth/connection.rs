//! Serves the HTTP/1 connections of the forward-auth port.
//!
//! A proxy that fails open admits a request whose call breaks off. A client must not be able to
//! cause that by sending huge headers. So the limits on headers are high, and a call that still
//! exceeds them gets a complete error response rather than a reset connection.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use hyper::server::conn::http1::Builder;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Endpoint;
use crate::config::Server;
use crate::http_port::{self, stopped};
use crate::limits::{FORWARD_AUTH_HEADERS, FORWARD_AUTH_LINGER, HTTP1_BUFFER_BYTES_MIN};
use crate::member::Member;
use crate::net::{Gate, Visitor};

/// Serves until `stop` is set, then lets open calls finish.
pub(crate) fn serve(
    gate: Gate,
    member: &Arc<Member>,
    server: &Server,
    stop: &watch::Receiver<bool>,
) -> JoinHandle<()> {
    let endpoint = Arc::new(Endpoint::new(Arc::clone(member)));
    let mut builder = Builder::new();
    builder.max_headers(FORWARD_AUTH_HEADERS);
    builder.max_buf_size((server.max_header_bytes as usize).max(HTTP1_BUFFER_BYTES_MIN));
    http_port::accept(gate, stop.clone(), move |visitor, stop| {
        connection(visitor, Arc::clone(&endpoint), builder.clone(), stop)
    })
}

async fn connection(
    mut visitor: Visitor,
    endpoint: Arc<Endpoint>,
    builder: Builder,
    stop: watch::Receiver<bool>,
) {
    let peer = visitor.address();
    let endpoint = &*endpoint;
    let open_calls = &visitor.calls();
    let service = hyper::service::service_fn(|call: hyper::Request<_>| async move {
        // The connection must not be closed as idle while the call waits in a queue.
        let _open = open_calls.open();
        Ok::<_, Infallible>(endpoint.answer(peer, call.map(drop)).await)
    });
    // This block ends hyper's borrow of the socket, which is used again below.
    let ended = {
        let mut calls = pin!(builder.serve_connection(TokioIo::new(&mut visitor), service));
        tokio::select! {
            ended = &mut calls => ended,
            () = stopped(stop) => {
                calls.as_mut().graceful_shutdown();
                calls.await
            }
        }
    };
    if let Some(error) = ended.err().filter(hyper::Error::is_parse) {
        endpoint.refusals.report_unparsed(&error, peer);
        // Closing with unread input would reset the connection, and so discard the response.
        let _ = tokio::time::timeout(FORWARD_AUTH_LINGER, async {
            let _ = visitor.shutdown().await;
            tokio::io::copy(&mut visitor, &mut tokio::io::sink()).await
        })
        .await;
    }
}
