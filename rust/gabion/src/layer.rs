//! A `tower` middleware that rate-limits HTTP requests.

use std::future::{ready, Future};
use std::pin::Pin;
use std::task::{Context, Poll};

use gabion_admit::headers::Families;
use http::header::{HeaderMap, HeaderName, HeaderValue, HOST};
use http::request::Parts;
use http::uri::Authority;
use http::{Request, Response, StatusCode};
use tower_layer::Layer;
use tower_service::Service;

use crate::limiter::{entries, Decision, Limiter};

type Attributes = Vec<(&'static str, Vec<u8>)>;

/// Answers requests over a limit with 429, and adds rate-limit headers to responses.
///
/// ```
/// use axum::{routing::get, Router};
/// use gabion::{Limiter, RateLimitLayer};
///
/// let layer = RateLimitLayer::new(Limiter::per_key("100r/m")?, |request| {
///     let key = request.headers.get("x-api-key");
///     [("key", key.map_or(Vec::new(), |key| key.as_bytes().to_vec()))]
/// });
/// let app: Router = Router::new().route("/", get("hello")).layer(layer);
/// # Ok::<(), gabion::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct RateLimitLayer<F> {
    limiter: Limiter,
    attributes: F,
    families: Families,
}

impl<F> RateLimitLayer<F> {
    /// `attributes` returns the names and values for [`Limiter::check`]. `match: request` rules
    /// also see `method`, `path`, `host` and `forwarded`, unless it returns those itself.
    pub fn new<A>(limiter: Limiter, attributes: F) -> Self
    where
        F: Fn(&Parts) -> A,
    {
        RateLimitLayer {
            limiter,
            attributes,
            families: Families::ALL,
        }
    }

    /// Selects the response headers. All are sent by default.
    #[must_use]
    pub fn headers(self, families: Families) -> Self {
        RateLimitLayer { families, ..self }
    }
}

impl<S, F: Clone> Layer<S> for RateLimitLayer<F> {
    type Service = RateLimit<S, F>;

    fn layer(&self, inner: S) -> Self::Service {
        RateLimit {
            inner,
            layer: self.clone(),
        }
    }
}

/// The service that [`RateLimitLayer`] makes.
#[derive(Clone, Debug)]
pub struct RateLimit<S, F> {
    inner: S,
    layer: RateLimitLayer<F>,
}

impl<S, F, A, V, In, Out> Service<Request<In>> for RateLimit<S, F>
where
    S: Service<
        Request<In>,
        Response = Response<Out>,
        Future: Send + 'static,
        Error: Send + 'static,
    >,
    F: Fn(&Parts) -> A,
    A: IntoIterator<Item = (&'static str, V)>,
    V: AsRef<[u8]>,
    Out: From<String> + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let ((parts, body), limiter) = (request.into_parts(), &self.layer.limiter);
        let own = (self.layer.attributes)(&parts).into_iter();
        let mut all: Attributes = own
            .map(|(key, value)| (key, value.as_ref().to_vec()))
            .collect();
        let own = all.len();
        all.extend(standard_attributes(&parts));
        let decision = limiter.decide(&entries(&all), own, 1);
        let mut headers = HeaderMap::new();
        decision.headers(self.layer.families, |name, value| {
            insert(&mut headers, name, value)
        });
        if !decision.is_allowed() {
            return Box::pin(ready(Ok(rejection(&decision, headers))));
        }
        let late = decision.charges_response().then(|| (limiter.clone(), all));
        let response = self.inner.call(Request::from_parts(parts, body));
        Box::pin(async move {
            let mut response = response.await?;
            if let Some((limiter, attributes)) = late {
                limiter.charge_response(&attributes, response.status().as_u16());
            }
            response.headers_mut().extend(headers);
            Ok(response)
        })
    }
}

fn standard_attributes(parts: &Parts) -> [(&'static str, Vec<u8>); 4] {
    let header = || Authority::try_from(parts.headers.get(HOST)?.as_bytes()).ok();
    let authority = parts.uri.authority().cloned().or_else(header);
    let host = authority
        .as_ref()
        .map_or("", Authority::host)
        .trim_end_matches('.');
    let forwarded = parts
        .headers
        .get_all("x-forwarded-for")
        .iter()
        .map(HeaderValue::as_bytes);
    [
        ("method", parts.method.as_str().into()),
        ("path", decoded(parts.uri.path().as_bytes())),
        ("host", host.to_ascii_lowercase().into()),
        ("forwarded", Vec::from_iter(forwarded).join(&b',')),
    ]
}

/// Decodes percent-escapes, so that respelling a path does not evade a rule. Delimiters stay
/// encoded, because routers do not split on them.
fn decoded(mut path: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(path.len());
    while let [first, rest @ ..] = path {
        let digit = |at: usize| char::from(*rest.get(at)?).to_digit(16);
        let escaped = || u8::try_from(digit(0)? * 16 + digit(1)?).ok();
        let byte = (*first == b'%').then(escaped).flatten();
        match byte {
            Some(b'/' | b'?' | b'#') => out.extend(path[..3].to_ascii_uppercase()),
            byte => out.push(byte.unwrap_or(*first)),
        }
        path = if byte.is_some() { &rest[2..] } else { rest };
    }
    out
}

fn rejection<B: From<String>>(decision: &Decision<'_>, mut headers: HeaderMap) -> Response<B> {
    let mut body = String::new();
    if let Some(denial) = decision.denial() {
        for (name, value) in &denial.headers {
            insert(&mut headers, name, value.as_bytes());
        }
        if let Some(text) = &denial.body {
            body.clone_from(text);
            let content_type = denial.content_type.as_deref().unwrap_or("text/plain");
            insert(&mut headers, "content-type", content_type.as_bytes());
        }
    }
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    *response.headers_mut() = headers;
    response
}

/// Names and values were validated with the policy.
fn insert(headers: &mut HeaderMap, name: &str, value: &[u8]) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value)) {
        headers.insert(name, value);
    }
}
