//! Checks that can wait for other members, and what their requests hold until they end.

use std::ops::Deref;

use smallvec::SmallVec;

use super::request::{Attributes, Flight, Pass};
use super::{entries, Decision, Limiter};
use crate::in_flight::Held;
use crate::pipeline::Entry;

/// The status that is charged for a request whose client hung up, as nginx logs it.
const CLIENT_CLOSED: u16 = 499;

/// Names and values that outlive the caller's.
pub(crate) type Owned = Vec<(Vec<u8>, Vec<u8>)>;

/// The result of [`Limiter::check_async`]. It dereferences to its [`Decision`].
///
/// Until it is finished or dropped, the request holds its slots and reservations, and counts
/// against exact rules that have `charge: {after: response}`.
#[must_use = "a check limits nothing unless its result is used"]
pub struct Admission<'l> {
    pub(super) decision: Decision<'l>,
    pub(super) guard: Guard,
}

impl Admission<'_> {
    /// See [`Guard::finish`].
    pub fn finish(self, status: u16) {
        self.guard.finish(status);
    }

    /// See [`Guard::settle`].
    pub fn settle(self, cost: u64) {
        self.guard.settle(cost);
    }

    /// What the request holds, as a value that can move to another task.
    pub fn into_guard(self) -> Guard {
        self.guard
    }
}

impl<'l> Deref for Admission<'l> {
    type Target = Decision<'l>;

    fn deref(&self) -> &Decision<'l> {
        &self.decision
    }
}

impl std::fmt::Debug for Admission<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.decision.fmt(f)
    }
}

/// What an admitted request holds. Dropping it frees the slots, charges each reservation its
/// estimate, and charges `charge: {after: response}` rules for status 499, a client that hung up.
#[must_use = "dropping a guard ends its request"]
pub struct Guard(Option<Open>);

struct Open {
    limiter: Limiter,
    domain: Option<Box<[u8]>>,
    /// Empty unless the response has yet to be charged.
    descriptors: Vec<Owned>,
    held: Held,
}

impl Guard {
    pub(crate) fn new(
        limiter: &Limiter,
        (domain, descriptors): (Option<&[u8]>, Vec<Owned>),
        held: Held,
    ) -> Self {
        Guard((!descriptors.is_empty() || !held.is_empty()).then(|| Open {
            limiter: limiter.clone(),
            domain: domain.filter(|_| !descriptors.is_empty()).map(Box::from),
            descriptors,
            held,
        }))
    }

    /// Ends the request, and charges the rules with `charge: {after: response}` for this status.
    pub fn finish(mut self, status: u16) {
        self.respond(status);
    }

    /// Ends a request that succeeded, and charges its reservations the real cost, even if that
    /// exceeds the limit. Rules with `charge: {after: response}` see status 200.
    pub fn settle(mut self, cost: u64) {
        self.end(200, Some(cost));
    }

    /// Charges for the response, and returns whether the request still holds anything.
    #[doc(hidden)]
    pub fn respond(&mut self, status: u16) -> bool {
        let Some(open) = &mut self.0 else {
            return false;
        };
        let descriptors = std::mem::take(&mut open.descriptors);
        if !descriptors.is_empty() {
            let all = descriptors.iter();
            let all = all.map(|each| each.iter().map(|(key, value)| (&**key, &**value)).collect());
            (open.limiter.0).charge_response(
                open.domain.as_deref(),
                all.collect(),
                status,
                open.held.permit(),
            );
        }
        open.held.outlasts_response()
    }

    fn end(&mut self, status: u16, cost: Option<u64>) {
        self.respond(status);
        if let Some(open) = self.0.take().filter(|open| open.held.outlasts_response()) {
            open.limiter.0.runtime.engine().release(open.held, cost);
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.end(CLIENT_CLOSED, None);
    }
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guard").finish_non_exhaustive()
    }
}

impl Limiter {
    /// As [`Limiter::check`], but asks each key's owner for the rules with `pace: exact` or
    /// `paced`. That takes a round trip, unless the key is known to be exhausted. If an owner does
    /// not answer in time, this decides locally. Under a `concurrency` rule, the result holds a
    /// slot. Needs a tokio runtime with timers.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: login, domain: app, match: request, descriptors: [{key: user}], rate: 5r/h,
    ///    pace: exact, charge: {after: response, status: [401]}}")
    /// .build()?;
    /// let attempt = limiter.check_async(&[("user", "ann")]).await;
    /// assert!(attempt.is_allowed());
    /// attempt.finish(401);
    /// assert_eq!(limiter.check_async(&[("user", "ann")]).await.remaining(), Some(4));
    /// # Ok::<(), gabion::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn check_async(&self, attributes: &[(&str, impl AsRef<[u8]>)]) -> Admission<'_> {
        self.check_descriptors_async(&[attributes], 1).await
    }

    /// [`Limiter::check_descriptors`] in the manner of [`Limiter::check_async`].
    pub async fn check_descriptors_async(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
    ) -> Admission<'_> {
        self.admit(descriptors, hits, None).await
    }

    /// As [`Limiter::check_async`], for a request whose cost is not known yet. Rules with
    /// `reserve: true` hold `estimate` until it is settled. Other rules count one hit.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: tokens, domain: llm, descriptors: [{key: user}], rate: 1r/h, burst: 1000,
    ///    reserve: true}")
    /// .build()?;
    /// let call = limiter.reserve(&[("user", "ann")], 800).await;
    /// assert!(!limiter.reserve(&[("user", "ann")], 800).await.is_allowed());
    /// call.settle(150);
    /// assert_eq!(limiter.reserve(&[("user", "ann")], 800).await.remaining(), Some(50));
    /// # Ok::<(), gabion::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn reserve(
        &self,
        attributes: &[(&str, impl AsRef<[u8]>)],
        estimate: u64,
    ) -> Admission<'_> {
        self.admit(&[attributes], 1, Some(estimate)).await
    }

    async fn admit(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
        estimate: Option<u64>,
    ) -> Admission<'_> {
        let decide = |flight: &mut Flight| {
            let all: SmallVec<[_; 4]> = descriptors.iter().map(|each| entries(each)).collect();
            let all: SmallVec<[_; 4]> = all.iter().map(|each| Attributes::of(each)).collect();
            self.0.decide_in(&all, hits, Pass::Async(flight))
        };
        let mut flight = Flight {
            estimate,
            ..Flight::default()
        };
        let mut decision = decide(&mut flight);
        if !flight.claims.is_empty() {
            self.0.acquire(&mut flight).await;
            decision = decide(&mut flight);
        }
        let own = |(key, value): Entry<'_>| (key.to_vec(), value.to_vec());
        let late = descriptors.iter().filter(|_| decision.charges_response());
        let late = late.map(|each| entries(each).into_iter().map(own).collect());
        let guard = Guard::new(self, (None, late.collect()), flight.held);
        Admission { decision, guard }
    }
}
