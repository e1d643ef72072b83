//! The service behind all ports. It rejects invalid calls, has the limiter decide the others, and
//! admits a request whose decision panics. It also traces and times each call.
//!
//! Most calls are answered at once. Only the others get a future, from the module `waiting`. The
//! gRPC port enters through `Service::call`, and the two HTTP ports through
//! `Service::decide_async` or `Service::answer_async`.

mod abandonment;
mod waiting;

use std::mem::take;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use axum::http::HeaderMap;
use futures_util::FutureExt as _;
use gabion::in_flight::LeaseId;
use gabion::remote::{Attempt, Caller, Outcome, Pending, Verdict};
use gabion_pipeline::stats::Cause;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::answer::{Answer, uniform};
use crate::grpc::deadline;
use crate::leases::{self, gives_back};
use crate::limits::DESCRIPTORS_MAX;
use crate::protocol::{Code, RateLimitRequest, RateLimitResponse, RateLimitService};
use crate::reference::{self, Process};
use crate::requests::Terms;
use crate::responder::{Limiter, Responder};
use crate::traces::{self, Traces};
use crate::translate::bytes_of;
use abandonment::Abandonment;
pub(crate) use waiting::Waiting;
use waiting::{Deciding, Unanswered};

/// What measures a call until it is answered: its trace span, and the timer for
/// envoyproxy/ratelimit's response times. The timer records when it is dropped.
struct Timing {
    span: Option<traces::Call>,
    timer: Option<reference::Call>,
}

/// What the services of all ports share.
struct Shared {
    limiter: Limiter,
    traces: Option<Traces>,
    process: Option<&'static Process>,
    /// When all delays end. It is set once the member stops.
    delays_end: watch::Sender<Option<Instant>>,
}

/// Answers the calls of one port.
#[derive(Clone)]
pub struct Service {
    shared: Arc<Shared>,
    caller: Caller,
    /// Set for one call of an application, with what its protobuf request cannot say.
    terms: Option<Arc<Terms>>,
}

/// The settings to change when a request is not counted.
pub(crate) fn remedy(cause: Cause) -> Option<&'static str> {
    Some(match cause {
        // `Doorkeeper` is a new key's first request in a full table, which may not evict yet.
        Cause::TableFull | Cause::Doorkeeper => {
            "raise the rule's cardinality if it has one, or storage.table_bytes. GET /rules shows \
             which rule is full"
        }
        Cause::TooManyDescriptors => "remove storage.max_descriptor_count",
        Cause::KeyTooLong => "remove storage.max_key_bytes",
        Cause::OverrideIgnored => {
            "it has no unit, or storage.override_cardinality is 0. The configured rules apply"
        }
        Cause::TooLarge => {
            "it exceeds server.max_request_bytes, storage.max_descriptor_bytes or 4096 \
             descriptors. Raise the setting or send less"
        }
        _ => return None,
    })
}

/// The outcome of a call that no rule has decided.
#[cold]
fn without_rules(response: RateLimitResponse) -> Outcome<Answer> {
    Outcome::Decided(Verdict {
        is_denied: response.overall_code() == Code::OverLimit,
        response: response.into(),
        delay: None,
        is_partial: false,
    })
}

impl Service {
    /// The service of the gRPC port.
    pub(crate) fn new(
        limiter: Limiter,
        traces: Option<Traces>,
        process: Option<&'static Process>,
    ) -> Self {
        let shared = Shared {
            limiter,
            traces,
            process,
            delays_end: watch::Sender::new(None),
        };
        Self {
            shared: Arc::new(shared),
            caller: Caller::Envoy,
            terms: None,
        }
    }

    /// A service with the same limiter, for the callers of another port.
    pub(crate) fn for_caller(&self, caller: Caller) -> Self {
        Self {
            caller,
            ..self.clone()
        }
    }

