//! Serves the connections of the JSON port, and reports those that do not speak HTTP.
//!
//! An answer can hand out a lease, so the socket is wrapped in a `Delivery`, which takes the lease
//! back if the answer cannot be delivered.

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::codegen::Service as _;

use super::delivery::{Delivery, Unsent};
use super::{Caller, Endpoint};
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
    let endpoint = Endpoint::new(Arc::clone(member));
    let router = super::routes(Arc::clone(&endpoint), body_bytes);
    http_port::accept(gate, stop.clone(), move |visitor, stop| {
        connection(visitor, Arc::clone(&endpoint), router.clone(), stop)
    })
}

async fn connection(
    visitor: Visitor,
    endpoint: Arc<Endpoint>,
    router: Router,
    stop: watch::Receiver<bool>,
) {
    let peer = visitor.address();
    let caller = Caller {
        address: peer,
        calls: visitor.calls(),
        unsent: Unsent::default(),
    };
    let delivery = Delivery::new(visitor, caller.unsent.clone(), endpoint.service.clone());
    let service = hyper::service::service_fn(move |mut call: hyper::Request<_>| {
        call.extensions_mut().insert(caller.clone());
        router.clone().call(call)
    });
    let builder = Builder::new(TokioExecutor::new());
    let mut calls = pin!(builder.serve_connection(TokioIo::new(delivery), service));
    let ended = tokio::select! {
        ended = &mut calls => ended,
        () = stopped(stop) => {
            calls.as_mut().graceful_shutdown();
            calls.await
        }
    };
    let Err(error) = ended else { return };
    if let Some(error) = error.downcast_ref::<hyper::Error>()
        && error.is_parse()
    {
        endpoint.refusals.report_unparsed(error, peer);
    }
}
