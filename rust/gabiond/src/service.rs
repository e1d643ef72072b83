//! The service behind all ports. It rejects invalid calls, and admits a request whose decision
//! panics.
//!
//! The [`Engine`] is synchronous, and answers most calls at once. This module adds the waiting for
//! the two kinds that it cannot: a *parked* request, which waits in a queue or for the owner of an
//! exact key and is then decided again, and a request that releases a slot or refunds hits. Only
//! those get a future. It also traces and times each call.
//!
//! The gRPC port enters through `Service::call`, and the two HTTP ports through
//! `Service::decide_async`. A *slot* is what an admitted request holds while it runs, as under a
//! concurrency limit. An *exact* key is counted by one member, its owner, which *grants* quota to
//! the other members' requests.
//!
//! An `Open` is the state that a call keeps between its attempts, and its `flight` says what the
//! request waits for and holds. To *fail open* is to admit a request that could not be decided,
//! which is counted by its cause.

use std::future::Future;
use std::mem::take;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use axum::http::HeaderMap;
use futures_util::future::{BoxFuture, FutureExt as _};
use gabion::in_flight::LeaseId;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::abandonment::Abandonment;
use crate::answer::uniform;
use crate::engine::{Engine, Open, gives_back, time_until};
use crate::grpc::deadline;
use crate::protocol::{Code, RateLimitRequest, RateLimitResponse, RateLimitService};
use crate::{observe, reference};
use gabion_pipeline::stats::Cause;

/// The response to a parked request. Dropping it returns the request's grants.
pub(crate) type Waiting = BoxFuture<'static, RateLimitResponse>;