    /// A service with the same limiter, for one call of an application.
    pub(crate) fn for_request(&self, terms: Terms) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            caller: Caller::Application,
            terms: Some(Arc::new(terms)),
        }
    }

    #[inline]
    pub(crate) fn limiter(&self) -> &Limiter {
        &self.shared.limiter
    }

    /// The exporter of traces, if calls are traced.
    #[inline]
    pub(crate) fn traces(&self) -> Option<&Traces> {
        self.shared.traces.as_ref()
    }

    /// The settings from envoyproxy/ratelimit's environment variables, if those are in use.
    pub(crate) fn process(&self) -> Option<&'static Process> {
        self.shared.process
    }

    /// Decides one request from this member's counts, without any wait. It asks no owner of an
    /// exact key, and neither takes nor releases slots.
    pub fn answer(&self, request: &RateLimitRequest) -> RateLimitResponse {
        match self.attempt(request, None) {
            Outcome::Decided(verdict) => verdict.response.response,
            Outcome::Parked { .. } => self.admit(request.descriptors.len()),
        }
    }

    /// Starts the span of an HTTP call, if calls are traced.
    pub(crate) fn trace(&self, name: &'static str, headers: &HeaderMap) -> Option<traces::Call> {
        Some(self.traces()?.begin_named(name, headers))
    }

    /// Decides the request of an HTTP call by its `deadline`, and ends its span.
    pub(crate) async fn decide_async(
        &self,
        request: RateLimitRequest,
        deadline: Option<Instant>,
        span: Option<traces::Call>,
    ) -> Result<Answer, &'static str> {
        if let Err(why) = self.validate(&request) {
            if let Some(span) = span {
                span.end(&request, Err(why));
            }
            return Err(why);
        }
        if gives_back(&request) {
            // Only gRPC calls are timed.
            let timing = Timing { span, timer: None };
            Ok(self.take_back(request, deadline, timing).await)
        } else {
            Ok(self.answer_async(request, deadline, span).await)
        }
    }

    /// Decides a valid request, and waits if it must.
    pub(crate) async fn answer_async(
        &self,
        mut request: RateLimitRequest,
        deadline: Option<Instant>,
        span: Option<traces::Call>,
    ) -> Answer {
        let timing = Timing { span, timer: None };
        let waiting = match self.begin(&mut request, || deadline, timing) {
            ControlFlow::Continue(answer) => return answer,
            ControlFlow::Break(waiting) => waiting,
        };
        // An application that leaves has given up its request, and does not admit it.
        if self.caller == Caller::Application {
            return waiting.await;
        }
        let abandonment = Abandonment::watch(self.limiter().policy().rules());
        let answer = waiting.await;
        abandonment.disarm();
        answer
    }

    /// Decides and traces one gRPC call. `Continue` has the result, if it is known at once. `Break`
    /// has a future to await instead, and `request` has then been moved into that future.
    pub(crate) fn call(
        &self,
        metadata: &MetadataMap,
        request: &mut RateLimitRequest,
    ) -> ControlFlow<Waiting, Result<RateLimitResponse, Status>> {
        let stats = self.process().and_then(|process| process.stats.as_ref());
        let timing = Timing {
            timer: reference::Call::start(stats),
            span: self.traces().map(|traces| traces.begin(metadata)),
        };
        if let Err(why) = self.validate(request) {
            if let Some(span) = timing.span {
                span.end(request, Err(why));
            }
            return ControlFlow::Continue(Err(Status::invalid_argument(why)));
        }
        let deciding = if gives_back(request) {
            self.take_back(take(request), deadline(metadata), timing)
        } else {
            match self.begin(request, || deadline(metadata), timing) {
                ControlFlow::Continue(answer) => return ControlFlow::Continue(Ok(answer.response)),
                ControlFlow::Break(deciding) => deciding,
            }
        };
        ControlFlow::Break(deciding.map(|answer| answer.response).boxed())
    }

    /// Makes the first attempt of a valid request. The result is as for [`Service::call`].
    #[inline(always)]
    fn begin(
        &self,
        request: &mut RateLimitRequest,
        deadline: impl FnOnce() -> Option<Instant>,
        timing: Timing,
    ) -> ControlFlow<Deciding, Answer> {
        let mut pending = Pending::default();
        match self.attempt(request, Some(&mut pending)) {
            Outcome::Decided(Verdict {
                response: answer,
                delay: None,
                is_partial: false,
                ..
            }) => {
                if let Some(span) = timing.span {
                    span.end(request, Ok(&answer.response));
                }
                ControlFlow::Continue(answer)
            }
            outcome => {
                let call = Unanswered {
                    request: take(request),
                    pending,
                    outcome,
                    deadline: deadline(),
                };
                ControlFlow::Break(self.suspend(call, timing))
            }
        }
    }

    /// Makes one attempt to decide a request, and admits it after a panic. Only with `pending` can
    /// the request take slots or be parked.
    #[inline(never)]
    fn attempt(
        &self,
        request: &RateLimitRequest,
        pending: Option<&mut Pending>,
    ) -> Outcome<Answer> {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let limiter = self.limiter();
            limiter.attempt(|attempt, responder| self.decide(attempt, responder, request, pending))
        }));
        outcome.unwrap_or_else(|_panic| without_rules(self.admit(request.descriptors.len())))
    }

    #[inline(always)]
    fn decide(
        &self,
        attempt: Attempt<'_, '_>,
        responder: &Responder,
        request: &RateLimitRequest,
        mut pending: Option<&mut Pending>,
    ) -> Outcome<Answer> {
        let limiter = self.limiter();
        let descriptors = &request.descriptors;
        // A resumed request is translated again, and must not be counted twice.
        let is_first = pending.as_ref().is_none_or(|pending| !pending.is_resumed());
        if is_first {
            limiter.tally().descriptors.add(descriptors.len() as u64);
        }
        // With too many descriptors, the response has no statuses, so that it stays small.
        if descriptors.len() > DESCRIPTORS_MAX as usize {
            return without_rules(self.deny_too_large(responder, 0));
        }
        if bytes_of(descriptors) > responder.bounds.max_descriptor_bytes {
            return without_rules(self.deny_too_large(responder, descriptors.len()));
        }
        let fail_open = |cause| {
            if is_first {
                self.fail_open(cause);
            }
        };
        let formatter = &limiter.samples().formatter;
        let mut outcome = match &self.terms {
            Some(terms) => terms.decide(attempt, responder, request, pending.as_deref_mut()),
            None => responder.with_call(request, self.caller, fail_open, |call| {
                attempt.decide(call, pending.as_deref_mut(), |findings| {
                    responder.answer(request, findings, formatter)
                })
            }),
        };
        if let (Outcome::Decided(verdict), Some(pending)) = (&mut outcome, pending)
            && !verdict.is_partial
        {
            let answer = &mut verdict.response;
            if let Some(queued) = pending.queued() {
                responder.report_queue(queued, &mut answer.response);
            }
            if let Some(held) = pending.take_held() {
                leases::keep(limiter, self.caller, held, answer);
            }
        }
        outcome
    }

    /// Takes back a slot whose id never reached the caller, at no cost.
    pub(crate) fn revoke(&self, id: LeaseId) {
        self.limiter().engine().end_own_lease(id, Some(0));
    }

    /// Counts a request or a descriptor that could not be limited, and logs a throttled warning.
    fn fail_open(&self, cause: Cause) {
        self.limiter().engine().warnings.fail_open(cause, 1);
    }

    /// Rejects a request without a domain or descriptors. That counts as failing open, since Envoy
    /// admits a request whose call has failed.
    #[inline]
    fn validate(&self, request: &RateLimitRequest) -> Result<(), &'static str> {
        if request.domain.is_empty() {
            self.fail_open(Cause::NoDomain);
            return Err("the request has no domain");
        }
        if request.descriptors.is_empty() {
            self.fail_open(Cause::NoDescriptors);
            return Err("the request has no descriptors");
        }
        Ok(())
    }

    /// The response after a panic.
    #[cold]
    fn admit(&self, descriptors: usize) -> RateLimitResponse {
        self.fail_open(Cause::Internal);
        uniform(Code::Ok, descriptors)
    }

    /// Denies a request that is too large to evaluate, with that many statuses.
    #[cold]
    fn deny_too_large(&self, responder: &Responder, statuses: usize) -> RateLimitResponse {
        self.fail_open(Cause::TooLarge);
        self.limiter().tally().denied.add(1);
        responder.too_large(statuses)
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
        if let Some(traces) = self.traces() {
            traces.begin(metadata).refuse("the message is too large");
        }
        if Self::is_envoy(metadata) {
            // The message was not decoded, so the response has no status for any descriptor.
            return Ok(self.deny_too_large(self.limiter().policy().responder(), 0));
        }
        self.fail_open(Cause::TooLarge);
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
