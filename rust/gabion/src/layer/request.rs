//! One request's way through the layer: its decision, any wait, and its response.

use std::sync::Arc;
use std::time::Duration;

use gabion_admit::headers::Families;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response};

use super::{insert, Attributes, Handler, ResponseBody};
use crate::internal::http::outcome;
use crate::limiter::admission::OwnedRequest;
use crate::limiter::{entries, All, Attributes as Descriptor, Decision, Guard, Limiter, Open};

/// The settings of a layer that do not depend on its types.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) limiter: Limiter,
    pub(super) families: Families,
    pub(super) on_denied: Arc<Handler>,
}

/// A request's attributes. Rules that match whole descriptors see only the first `own`.
pub(super) struct Described {
    pub(super) attributes: Attributes,
    pub(super) own: usize,
}

/// A request that local counts do not deny.
#[allow(clippy::large_enum_variant)] // boxing the common variant would allocate for every request
pub(super) enum Passed {
    Admitted(Admitted),
    Parked(Box<Parked>),
}

/// A request that needs grants from the owners of its keys.
pub(super) struct Parked {
    settings: Settings,
    request: Described,
    parts: Parts,
    open: Open,
}

/// What is left to do for an admitted request.
pub(super) struct Admitted {
    headers: HeaderMap,
    guard: Guard,
    pub(super) delay: Option<Duration>,
    remaining: Option<u32>,
    queue_time: Option<QueueTime>,
}

/// In the extensions of a response: how long its request waited in a rule's `queue`. It is absent
/// if the request did not have to wait, and zero if it would have under a dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueTime(pub Duration);

/// The response to a denied request.
type Denial = Box<Response<String>>;

/// What the headers of a response show, or `None` for a denial. Of stacked layers, the tightest
/// sets the headers.
#[derive(Clone)]
struct Remaining(Option<u32>);

/// The guards that a response's body cannot hold. They are dropped with its head.
#[derive(Clone, Default)]
struct Guards(Vec<Arc<Guard>>);

impl Settings {
    pub(super) fn check(&self, request: Described, parts: &Parts) -> Result<Passed, Denial> {
        let mut open = Open::default();
        let decision = self.decide(&request, &mut open);
        if !open.flight.is_parked() {
            let admitted = self.admit(&decision, request, parts, open);
            return admitted.map(Passed::Admitted);
        }
        Ok(Passed::Parked(Box::new(Parked {
            settings: self.clone(),
            request,
            parts: parts.clone(),
            open,
        })))
    }

    fn decide(&self, request: &Described, open: &mut Open) -> Decision<'_> {
        let all = &*entries(&request.attributes);
        let descriptor = Descriptor {
            domain: None,
            all: All::Listed(all),
            own: Some(&all[..request.own]),
        };
        self.limiter.0.decide_in(&[descriptor], 1, Some(open))
    }

    fn admit(
        &self,
        decision: &Decision<'_>,
        request: Described,
        parts: &Parts,
        open: Open,
    ) -> Result<Admitted, Denial> {
        let mut headers = HeaderMap::new();
        decision.headers(self.families, |name, value| {
            insert(&mut headers, name, value)
        });
        let queued = open.flight.queued();
        let queue_time = queued.map(|own| QueueTime(Duration::from_nanos(own.waited_ns)));
        if !decision.is_allowed() {
            let mut response = (self.on_denied)(decision, parts);
            headers.extend(response.headers_mut().drain());
            *response.headers_mut() = headers;
            response.extensions_mut().insert(Remaining(None));
            if let Some(time) = queue_time {
                response.extensions_mut().insert(time);
            }
            return Err(Box::new(response));
        }
        let guard = Guard::new(&self.limiter, open.flight, || {
            let owned = request.attributes.into_iter();
            OwnedRequest {
                domain: None,
                descriptors: vec![owned.map(|(key, value)| (key.into(), value)).collect()],
            }
        });
        Ok(Admitted {
            headers,
            guard,
            delay: decision.delay(),
            remaining: decision.remaining(),
            queue_time,
        })
    }
}

impl Parked {
    pub(super) async fn wait(mut self: Box<Self>) -> Result<Admitted, Denial> {
        let settings = &self.settings;
        loop {
            settings.limiter.0.wait(&mut self.open).await;
            let decision = settings.decide(&self.request, &mut self.open);
            if !self.open.flight.is_parked() {
                return settings.admit(&decision, self.request, &self.parts, self.open);
            }
        }
    }
}

impl Admitted {
    /// Holds the request back. A client that leaves meanwhile has used nothing.
    pub(super) async fn sleep(&mut self, delay: Duration) {
        self.guard.set_unserved(true);
        tokio::time::sleep(delay).await;
        self.guard.set_unserved(false);
    }

    /// Charges for the response, adds its headers, and ties the request's slots to its body.
    pub(super) fn finish<B: ResponseBody<M>, M, E>(
        mut self,
        response: Result<Response<B>, E>,
    ) -> Result<Response<B::Output>, E> {
        let mut is_held = self.guard.is_running();
        if is_held {
            if let Some(status) = status_of(&response) {
                is_held = self.guard.respond(status);
            }
        }
        let mut guard = if is_held {
            Some(self.guard)
        } else {
            drop(self.guard);
            None
        };
        let mut response = response?.map(|body| body.allowed(&mut guard));
        let remaining = self.remaining;
        if let Some(mut guard) = guard {
            guard.respond(200); // its body shows no trailers
            let outer = response.extensions_mut().get_or_insert_default::<Guards>();
            outer.0.push(Arc::new(guard));
        }
        if let Some(time) = self.queue_time {
            response.extensions_mut().insert(time);
        }
        let inner = response.extensions().get::<Remaining>();
        if remaining.is_some() && inner.is_none_or(|inner| remaining < inner.0) {
            response.headers_mut().extend(self.headers);
            response.extensions_mut().insert(Remaining(remaining));
        }
        Ok(response)
    }
}

/// The status that rules see, or `None` if the response's trailers will tell.
fn status_of<B, E>(response: &Result<Response<B>, E>) -> Option<u16> {
    let Ok(response) = response else {
        return Some(500);
    };
    outcome(response.status().as_u16(), |name| {
        response.headers().get(name).map(HeaderValue::as_bytes)
    })
}
