//! Takes one request through the tower layer: its decision, any wait, and its response.
//!
//! A parked request keeps a copy of its attributes, because it is decided again after each wait.

use std::sync::Arc;
use std::time::Duration;

use gabion_admit::headers::Families;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response};
use smallvec::SmallVec;

use super::attributes::{FIELDS, Standard};
use super::headers::HeaderList;
use super::{Handler, ResponseBody};
use crate::http_request::outcome;
use crate::limiter::admission::{OwnedRequest, owned_descriptor};
use crate::limiter::{Admission, All, AsyncContext, Attributes, Guard, Limiter, OpenRequest};
use gabion_pipeline::Entry;
use gabion_pipeline::lifecycle::Estimate;

/// The settings of a layer that do not depend on its types.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) limiter: Limiter,
    pub(super) families: Families,
    pub(super) on_denied: Arc<Handler>,
}

/// A request that its first attempt has not denied.
#[allow(clippy::large_enum_variant)] // boxing the common variant would allocate for every request
pub(super) enum Passed {
    Admitted(Admitted),
    Parked(Box<Parked>),
}

/// A request that must wait and be decided again: for its turn in a queue, for the owners of its
/// keys, or for a delay that comes before its other rules.
pub(super) struct Parked {
    settings: Settings,
    /// The attributes that the program has given.
    given: Vec<(Vec<u8>, Vec<u8>)>,
    parts: Parts,
    /// The state that the limiter keeps between attempts to decide the request.
    open: Option<OpenRequest>,
}

/// What is left to do for an admitted request.
pub(super) struct Admitted {
    headers: Option<Box<HeaderList>>,
    guard: Guard,
    /// How long a rule with `delay` holds the request back before the inner service gets to run.
    pub(super) delay: Option<Duration>,
    /// The remaining hits that `headers` show. `None` if no enforced rule applied.
    remaining: Option<u32>,
    queue_time: Option<QueueTime>,
}

/// In the extensions of a response: how long its request waited in a rule's `queue`. It is absent
/// if the request did not have to wait, and zero if it would have under a dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueTime(pub Duration);

/// The response to a denied request.
type Denial = Box<Response<String>>;

/// A response extension with the remaining hits that the response's headers show, or `None` for a
/// denial. If layers are stacked, it lets the layer with the fewest remaining hits set the headers.
#[derive(Clone)]
struct Remaining(Option<u32>);

/// The guards that a response's body cannot hold. They are kept as an extension, and so are dropped
/// with its head. Stacked layers each add one, in an `Arc` because an extension must be `Clone`.
#[derive(Clone, Default)]
struct Guards(Vec<Arc<Guard>>);