/// What measures a call until it is answered: its trace span, and the timer for
/// envoyproxy/ratelimit's response times. The timer records when it is dropped.
struct Timing {
    span: Option<observe::Call>,
    timer: Option<reference::Call>,
}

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

    /// Decides one request from this member's counts, without asking the owners of exact keys. It
    /// neither takes nor releases slots.
    ///
    /// # Errors
    /// The request has no domain or no descriptors.
    pub fn decide(&self, request: &RateLimitRequest) -> Result<RateLimitResponse, &'static str> {
        self.validate(request)?;
        Ok(self.answer(request, None))
    }

    /// Starts the span of an HTTP call, if calls are traced.
    pub(crate) fn trace(&self, name: &'static str, headers: &HeaderMap) -> Option<observe::Call> {
        Some(self.engine.observer().traces()?.begin_named(name, headers))
    }

    /// Decides the request of an HTTP call, and ends its span.
    pub(crate) async fn decide_async(
        &self,
        request: RateLimitRequest,
        span: Option<observe::Call>,
    ) -> Result<RateLimitResponse, &'static str> {
        if let Err(why) = self.validate(&request) {
            if let Some(span) = span {
                span.end(&request, Err(why));
            }
            return Err(why);
        }
        if gives_back(&request) {
            // Only gRPC calls are timed.
            let timing = Timing { span, timer: None };
            Ok(self.take_back(request, None, timing).await)
        } else {
            Ok(self.answer_async(request, None, span).await)
        }
    }

    /// Decides a valid request, and waits if it is parked.
    async fn answer_async(
        &self,
        request: RateLimitRequest,
        deadline: Option<Instant>,
        span: Option<observe::Call>,
    ) -> RateLimitResponse {
        let mut open = Open::default();
        let answer = self.answer(&request, Some(&mut open));
        if open.flight.is_parked() {
            // Logs a warning if the caller leaves while its request waits, unless it is disarmed.
            let abandonment = Abandonment::watch(&self.engine);
            let timing = Timing { span, timer: None };
            let answer = self.park(open, request, deadline, timing).await;
            abandonment.disarm();
            return answer;
        }
        if let Some(span) = span {
            span.end(&request, Ok(&answer));
        }
        answer
    }

    /// Decides a request that releases a slot or refunds hits. The release or refund must take
    /// effect even if the caller leaves, so this runs in a task of its own. The metadata field
    /// `slots_unknown` counts the releases that changed nothing.
    #[cold]
    fn take_back(
        &self,
        request: RateLimitRequest,
        deadline: Option<Instant>,
        timing: Timing,
    ) -> Waiting {
        let Timing { span, timer } = timing;
        let service = self.clone();
        let descriptors = request.descriptors.len();
        self.detach(descriptors, async move {
            let unknown = service.engine.take_back(&request, deadline).await;
            let mut answer = service.answer_async(request, deadline, span).await;
            if unknown > 0 {
                let fields = &mut answer.dynamic_metadata.get_or_insert_default().fields;
                fields.insert("slots_unknown".to_owned(), unknown.into());
            }
            drop(timer);
            answer
        })
    }

    /// Runs a decision in its own task, so that it finishes even if the caller leaves.
    fn detach(
        &self,
        descriptors: usize,
        decision: impl Future<Output = RateLimitResponse> + Send + 'static,
    ) -> Waiting {
        let service = self.clone();
        let task = tokio::spawn(decision);
        task.map(move |answer| answer.unwrap_or_else(|_| service.admit(descriptors)))
            .boxed()
    }

    /// Takes back a slot whose id never reached the caller. See [`Engine::revoke`].
    pub(crate) fn revoke(&self, id: LeaseId) {
        self.engine.revoke(id);
    }

    /// Rejects a request without a domain or descriptors. That counts as failing open, since Envoy
    /// admits a request whose call has failed.
    #[inline]
    fn validate(&self, request: &RateLimitRequest) -> Result<(), &'static str> {
        if request.domain.is_empty() {
            self.engine.fail_open(Cause::NoDomain, 1);
            return Err("the request has no domain");
        }
        if request.descriptors.is_empty() {
            self.engine.fail_open(Cause::NoDescriptors, 1);
            return Err("the request has no descriptors");
        }
        Ok(())
    }

    /// Makes one attempt to decide a request, and admits it after a panic. Only with `open` can the
    /// request take slots or be parked. The response to a parked request is a placeholder.
    fn answer(&self, request: &RateLimitRequest, open: Option<&mut Open>) -> RateLimitResponse {
        let answer = catch_unwind(AssertUnwindSafe(|| self.engine.answer_in(request, open)));
        answer.unwrap_or_else(|_panic| self.admit(request.descriptors.len()))
    }

    /// The response after a panic.
    #[cold]
    fn admit(&self, descriptors: usize) -> RateLimitResponse {
        self.engine.fail_open(Cause::Internal, 1);
        uniform(Code::Ok, descriptors)
    }

    /// Decides and traces one gRPC call. `Continue` has the result, if it is known at once. `Break`
    /// has a future to await instead, and `request` has then been moved into that future.
    pub(crate) fn call(
        &self,
        metadata: &MetadataMap,
        request: &mut RateLimitRequest,
    ) -> ControlFlow<Waiting, Result<RateLimitResponse, Status>> {
        let timer = reference::Call::start(self.engine.process.and_then(|p| p.stats.as_ref()));
        let traces = self.engine.observer().traces();
        let span = traces.map(|traces| traces.begin(metadata));
        let valid = self.validate(request);
        // `gives_back` is true of a release or a refund. `deadline` is the caller's gRPC timeout.
        if valid.is_ok() && gives_back(request) {
            let timing = Timing { span, timer };
            return ControlFlow::Break(self.take_back(take(request), deadline(metadata), timing));
        }
        let mut open = Open::default();
        let answer = match valid {
            Ok(()) => Ok(self.answer(request, Some(&mut open))),
            Err(why) => Err(why),
        };
        if open.flight.is_parked() {
            let timing = Timing { span, timer };
            return ControlFlow::Break(self.park(open, take(request), deadline(metadata), timing));
        }
        if let Some(span) = span {
            span.end(request, answer.as_ref().map_err(|refused| *refused));
        }
        ControlFlow::Continue(answer.map_err(Status::invalid_argument))
    }

    /// Waits and decides a parked request again, until it is no longer parked.
    #[cold]
    fn park(
        &self,
        mut open: Open,
        request: RateLimitRequest,
        deadline: Option<Instant>,
        timing: Timing,
    ) -> Waiting {
        let Timing { span, timer } = timing;
        let service = self.clone();
        let descriptors = request.descriptors.len();
        let has_overdraft = open.has_overdraft;
        let decision = async move {
            let answer = loop {
                let wait = open
                    .flight
                    .wait(service.engine.owners(), time_until(deadline));
                if AssertUnwindSafe(wait).catch_unwind().await.is_err() {
                    break service.admit(descriptors);
                }
                let answer = service.answer(&request, Some(&mut open));
                if !open.flight.is_parked() {
                    break answer;
                }
            };
            if let Some(span) = span {
                span.end(&request, Ok(&answer));
            }
            drop(timer);
            answer
        };
        if !has_overdraft {
            return decision.boxed();
        }
        // A rule with overdraft records a cost whatever the verdict, since the work may be done
        // already. The decision must therefore finish even if the caller leaves.
        self.detach(descriptors, decision)
    }

    /// Whether the caller may be Envoy. Its own client sends no user agent, its other client is
    /// gRPC's C++ library, and either can be configured to send no `x-envoy-` header.
    pub(crate) fn is_envoy(metadata: &MetadataMap) -> bool {
        let headers = metadata.as_ref();
        let Some(agent) = headers.get("user-agent") else {
            return true;
        };
        agent.to_str().is_ok_and(|agent| agent.contains("grpc-c++"))
            || headers
                .keys()
                .any(|name| name.as_str().starts_with("x-envoy-"))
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
        if let Some(traces) = self.engine.observer().traces() {
            traces.begin(metadata).refuse("the message is too large");
        }
        if Self::is_envoy(metadata) {
            // The message was not decoded, so the response has no status for any descriptor.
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
        let (metadata, _, mut request) = request.into_parts();
        match self.call(&metadata, &mut request) {
            ControlFlow::Continue(answer) => answer.map(Response::new),
            ControlFlow::Break(waiting) => Ok(Response::new(waiting.await)),
        }
    }
}
