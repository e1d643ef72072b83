//! Serves the connections of the JSON port, and reports those that do not speak HTTP.
//!
//! An answer can hand out a lease, so the socket is wrapped in a `Delivery`, which takes the lease
//! back if the answer cannot be delivered.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::delivery::{Delivery, Unsent};
use super::{Caller, Endpoint, lines};
use crate::http_port::{self, stopped};
use crate::member::Member;
use crate::net::{Gate, Visitor};

/// Serves until `stop` is set, then lets open calls finish.
pub(crate) fn serve(
    gate: Gate,
    member: &Arc<Member>,
    body_bytes: usize,
    stop: &watch::Receiver<bool>,
) -> JoinHandle<()> {
    let endpoint = Arc::new(Endpoint::new(Arc::clone(member), body_bytes));
    http_port::accept(gate, stop.clone(), move |visitor, stop| {
        connection(visitor, Arc::clone(&endpoint), stop)
    })
}

/// What the calls of one connection share.
struct Connection {
    endpoint: Arc<Endpoint>,
    caller: Caller,
    /// Takes the request with which the caller has switched to [`lines`].
    upgrades: mpsc::Sender<hyper::http::request::Parts>,
}

async fn connection(visitor: Visitor, endpoint: Arc<Endpoint>, stop: watch::Receiver<bool>) {
    let caller = Caller {
        address: visitor.address(),
        calls: visitor.calls(),
        unsent: Unsent::default(),
    };
    let delivery = Delivery::new(visitor, caller.unsent.clone(), endpoint.service.clone());
    let (upgrades, mut upgraded) = mpsc::channel(1);
    let shared = Arc::new(Connection {
        endpoint,
        caller,
        upgrades,
    });
    let for_calls = Arc::clone(&shared);
    let service = hyper::service::service_fn(move |call: hyper::Request<Incoming>| {
        let shared = Arc::clone(&for_calls);
        async move {
            let (head, body) = call.into_parts();
            if lines::is_requested(&head) {
                // A connection ends with its first upgrade, so the channel has room.
                let _ = shared.upgrades.try_send(head);
                return Ok::<_, Infallible>(lines::acceptance());
            }
            Ok(shared.endpoint.answer(&shared.caller, &head, body).await)
        }
    });
    let builder = Builder::new(TokioExecutor::new());
    let calls = builder.serve_connection_with_upgrades(TokioIo::new(delivery), service);
    let mut calls = pin!(calls);
    let ended = tokio::select! {
        ended = &mut calls => ended,
        () = stopped(stop.clone()) => {
            calls.as_mut().graceful_shutdown();
            calls.await
        }
    };
    let Connection {
        endpoint, caller, ..
    } = &*shared;
    if let Err(error) = ended {
        if let Some(error) = error.downcast_ref::<hyper::Error>()
            && error.is_parse()
        {
            endpoint.refusals.report_unparsed(error, caller.address);
        }
    } else if let Ok(head) = upgraded.try_recv() {
        lines::serve(endpoint, caller, head, stop).await;
    }
}
