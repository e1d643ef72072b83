//! Builds what the filter sends to a client: the rate-limit headers, or a whole denial.

use std::borrow::Cow;

use gabion::http_request::is_grpc;
use gabion::proxy::{Figures, Member};
use gabion::{Decision, Families};

use crate::ffi::{Headers, HostStream};

/// The header that marks a denial.
const RATE_LIMITED: &str = "x-envoy-ratelimited";

/// The response to a denied request. It borrows nothing from the stream or its filter, because
/// Envoy may destroy the stream while it sends the response.
pub(crate) struct Rejection {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(Cow<'static, str>, Vec<u8>)>,
    pub(crate) body: String,
}

/// The rate-limit headers that an admitted request's response gets.
#[derive(Clone, Copy)]
pub(crate) struct LimitHeaders {
    figures: Figures,
    families: Families,
}

impl LimitHeaders {
    /// `None` if no rule has applied, or only dry runs, since there are then no figures to report.
    #[inline(always)]
    pub(crate) fn of(decision: &Decision<'_>, families: Families) -> Option<Self> {
        let figures = decision.figures()?;
        Some(LimitHeaders { figures, families })
    }

    /// Adds the headers to the response, unless another limiter, such as a later filter or the
    /// upstream, has denied the request. The headers of that denial describe its own limit, and
    /// must stay.
    #[inline(never)]
    pub(crate) fn add(&self, member: &Member, host: &mut HostStream<'_>) {
        // Most responses have no header about limits, so there is nothing to check or replace.
        let are_new = host.response_lacks(is_about_limits);
        if are_new || !self.is_denial(member, host) {
            member.headers_of(&self.figures, self.families, |name, value| {
                host.set_response_header(name, value, are_new);
            });
        }
    }

    /// Whether a response is marked as a denial, or is a 429 that has one of these headers already.
    #[cold]
    fn is_denial(&self, member: &Member, host: &HostStream<'_>) -> bool {
        let has = |name| host.header(Headers::Response, name).is_some();
        let mut has_any = false;
        if host.header(Headers::Response, ":status") == Some(b"429") {
            member.headers_of(&self.figures, self.families, |name, _| has_any |= has(name));
        }
        has_any || has(RATE_LIMITED)
    }
}

/// True for the header that marks a denial, and for every header that an admitted request can get.
#[inline(always)]
fn is_about_limits(name: &[u8]) -> bool {
    let rest = name.strip_prefix(b"x-").unwrap_or(name);
    rest.starts_with(b"ratelimit") || name == RATE_LIMITED.as_bytes()
}

/// Builds the response to a denied request. The denying rule may have a denial of its own, with
/// a status, further headers and a body. `families` is `None` for no rate-limit headers.
pub(crate) fn rejection(
    host: &HostStream<'_>,
    decision: &Decision<'_>,
    status: u16,
    families: Option<Families>,
) -> Rejection {
    let denial = decision.denial();
    let mut headers = Vec::new();
    decision.headers(families.unwrap_or(Families::NONE), |name, value| {
        headers.push((name.into(), value.to_vec()));
    });
    let of_rule = denial.iter().flat_map(|denial| &denial.headers);
    headers.extend(of_rule.map(|(name, value)| (name.clone().into(), value.clone().into_bytes())));
    // An Envoy in front of this one does not retry a response that has this header.
    headers.push((RATE_LIMITED.into(), "true".into()));
    // A gRPC client reads the outcome from `grpc-status`, so it does not get the rule's content
    // type.
    let content_type = host.header(Headers::Request, "content-type");
    if content_type.is_some_and(is_grpc) {
        // 8 is `RESOURCE_EXHAUSTED`.
        headers.push(("grpc-status".into(), "8".into()));
    } else if let Some(kind) = denial.and_then(|denial| denial.content_type.clone()) {
        headers.push(("content-type".into(), kind.into_bytes()));
    }
    let body = denial.and_then(|denial| denial.body.clone());
    Rejection {
        status: denial.and_then(|denial| denial.status).unwrap_or(status),
        headers,
        body: body.unwrap_or_default(),
    }
}
