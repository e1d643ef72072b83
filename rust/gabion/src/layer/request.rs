//! One request's way through the layer: its decision, any wait, and its response.

use std::sync::Arc;
use std::time::Duration;

use gabion_admit::headers::Families;
use http::request::Parts;
use http::{HeaderMap, Response};

use super::{insert, Attributes, Handler};
use crate::exact::{Claim, Permit};
use crate::limiter::{entries, Attributes as Descriptor, Decision, LateCharge, Limiter, Pass};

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
    claims: Vec<Claim>,
}

/// What is left to do for an admitted request.
pub(super) struct Admitted {
    headers: HeaderMap,
    late: Option<LateCharge>,
    pub(super) delay: Option<Duration>,
    remaining: Option<u32>,
}

/// The response to a denied request.
type Denial = Box<Response<String>>;

/// What the headers of a response show, or `None` for a denial. Of stacked layers, the tightest
/// sets the headers.
#[derive(Clone)]
struct Remaining(Option<u32>);

impl Settings {
    pub(super) fn check(&self, request: Described, parts: &Parts) -> Result<Passed, Denial> {
        let mut claims = Vec::new();
        let decision = self.decide(&request, Pass::First(&mut claims));
        if claims.is_empty() {
            let admitted = self.admit(&decision, request, parts, None);
            return admitted.map(Passed::Admitted);
        }
        Ok(Passed::Parked(Box::new(Parked {
            settings: self.clone(),
            request,
            parts: parts.clone(),
            claims,
        })))
    }

    fn decide(&self, request: &Described, pass: Pass<'_>) -> Decision<'_> {
        let all = &*entries(&request.attributes);
        let own = Some(&all[..request.own]);
        (self.limiter.0).decide_in(&[Descriptor { all, own }], 1, pass)
    }

    fn admit(
        &self,
        decision: &Decision<'_>,
        request: Described,
        parts: &Parts,
        permit: Option<Permit>,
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
        let late = || LateCharge::new(&self.limiter, vec![owned.collect()], permit);
        Ok(Admitted {
            headers,
            late: decision.charges_response().then(late),
            delay: decision.delay(),
            remaining: decision.remaining(),
        })
    }
}

impl Parked {
    pub(super) async fn wait(self: Box<Self>) -> Result<Admitted, Denial> {
        let settings = &self.settings;
        let mut permit = settings.limiter.0.owners().acquire(self.claims).await;
        let decision = settings.decide(&self.request, Pass::Second(&mut permit));
        settings.admit(&decision, self.request, &self.parts, Some(permit))
    }
}

impl Admitted {
    /// Charges for the response, and adds its headers.
    pub(super) fn finish<B, E>(self, response: Result<Response<B>, E>) -> Result<Response<B>, E> {
        if let Some(mut late) = self.late {
            late.status = response.as_ref().map_or(500, |ok| ok.status().as_u16());
        }
        let (mut response, remaining) = (response?, self.remaining);
        let inner = response.extensions().get::<Remaining>();
        if remaining.is_some() && inner.is_none_or(|inner| remaining < inner.0) {
            response.headers_mut().extend(self.headers);
            response.extensions_mut().insert(Remaining(remaining));
        }
        Ok(response)
    }
}
