//! Runs a tonic service on an h2 stream.
//!
//! gabiond serves `ShouldRateLimit` directly on h2. Health checks and reflection are rare, so they
//! use tonic's services, and this module adapts their request and response bodies.

use std::future::{Future, poll_fn};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::{HeaderMap, Request, Response};
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::Client;
use crate::net::Failure;

/// Serves one call, until its response ends or the client resets the stream.
pub(super) async fn serve(
    mut routes: Routes,
    client: &Client,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    // The client chooses the path, which may be logged.
    let method: String = request.uri().path().chars().take(200).collect();
    let mut request = request.map(|mut stream| {
        StreamBody::new(futures_util::stream::poll_fn(move |cx| {
            stream.poll_data(cx).map_ok(|data| {
                // Lets the client send more.
                let _ = stream.flow_control().release_capacity(data.len());
                Frame::data(data)
            })
        }))
    });
    // Health checks and reflection use no headers, which can be large.
    *request.headers_mut() = HeaderMap::new();
    let Ok(response) = routes.call(request).await;
    let (head, mut body) = response.into_parts();
    let code = Status::from_header_map(&head.headers).map(|status| status.code());
    // An unknown method is reported, since its request was not counted. Tools probe for gRPC's own
    // services, such as reflection, so those are not.
    if code == Some(Code::Unimplemented) && !method.starts_with("/grpc.") {
        client.failed(Failure::Unsupported, &method);
    }
    let trailers_only = body.is_end_stream();
    let mut stream = respond.send_response(Response::from_parts(head, ()), trailers_only)?;
    if trailers_only {
        return Ok(());
    }
    while let Some(frame) = unless_reset(&mut stream, body.frame()).await? {
        match frame.map_err(|_| Reason::INTERNAL_ERROR)?.into_data() {
            Ok(data) => send(&mut stream, data).await?,
            Err(frame) => return stream.send_trailers(frame.into_trailers().unwrap_or_default()),
        }
    }
    stream.send_data(Bytes::new(), true)
}

/// Awaits `work`, but fails as soon as the client resets the stream.
async fn unless_reset<T>(
    stream: &mut SendStream<Bytes>,
    work: impl Future<Output = T>,
) -> Result<T, h2::Error> {
    tokio::select! {
        done = work => Ok(done),
        reason = poll_fn(|cx| stream.poll_reset(cx)) => Err(reason?.into()),
    }
}

/// Sends one message. It waits for flow control first, so that messages for a client that does not
/// read cannot pile up.
async fn send(stream: &mut SendStream<Bytes>, data: Bytes) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|cx| stream.poll_capacity(cx))
            .await
            .ok_or(Reason::CANCEL)??;
    }
    stream.send_data(data, false)
}