impl Settings {
    /// Decides a new request. `given` are the attributes from the program. Rules that match a whole
    /// list of keys see only those, and rules with `match: request` also see the standard
    /// attributes.
    pub(super) fn check(&self, given: &[Entry<'_>], parts: &Parts) -> Result<Passed, Denial> {
        let mut open = None;
        if let Some(admission) = self.decide(given, parts, &mut open) {
            return self.admit(admission, parts).map(Passed::Admitted);
        }
        Ok(Passed::Parked(Box::new(Parked {
            settings: self.clone(),
            given: owned_descriptor(given),
            parts: parts.clone(),
            open,
        })))
    }

    /// Makes one attempt to decide the request. Returns `None` if the request is parked in `open`.
    fn decide(
        &self,
        given: &[Entry<'_>],
        parts: &Parts,
        open: &mut Option<OpenRequest>,
    ) -> Option<Admission<'_>> {
        let inner = &*self.limiter.0;
        let sampled_at = inner.begin_sample();
        let mut standard = Standard::default();
        let decision = inner.with_worker(|turn| {
            // A few requests are sampled for the admin API, and operators can ban or exempt
            // networks (`holds_clients`). Both go by the client's address, whether or not a rule
            // reads that, so all fields are read. `turn` is this thread's use of the policy and its
            // buffers.
            if sampled_at.is_some() || turn.policy.holds_clients() {
                standard.read(parts, &FIELDS);
            } else {
                standard.read(parts, &turn.policy.fields);
            }
            let mut all = SmallVec::<[Entry<'_>; 12]>::new();
            // The program's attributes come first, so they override standard ones of the same name.
            all.extend_from_slice(given);
            standard.each(|entry| all.push(entry));
            let descriptor = Attributes {
                domain: None,
                all: All::Listed(&all),
                pairs: Some(given),
            };
            let context = AsyncContext {
                open,
                // The request costs one hit, which is also what a rule with `reserve` holds.
                estimate: Estimate::Hits,
                prices: None,
            };
            inner.decide_listed(turn, &[descriptor], 1, sampled_at, Some(context))
        });
        if OpenRequest::is_parked(open) {
            return None;
        }
        Some(Admission::new(&self.limiter, decision, open, || {
            // This copy is made only for a rule that reads attributes when the request ends. A
            // reload may come first, after which the rules may read other fields, so it has all
            // fields.
            standard.read(parts, &FIELDS);
            let mut all = given.to_vec();
            standard.each(|entry| all.push(entry));
            OwnedRequest {
                domain: None,
                descriptors: vec![owned_descriptor(&all)],
            }
        }))
    }

    /// Turns a final decision into the state of an admitted request, or the response to a denial.
    fn admit(&self, admission: Admission<'_>, parts: &Parts) -> Result<Admitted, Denial> {
        let headers = HeaderList::of(&admission, self.families);
        let queue_time = admission.queue_time().map(QueueTime);
        if admission.is_allowed() {
            return Ok(Admitted {
                headers,
                delay: admission.delay(),
                remaining: admission.remaining(),
                queue_time,
                guard: admission.into_guard(),
            });
        }
        let mut response = (self.on_denied)(&admission, parts);
        let mut all = HeaderMap::new();
        if let Some(list) = &headers {
            list.insert_into(&mut all);
        }
        // The handler's headers override the rate-limit headers of the same name.
        all.extend(response.headers_mut().drain());
        *response.headers_mut() = all;
        response.extensions_mut().insert(Remaining(None));
        if let Some(time) = queue_time {
            response.extensions_mut().insert(time);
        }
        Err(Box::new(response))
    }
}

impl Parked {
    pub(super) async fn wait(mut self: Box<Self>) -> Result<Admitted, Denial> {
        let settings = &self.settings;
        loop {
            if let Some(open) = &mut self.open {
                settings.limiter.0.wait(open).await;
            }
            let given = self.given.iter().map(|(name, value)| (&**name, &**value));
            let given = Vec::from_iter(given);
            if let Some(admission) = settings.decide(&given, &self.parts, &mut self.open) {
                return settings.admit(admission, &self.parts);
            }
        }
    }
}

impl Admitted {
    /// Holds the request back. A client that leaves meanwhile has used nothing, so the guard is
    /// marked as unserved, and dropping it charges no estimate.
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
        // A guard is running if it holds anything, or has a charge left. The status may settle all
        // of that. The guard is then dropped now, and the body needs no wrapper.
        let mut is_held = self.guard.is_running();
        if is_held && let Some(status) = status_of(&response) {
            is_held = self.guard.respond(status);
        }
        let mut guard = if is_held {
            Some(self.guard)
        } else {
            drop(self.guard);
            None
        };
        let mut response = response?.map(|body| body.allowed(&mut guard));
        let remaining = self.remaining;
        // The guard is still here if the body's type could not take it.
        if let Some(mut guard) = guard {
            guard.respond(200); // its body shows no trailers
            let outer = response.extensions_mut().get_or_insert_default::<Guards>();
            outer.0.push(Arc::new(guard));
        }
        if let Some(time) = self.queue_time {
            response.extensions_mut().insert(time);
        }
        // An inner layer keeps its headers if it has denied the request, or has no more hits
        // remaining than this one. `None` orders below any number.
        let inner = response.extensions().get::<Remaining>();
        if remaining.is_some() && inner.is_none_or(|inner| remaining < inner.0) {
            if let Some(list) = &self.headers {
                list.insert_into(response.headers_mut());
            }
            response.extensions_mut().insert(Remaining(remaining));
        }
        Ok(response)
    }
}

/// The status that rules see, or `None` if the response's trailers will tell. An error of the inner
/// service counts as 500.
fn status_of<B, E>(response: &Result<Response<B>, E>) -> Option<u16> {
    let Ok(response) = response else {
        return Some(500);
    };
    outcome(response.status().as_u16(), |name| {
        response.headers().get(name).map(HeaderValue::as_bytes)
    })
}
