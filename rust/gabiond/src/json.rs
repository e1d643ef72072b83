//! The HTTP interface for programs without gRPC: `POST /json` and `GET /healthcheck`.
//!
//! Messages use protobuf's JSON mapping, and the same service decides them as gRPC calls. The
//! status codes are those of envoyproxy/ratelimit: 200, 429 when over a limit, and 400 for an
//! invalid request.

mod connection;
mod delivery;
mod request;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest as _, Request, State as Shared};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};

use crate::explain::fits_rule;
use crate::http_port::Refusals;
use crate::leases::lease_of;
use crate::member::Member;
use crate::net::OpenCalls;
use crate::protocol::{Code, RateLimitRequest, RateLimitResponse, envoy_descriptors};
use crate::responder::Limiter;
use crate::service::Service;
pub(crate) use connection::serve;
use gabion_admin::instance::State;
use gabion_pipeline::stats::Cause;

const RESPONSE: &str = "envoy.service.ratelimit.v3.RateLimitResponse";

/// The connection of a call.
#[derive(Clone)]
struct Caller {
    /// `None` on a Unix socket.
    address: Option<SocketAddr>,
    /// The calls that wait for an answer, during which the connection is not idle.
    calls: OpenCalls,
    /// The leases in answers that have not been written yet.
    unsent: delivery::Unsent,
}

/// Absent if another server runs the [`router`].
type Peer = Option<Extension<Caller>>;

/// What all connections share.
struct Endpoint {
    member: Arc<Member>,
    service: Service,
    refusals: Refusals,
}

impl Endpoint {
    fn new(member: Arc<Member>) -> Arc<Self> {
        let refusals = Refusals::new(Arc::clone(&member), "json_refused", "JSON");
        let service = member.service().for_caller(gabion::remote::Caller::Program);
        Arc::new(Self {
            member,
            service,
            refusals,
        })
    }

    fn report(&self, cause: Cause, peer: Peer, why: &str) {
        let address = peer.and_then(|peer| peer.address);
        self.refusals.report(cause, address, why);
    }
}

fn routes(endpoint: Arc<Endpoint>, body_bytes: usize) -> Router {
    Router::new()
        .route("/json", post(decide).fallback(wrong_method))
        .route("/healthcheck", get(health))
        .fallback(wrong_path)
        .layer(DefaultBodyLimit::max(body_bytes))
        .with_state(endpoint)
}

async fn wrong_method(Shared(endpoint): Shared<Arc<Endpoint>>, peer: Peer) -> StatusCode {
    endpoint.report(Cause::NoDescriptors, peer, "its method is not POST");
    StatusCode::METHOD_NOT_ALLOWED
}

/// Only a POST is reported. Other methods are probes of load balancers, and no calls.
async fn wrong_path(
    Shared(endpoint): Shared<Arc<Endpoint>>,
    method: Method,
    peer: Peer,
) -> StatusCode {
    if method == Method::POST {
        endpoint.report(Cause::NoDescriptors, peer, "its path is not /json");
    }
    StatusCode::NOT_FOUND
}

async fn health(Shared(endpoint): Shared<Arc<Endpoint>>) -> Response {
    health_of(&endpoint.member)
}

/// 200 if the member is ready, and otherwise 500.
pub(crate) fn health_of(member: &Member) -> Response {
    match member.state() {
        State::Ready => "OK".into_response(),
        State::Starting | State::Draining => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// A call whose body holds no request.
struct Unreadable {
    /// Its label in the metrics. `NoDescriptors` covers every call without a valid request.
    cause: Cause,
    /// For the operator. Only the caller's `response` may quote the body.
    why: &'static str,
    response: Response,
}

async fn read(call: Request, limiter: &Limiter) -> Result<RateLimitRequest, Unreadable> {
    let body = Bytes::from_request(call, &()).await.map_err(|unread| {
        let (cause, why) = if unread.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let why = "its body is too large; raise server.max_request_bytes";
            (Cause::TooLarge, why)
        } else {
            (Cause::NoDescriptors, "its body is incomplete")
        };
        Unreadable {
            cause,
            why,
            response: unread.into_response(),
        }
    })?;
    // The reader asks the rules whether an entry whose value is null may be left out.
    let request = request::read(&body, |domain, descriptor| {
        fits_rule(limiter, domain, descriptor)
    });
    request.map_err(|error| Unreadable {
        cause: Cause::NoDescriptors,
        why: if error.is_data() {
            "its body has an unknown field or a value of the wrong type; the response names it"
        } else {
            "its body is not JSON"
        },
        response: bad_request(&error.to_string()),
    })
}

async fn decide(Shared(endpoint): Shared<Arc<Endpoint>>, peer: Peer, call: Request) -> Response {
    let service = &endpoint.service;
    let span = service.trace("POST /json", call.headers());
    let request = match read(call, endpoint.member.limiter()).await {
        Ok(request) => request,
        Err(unreadable) => {
            if let Some(span) = span {
                span.refuse(unreadable.why);
            }
            endpoint.report(unreadable.cause, peer, unreadable.why);
            return unreadable.response;
        }
    };
    // The connection must not be closed as idle while the call waits.
    let _open = peer.as_ref().map(|peer| peer.calls.open());
    match service.decide_async(request, span).await {
        // An answer that hands out a slot is followed until it is written, so that the slot can be
        // taken back if the caller has left.
        Ok(answer) => http_response(&answer).map(|body| match (&peer, lease_of(&answer)) {
            (Some(peer), Some(id)) => peer.unsent.track(id, body, service),
            _ => body,
        }),
        Err(why) => bad_request(why), // the service has reported it
    }
}

fn bad_request(why: &str) -> Response {
    (StatusCode::BAD_REQUEST, format!("Bad Request: {why}\n")).into_response()
}

fn http_response(answer: &RateLimitResponse) -> Response {
    let status = match answer.overall_code() {
        Code::OverLimit => StatusCode::TOO_MANY_REQUESTS,
        Code::Ok => StatusCode::OK,
        Code::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
    };
    match json_of(answer) {
        Some(text) => {
            let form = [(header::CONTENT_TYPE, "application/json")];
            // A rule's `content-` headers describe its `raw_body`, not this JSON.
            let own = headers_of(answer).filter(|(name, _)| !name.as_str().starts_with("content-"));
            (status, HeaderMap::from_iter(own), form, text).into_response()
        }
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// The headers that a response asks the proxy to send.
pub(crate) fn headers_of(
    answer: &RateLimitResponse,
) -> impl Iterator<Item = (HeaderName, HeaderValue)> + '_ {
    answer.response_headers_to_add.iter().filter_map(|header| {
        let name = HeaderName::from_bytes(&header.key).ok()?;
        Some((name, HeaderValue::from_bytes(&header.value).ok()?))
    })
}

/// The protocol's message descriptors, with text fields typed as strings.
fn pool() -> Option<&'static DescriptorPool> {
    static POOL: OnceLock<Option<DescriptorPool>> = OnceLock::new();
    POOL.get_or_init(|| DescriptorPool::from_file_descriptor_set(envoy_descriptors()?).ok())
        .as_ref()
}

fn message(name: &str) -> Option<MessageDescriptor> {
    pool()?.get_message_by_name(name)
}

/// The response in protobuf's JSON mapping, which only a dynamic message can produce.
fn json_of(answer: &RateLimitResponse) -> Option<String> {
    let bytes = answer.encode_to_vec();
    let answer = DynamicMessage::decode(message(RESPONSE)?, bytes.as_slice()).ok()?;
    serde_json::to_string(&answer).ok()
}
