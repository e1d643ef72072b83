//! The forward-auth endpoint: a proxy describes a request in headers, and gets 200 or a rejection.
//!
//! Proxies such as Traefik and Caddy make this call before they forward a request, and return a
//! rejection to their client. `request` translates the headers into a protobuf request, which the
//! same service decides as for gRPC. A call that is refused here gets 403, 422 or 500.
//! `reject_status` cannot be one of those, so a proxy can tell a failure from a rejection.
//!
//! A call's own method, path and body are ignored, since proxies let clients influence them.

mod connection;
mod request;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::answer::Answer;
use crate::config::ForwardAuth;
use crate::http_port::{self, Refusals};
use crate::member::Member;
use crate::protocol::{Code, RateLimitResponse};
use crate::service::Service;
use crate::{json, metadata};
pub(crate) use connection::serve;
use gabion::remote::Caller;
use gabion_pipeline::stats::Cause;
pub(crate) use request::select;

/// What all connections share.
struct Endpoint {
    member: Arc<Member>,
    service: Service,
    refusals: Refusals,
}

impl Endpoint {
    fn new(member: Arc<Member>) -> Self {
        Self {
            service: member.service().for_caller(Caller::ForwardAuth),
            refusals: Refusals::new(Arc::clone(&member), "forward_auth_refused", "forward-auth"),
            member,
        }
    }

    /// Answers one call. A `peer` on a Unix socket has no address; the file's mode admits it.
    async fn answer(&self, peer: Option<SocketAddr>, call: Request<()>) -> Response {
        let headers = call.headers();
        // A client could make the proxy call this path, in order to get a 200. The proxy would then
        // add `X-Forwarded-For`, so only a call without that header is a health check.
        if call.uri().path() == "/healthcheck" && !headers.contains_key(request::FORWARDED_FOR) {
            return json::health_of(&self.member);
        }
        // The settings are read for each call, since a reload can change them.
        let Some(settings) = self
            .member
            .limiter()
            .policy()
            .responder()
            .forward_auth
            .clone()
        else {
            let why = "a reload removed forward_auth; restore it, or restart to close the port";
            return self.refuse(
                peer,
                StatusCode::INTERNAL_SERVER_ERROR,
                Cause::NoDomain,
                why,
            );
        };
        if peer.is_some_and(|peer| !settings.trusted_proxies.contains(peer.ip())) {
            let why = "the caller is not in forward_auth.trusted_proxies";
            return self.refuse(peer, StatusCode::FORBIDDEN, Cause::UntrustedForwarded, why);
        }
        let span = self.service.trace("forward auth", headers);
        let answer = match request::translate(&settings, headers) {
            Ok(request) => {
                let deadline = http_port::deadline(headers);
                self.service.decide_async(request, deadline, span).await
            }
            Err(why) => {
                if let Some(span) = span {
                    span.refuse(why);
                }
                Err(why)
            }
        };
        match answer {
            Ok(answer) => response(&settings, answer),
            Err(why) => self.refuse(
                peer,
                StatusCode::UNPROCESSABLE_ENTITY,
                Cause::NoDescriptors,
                why,
            ),
        }
    }

    /// Reports a call that gets no verdict, and tells the caller why. `cause` is its label in the
    /// metrics, which all ports share: `NoDomain` stands for missing settings here, and
    /// `NoDescriptors` for any call that yields no valid request.
    fn refuse(
        &self,
        peer: Option<SocketAddr>,
        status: StatusCode,
        cause: Cause,
        why: &str,
    ) -> Response {
        self.refusals.report(cause, peer, why);
        (status, format!("{why}\n")).into_response()
    }
}

/// 200 or the rejection, with the headers and the body of the protobuf response.
fn response(settings: &ForwardAuth, answer: Answer) -> Response {
    let status = settings.status_of_denial(answer.denial_status);
    let answer = answer.response;
    let mut headers = axum::http::HeaderMap::from_iter(json::headers_of(&answer));
    if answer.overall_code() != Code::OverLimit {
        return headers.into_response();
    }
    // `Retry-After` has only whole seconds, so the exact wait is added if the metadata has it.
    if headers.contains_key(header::RETRY_AFTER)
        && let Some(wait_ms) = retry_after_ms(&answer)
    {
        headers.insert("retry-after-ms", wait_ms);
    }
    let plain = HeaderValue::from_static("text/plain");
    headers.entry(header::CONTENT_TYPE).or_insert(plain);
    (status, headers, Body::from(answer.raw_body)).into_response()
}

fn retry_after_ms(answer: &RateLimitResponse) -> Option<HeaderValue> {
    let wait_ms = metadata::retry_after_ms(answer.dynamic_metadata.as_ref()?)?;
    wait_ms.to_string().try_into().ok()
}
