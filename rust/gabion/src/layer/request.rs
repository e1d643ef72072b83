//! One request's way through the layer: its decision, any wait, and its response.

use std::sync::Arc;
use std::time::Duration;

use gabion_admit::headers::Families;
use http::request::Parts;
use http::{HeaderMap, Response};

use super::{insert, Attributes, Handler, ResponseBody};
use crate::limiter::{entries, Attributes as Descriptor, Decision, Flight, Guard, Limiter, Pass};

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
    flight: Flight,
}

/// What is left to do for an admitted request.
pub(super) struct Admitted {
    headers: HeaderMap,
    guard: Guard,
    pub(super) delay: Option<Duration>,
    remaining: Option<u32>,
}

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
        let mut flight = Flight::default();
        let decision = self.decide(&request, &mut flight);
        if flight.claims.is_empty() {
            let admitted = self.admit(&decision, request, parts, flight);
            return admitted.map(Passed::Admitted);
        }
        Ok(Passed::Parked(Box::new(Parked {
            settings: self.clone(),
            request,
            parts: parts.clone(),
            flight,
        })))
    }

    fn decide(&self, request: &Described, flight: &mut Flight) -> Decision<'_> {
        let all = &*entries(&request.attributes);
        let (domain, own) = (None, Some(&all[..request.own]));
        (self.limiter.0).decide_in(&[Descriptor { domain, all, own }], 1, Pass::Async(flight))
    }

    fn admit(
        &self,
        decision: &Decision<'_>,
        request: Described,
        parts: &Parts,
        flight: Flight,
    ) -> Result<Admitted, Denial> {
        let mut headers = HeaderMap::new();
        decision.headers(self.families, |name, value| {
            insert(&mut headers, name, value)
        });
        if !decision.is_allowed() {
            let mut response = (self.on_denied)(decision, parts);
            headers.extend(response.headers_mut().drain());
            *response.headers_mut() = headers;
            response.extensions_mut().insert(Remaining(None));
            return Err(Box::new(response));
        }
        let owned = request.attributes.into_iter();
        let owned = owned.map(|(key, value)| (key.into(), value));
        let late = decision.charges_response().then(|| owned.collect());
        Ok(Admitted {
            headers,
            guard: Guard::new(&self.limiter, (None, Vec::from_iter(late)), flight.held),
            delay: decision.delay(),
            remaining: decision.remaining(),
        })
    }
}

impl Parked {
    pub(super) async fn wait(mut self: Box<Self>) -> Result<Admitted, Denial> {
        let settings = &self.settings;
        settings.limiter.0.acquire(&mut self.flight).await;
        let decision = settings.decide(&self.request, &mut self.flight);
        settings.admit(&decision, self.request, &self.parts, self.flight)
    }
}

impl Admitted {
    /// Charges for the response, adds its headers, and ties the request's slots to its body.
    pub(super) fn finish<B: ResponseBody<M>, M, E>(
        mut self,
        response: Result<Response<B>, E>,
    ) -> Result<Response<B::Output>, E> {
        let status = response.as_ref().map_or(500, |ok| ok.status().as_u16());
        let mut guard = self.guard.respond(status).then_some(self.guard);
        let (mut response, remaining) = (
            response?.map(|body| body.allowed(&mut guard)),
            self.remaining,
        );
        if let Some(guard) = guard {
            let outer = response.extensions_mut().get_or_insert_default::<Guards>();
            outer.0.push(Arc::new(guard));
        }
        let inner = response.extensions().get::<Remaining>();
        if remaining.is_some() && inner.is_none_or(|inner| remaining < inner.0) {
            response.headers_mut().extend(self.headers);
            response.extensions_mut().insert(Remaining(remaining));
        }
        Ok(response)
    }
}
