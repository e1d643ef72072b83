//! The HTTP interface for programs without gRPC: `POST /json`, the [calls of
//! applications](crate::requests), and `GET /healthcheck`.
//!
//! The messages of `/json` use protobuf's JSON mapping, and the same service decides them as gRPC
//! calls. The status codes are those of envoyproxy/ratelimit: 200, 429 when over a limit, and 400
//! for an invalid request.

mod connection;
mod delivery;
mod lines;
mod request;
mod response;
pub(crate) mod value;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use gabion::in_flight::LeaseId;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;

use crate::explain::fits_rule;
use crate::http_port::{self, Refusals};
use crate::leases::lease_of;
use crate::member::Member;
use crate::net::OpenCalls;
use crate::protocol::{Code, RateLimitResponse};
use crate::requests::{Requests, Route};
use crate::service::Service;
use crate::traces;
pub(crate) use connection::serve;
use gabion_admin::instance::State;
use gabion_pipeline::stats::Cause;

const TOO_LARGE: &str = "its body is too large; raise server.max_request_bytes";

/// The connection of a call.
struct Caller {
    /// `None` on a Unix socket.
    address: Option<SocketAddr>,
    /// The calls that wait for an answer, during which the connection is not idle.
    calls: OpenCalls,
    /// The leases in answers that have not been written yet.
    unsent: delivery::Unsent,
}

/// What all connections share.
struct Endpoint {
    member: Arc<Member>,
    service: Service,
    requests: Requests,
    refusals: Refusals,
    body_bytes_max: usize,
}

impl Endpoint {
    fn new(member: Arc<Member>, body_bytes_max: usize) -> Self {
        Self {
            service: member.service().for_caller(gabion::remote::Caller::Program),
            requests: Requests::new(Arc::clone(&member)),
            refusals: Refusals::new(Arc::clone(&member), "json_refused", "JSON"),
            member,
            body_bytes_max,
        }
    }

    async fn answer(&self, caller: &Caller, head: &Parts, body: Incoming) -> Response {
        let path = head.uri.path();
        // With a query, these paths are the admin API's, and a command has come to the wrong port.
        let is_command = head.uri.query().is_some() && matches!(path, "/usage" | "/reset");
        let route = if is_command { None } else { Route::of(path) };
        let is_call = path == "/json" || route.is_some();
        // `NoDescriptors` covers every call without a valid request.
        let refuse = |status: StatusCode, why| {
            let refusals = &self.refusals;
            refusals.report(Cause::NoDescriptors, caller.address, why);
            status.into_response()
        };
        match head.method {
            Method::GET | Method::HEAD if path == "/healthcheck" => return health_of(&self.member),
            _ if path == "/healthcheck" => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
            Method::POST if is_call => {}
            Method::POST => {
                return refuse(StatusCode::NOT_FOUND, "its path is not /json or /check");
            }
            _ if is_call => {
                return refuse(StatusCode::METHOD_NOT_ALLOWED, "its method is not POST");
            }
            // These are probes of load balancers, and no calls.
            _ => return StatusCode::NOT_FOUND.into_response(),
        }
        let name = route.map_or("POST /json", Route::span_name);
        let span = self.service.trace(name, &head.headers);
        let body = match Limited::new(body, self.body_bytes_max).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                self.refuse(caller, span, Cause::TooLarge, TOO_LARGE);
                return (StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE).into_response();
            }
            Err(_) => {
                let why = "its body is incomplete";
                self.refuse(caller, span, Cause::NoDescriptors, why);
                return bad_request(why);
            }
        };
        // The connection must not be closed as idle while the call waits.
        let _open = caller.calls.open();
        let Some(route) = route else {
            return self.decide(caller, &head.headers, &body, span).await;
        };
        let reply = self.requests.answer(route, &body, head, span).await;
        if let Some(why) = reply.refusal {
            self.refuse(caller, None, Cause::NoDescriptors, why);
        }
        self.json_response(caller, reply.status, reply.body, reply.lease)
    }

    /// Reports a call that gets no verdict. Only the caller's response may quote the call.
    #[cold]
    fn refuse(&self, caller: &Caller, span: Option<traces::Call>, cause: Cause, why: &'static str) {
        if let Some(span) = span {
            span.refuse(why);
        }
        self.refusals.report(cause, caller.address, why);
    }

    /// Answers `POST /json`.
    async fn decide(
        &self,
        caller: &Caller,
        headers: &HeaderMap,
        body: &Bytes,
        span: Option<traces::Call>,
    ) -> Response {
        // The reader asks the rules whether an entry whose value is null may be left out.
        let request = request::read(body, |domain, descriptor| {
            fits_rule(self.member.limiter(), domain, descriptor)
        });
        let request = match request {
            Ok(request) => request,
            Err(error) => {
                self.refuse(caller, span, Cause::NoDescriptors, why_unreadable(&error));
                return bad_request(&error.to_string());
            }
        };
        let deadline = http_port::deadline(headers);
        let answer = match self.service.decide_async(request, deadline, span).await {
            Ok(answer) => answer.response,
            Err(why) => return bad_request(why), // the service has reported it
        };
        let status = match answer.overall_code() {
            Code::OverLimit => StatusCode::TOO_MANY_REQUESTS,
            Code::Ok => StatusCode::OK,
            Code::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let text = response::write(&answer);
        let mut response = self.json_response(caller, status, text, lease_of(&answer));
        // A rule's `content-` headers describe its `raw_body`, not this JSON.
        let own = headers_of(&answer).filter(|(name, _)| !name.as_str().starts_with("content-"));
        response.headers_mut().extend(own);
        response
    }

    /// An answer that hands out a slot is followed until it is written, so that the slot can be
    /// taken back if the caller has left.
    fn json_response(
        &self,
        caller: &Caller,
        status: StatusCode,
        text: Vec<u8>,
        lease: Option<LeaseId>,
    ) -> Response {
        let mut body = Body::from(text);
        if let Some(id) = lease {
            body = caller.unsent.track(id, body, &self.service);
        }
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let form = HeaderValue::from_static("application/json");
        let headers = response.headers_mut();
        headers.reserve(8);
        headers.insert(header::CONTENT_TYPE, form);
        response
    }
}

/// 200 if the member is ready, and otherwise 500.
pub(crate) fn health_of(member: &Member) -> Response {
    match member.state() {
        State::Ready => "OK".into_response(),
        State::Starting | State::Draining => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// What the operator is told of a body that holds no call.
pub(crate) fn why_unreadable(error: &serde_json::Error) -> &'static str {
    if error.is_data() {
        "its body has an unknown field or a value of the wrong type; the response names it"
    } else {
        "its body is not JSON"
    }
}

fn bad_request(why: &str) -> Response {
    (StatusCode::BAD_REQUEST, format!("Bad Request: {why}\n")).into_response()
}

/// The headers that a response asks the proxy to send.
pub(crate) fn headers_of(
    answer: &RateLimitResponse,
) -> impl Iterator<Item = (HeaderName, HeaderValue)> + '_ {
    answer.response_headers_to_add.iter().filter_map(|header| {
        let name = HeaderName::from_bytes(&header.key).ok()?;
        let value = HeaderValue::from_maybe_shared(header.value.clone()).ok()?;
        Some((name, value))
    })
}
