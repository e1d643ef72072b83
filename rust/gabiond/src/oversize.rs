//! Handles gRPC messages larger than `server.max_request_bytes`.
//!
//! tonic fails such a call with OUT_OF_RANGE before the service sees it. Envoy admits a request
//! whose call failed, so a client could escape every limit by padding headers that many descriptors
//! repeat. Envoy is therefore answered OVER_LIMIT; other callers get the error.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codec::{Codec as _, EncodeBody};
use tonic::codegen::http::{header, Request, Response};
use tonic::codegen::BoxFuture;
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::codec::SmallCodec;
use crate::engine::Engine;
use crate::protocol::{RateLimitRequest, RateLimitResponse, RateLimitServiceServer, SERVICE_NAME};
use crate::service::Service;
use crate::tally::Cause;

/// The rate-limit service with a bound on the size of messages.
#[derive(Clone)]
pub(crate) struct SizeLimited {
    inner: RateLimitServiceServer<Service>,
    engine: Arc<Engine>,
}

impl SizeLimited {
    pub(crate) fn new(engine: Arc<Engine>, max_bytes: usize) -> Self {
        let inner = RateLimitServiceServer::new(Service::new(Arc::clone(&engine)))
            .max_decoding_message_size(max_bytes);
        Self { inner, engine }
    }
}

impl NamedService for SizeLimited {
    const NAME: &'static str = SERVICE_NAME;
}

impl tonic::codegen::Service<Request<Body>> for SizeLimited {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut headers = request.headers().keys();
        let from_envoy = headers.any(|name| name.as_str().starts_with("x-envoy-"));
        let engine = Arc::clone(&self.engine);
        let call = self.inner.call(request);
        Box::pin(async move {
            let response = call.await?;
            let status = Status::from_header_map(response.headers());
            if status.is_some_and(|status| status.code() == Code::OutOfRange) {
                if from_envoy {
                    return Ok(unary(engine.deny_too_large(&engine.policy(), 0)));
                }
                engine.fail_open(Cause::TooLarge, 1);
            }
            Ok(response)
        })
    }
}

fn unary(message: RateLimitResponse) -> Response<Body> {
    let encoder = SmallCodec::<RateLimitResponse, RateLimitRequest>::default().encoder();
    let messages = tokio_stream::once(Ok(message));
    let body = EncodeBody::new_server(encoder, messages, None, Default::default(), None);
    let mut response = Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}
