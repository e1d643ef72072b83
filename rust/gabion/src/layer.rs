//! A `tower` middleware that rate-limits HTTP requests with a `Limiter`.
//!
//! The layer decides a request in `call`, and answers a denial itself. Otherwise it calls the inner
//! service, and returns a future that waits before it polls the service's future, if a rule
//! requires that. After a queue or an owner's answer, the request is decided again and may still be
//! denied.

mod admin;
mod attributes;
mod body;
mod headers;
mod request;

use std::fmt;
use std::future::{Future, ready};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Once};
use std::task::{Context, Poll};

use gabion_admit::headers::Families;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use smallvec::SmallVec;
use tower_layer::Layer;
use tower_service::Service;

pub use crate::http_request::peer_ip;
pub use admin::AdminService;
use body::FromString;
pub use body::ResponseBody;
use headers::insert;
pub use request::QueueTime;
use request::{Passed, Settings};

use crate::http_request::is_grpc;
use crate::limiter::{Decision, Limiter};
use gabion_pipeline::Entry;

type BoxFuture<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;
/// Makes the response to a denied request.
type Handler = dyn Fn(&Decision<'_>, &Parts) -> Response<String> + Send + Sync;
/// The type of the function with which `per_peer` reads a request's one attribute.
type PeerKey = fn(&Parts) -> Option<(&'static str, String)>;

/// Answers requests over a limit with 429, or gRPC calls with `RESOURCE_EXHAUSTED`, and adds
/// rate-limit headers to responses. `M` is inferred from the service's [`ResponseBody`].
///
/// A request holds its `concurrency` slots until its response's body is dropped. Rules with
/// `charge` see a failed gRPC call as the corresponding HTTP status, such as 401.
///
/// A request that waits, for a `delay`, in a `queue` or for the owner of an exact key, is passed to
/// the service's `call` at once, and its future is polled afterwards or dropped. axum and tonic do
/// nothing until then. Put a service that starts work in `call`, such as tower's `Buffer`, outside
/// this layer.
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
#[derive(Clone)]
pub struct RateLimitLayer<F, M = FromString> {
    settings: Settings,
    /// Gives the named values of a request that rules count by.
    attributes: F,
    /// A marker that selects the implementation of `ResponseBody`.
    body: PhantomData<M>,
}

impl<F, M> RateLimitLayer<F, M> {
    /// `attributes` returns the names and values for [`Limiter::check`]. `match: request` rules
    /// also see `method`, `path`, `host`, `peer` and `forwarded`, unless it returns those itself.
    pub fn new<A>(limiter: Limiter, attributes: F) -> Self
    where
        F: Fn(&Parts) -> A,
    {
        RateLimitLayer {
            settings: Settings {
                limiter,
                families: Families::ALL,
                on_denied: Arc::new(rejection),
            },
            attributes,
            body: PhantomData,
        }
    }

    /// Selects the response headers. All are sent by default.
    #[must_use]
    pub fn headers(mut self, families: Families) -> Self {
        self.settings.families = families;
        self
    }

    /// Makes the whole response to a denied request, including its status and any `grpc-status`.
    /// The rule's own response is in [`Decision::denial`]. Missing rate-limit headers are added.
    #[must_use]
    pub fn on_denied(
        mut self,
        handler: impl Fn(&Decision<'_>, &Parts) -> Response<String> + Send + Sync + 'static,
    ) -> Self {
        self.settings.on_denied = Arc::new(handler);
        self
    }
}

impl<M> RateLimitLayer<PeerKey, M> {
    /// Uses the client's [address](peer_ip) as the `key` of [`Limiter::per_key`]. Requests without
    /// an address are allowed, and the first is logged.
    pub fn per_peer(limiter: Limiter) -> Self {
        Self::new(limiter, |parts| {
            static WARNED: Once = Once::new();
            let peer = peer_ip(parts);
            if peer.is_none() {
                let remedy = "serve with axum's into_make_service_with_connect_info, or enable \
                              gabion's tonic-server feature";
                let event = "no_peer_address";
                WARNED.call_once(|| tracing::warn!(event, "a request has no address; {remedy}"));
            }
            Some(("key", peer?.to_string()))
        })
    }
}

impl<F: fmt::Debug, M> fmt::Debug for RateLimitLayer<F, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimitLayer")
            .field("limiter", &self.settings.limiter)
            .field("attributes", &self.attributes)
            .finish_non_exhaustive()
    }
}

impl<S, F: Clone, M: Clone> Layer<S> for RateLimitLayer<F, M> {
    type Service = RateLimit<S, F, M>;

    fn layer(&self, inner: S) -> Self::Service {
        RateLimit {
            inner,
            layer: self.clone(),
        }
    }
}

/// The service that [`RateLimitLayer`] makes.
#[derive(Clone, Debug)]
pub struct RateLimit<S, F, M = FromString> {
    inner: S,
    layer: RateLimitLayer<F, M>,
}

impl<S, F, M, A, V, In, Out> Service<Request<In>> for RateLimit<S, F, M>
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
    Out: ResponseBody<M, Output: Send + 'static>,
{
    type Response = Response<Out::Output>;
    type Error = S::Error;
    type Future = BoxFuture<Self::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let (parts, body) = request.into_parts();
        let layer = &self.layer;
        let passed = {
            let mut attributes = SmallVec::<[(&str, V); 4]>::new();
            attributes.extend((layer.attributes)(&parts));
            let mut entries = SmallVec::<[Entry<'_>; 4]>::new();
            for (name, value) in &attributes {
                entries.push((name.as_bytes(), value.as_ref()));
            }
            layer.settings.check(&entries, &parts)
        };
        let passed = match passed {
            Ok(passed) => passed,
            Err(denial) => return Box::pin(ready(Ok(denial.map(Out::denied)))),
        };
        // The future cannot borrow the service, so the call is made now, even for a request that
        // must wait. Only the polling of its response is held back.
        let response = self.inner.call(Request::from_parts(parts, body));
        Box::pin(async move {
            let mut admitted = match passed {
                Passed::Admitted(admitted) => admitted,
                // A parked request must wait and be decided again. That wait is boxed, so that it
                // does not enlarge the future of every other request.
                Passed::Parked(parked) => match Box::pin(parked.wait()).await {
                    Ok(admitted) => admitted,
                    Err(denial) => return Ok(denial.map(Out::denied)),
                },
            };
            if let Some(delay) = admitted.delay {
                admitted.sleep(delay).await;
            }
            admitted.finish(response.await)
        })
    }
}

/// The default response to a denial. A gRPC call gets HTTP status 200 with `grpc-status` 8, which
/// is `RESOURCE_EXHAUSTED`.
fn rejection(decision: &Decision<'_>, request: &Parts) -> Response<String> {
    let mut response = Response::new(String::new());
    let denial = decision.denial();
    let headers = response.headers_mut();
    for (name, value) in denial.iter().flat_map(|denial| &denial.headers) {
        insert(headers, name, value.as_bytes());
    }
    let content_type = request.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    if let Some(grpc) = content_type.filter(|kind| is_grpc(kind)) {
        insert(headers, "content-type", grpc);
        insert(headers, "grpc-status", b"8");
        insert(headers, "grpc-message", b"rate limit exceeded");
        return response;
    }
    if let Some((denial, text)) = denial.and_then(|denial| Some((denial, denial.body.clone()?))) {
        let content_type = denial.content_type.as_deref().unwrap_or("text/plain");
        insert(headers, "content-type", content_type.as_bytes());
        *response.body_mut() = text;
    }
    let status = denial.and_then(|denial| StatusCode::from_u16(denial.status?).ok());
    *response.status_mut() = status.unwrap_or(StatusCode::TOO_MANY_REQUESTS);
    response
}
