//! The gRPC service. It rejects invalid calls, and admits a request whose decision panics.

use std::panic::{catch_unwind, AssertUnwindSafe};
use std::sync::Arc;

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::engine::Engine;
use crate::protocol::{
    Code, DescriptorStatus, RateLimitRequest, RateLimitResponse, RateLimitService,
};
use crate::tally::Cause;

/// Exposes an [`Engine`] over gRPC.
#[derive(Clone, Debug)]
pub struct Service {
    engine: Arc<Engine>,
}

impl Service {
    /// Serves `engine`.
    pub fn new(engine: Arc<Engine>) -> Self {
        Self { engine }
    }

    /// Decides one request, from gRPC or JSON.
    ///
    /// # Errors
    /// The request has no domain or no descriptors.
    pub fn decide(&self, request: &RateLimitRequest) -> Result<RateLimitResponse, &'static str> {
        if request.domain.is_empty() {
            self.engine.fail_open(Cause::NoDomain, 1);
            return Err("the request has no domain");
        }
        if request.descriptors.is_empty() {
            self.engine.fail_open(Cause::NoDescriptors, 1);
            return Err("the request has no descriptors");
        }
        let answer = catch_unwind(AssertUnwindSafe(|| self.engine.answer(request)));
        Ok(answer.unwrap_or_else(|_panic| {
            self.engine.fail_open(Cause::Internal, 1);
            let ok = DescriptorStatus {
                code: Code::Ok.into(),
                ..DescriptorStatus::default()
            };
            RateLimitResponse {
                overall_code: Code::Ok.into(),
                statuses: vec![ok; request.descriptors.len()],
                ..RateLimitResponse::default()
            }
        }))
    }

    /// Decides and traces one gRPC call.
    pub(crate) fn call(
        &self,
        metadata: &MetadataMap,
        request: &RateLimitRequest,
    ) -> Result<RateLimitResponse, Status> {
        let _timed =
            crate::reference::Call::start(self.engine.process.and_then(|p| p.stats.as_ref()));
        let Some(traces) = self.engine.observer().traces() else {
            return self.decide(request).map_err(Status::invalid_argument);
        };
        let span = traces.begin(metadata);
        let answer = self.decide(request);
        span.end(request, answer.as_ref().map_err(|refused| *refused));
        answer.map_err(Status::invalid_argument)
    }

    /// Whether the caller may be Envoy. Its own client sends no user agent, its other client is
    /// gRPC's C++ library, and either can be configured to send no `x-envoy-` header.
    pub(crate) fn is_envoy(metadata: &MetadataMap) -> bool {
        let headers = metadata.as_ref();
        let agent = headers.get("user-agent").map(|agent| agent.to_str());
        let mut names = headers.keys();
        agent.is_none_or(|agent| agent.is_ok_and(|agent| agent.contains("grpc-c++")))
            || names.any(|name| name.as_str().starts_with("x-envoy-"))
    }

    /// Answers a message that exceeds `server.max_request_bytes`. Envoy admits a request whose
    /// call failed, so a client could escape every limit by padding its headers. Envoy therefore
    /// gets OVER_LIMIT, and other callers an error.
    pub(crate) fn too_large(
        &self,
        metadata: &MetadataMap,
        length: usize,
        limit: usize,
    ) -> Result<RateLimitResponse, Status> {
        if Self::is_envoy(metadata) {
            return Ok(self.engine.deny_too_large(&self.engine.policy(), 0));
        }
        self.engine.fail_open(Cause::TooLarge, 1);
        Err(Status::out_of_range(format!(
            "message length too large: found {length} bytes, the limit is {limit} bytes"
        )))
    }
}

#[tonic::async_trait]
impl RateLimitService for Service {
    async fn should_rate_limit(
        &self,
        request: Request<RateLimitRequest>,
    ) -> Result<Response<RateLimitResponse>, Status> {
        self.call(request.metadata(), request.get_ref())
            .map(Response::new)
    }
}
