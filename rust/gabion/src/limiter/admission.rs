//! Checks that can wait for other members, and what their requests hold until they end.

use std::ops::Deref;
use std::time::Duration;

use gabion_pipeline::internal::lifecycle::{Estimate, QueueOutcome, Queued};
use smallvec::SmallVec;

use super::amounts::{self, Amounts};
use super::request::{Attributes, Open, Prices, Request};
use super::{entries, Decision, Limiter};
use crate::internal::http::CLIENT_CLOSED;
use crate::internal::Flight;
use crate::pipeline::{Check, Entry};

/// Names and values that outlive the caller's.
type OwnedDescriptor = Vec<(Vec<u8>, Vec<u8>)>;

/// A copy of a request, for rules with a condition on its status.
#[derive(Default)]
pub(crate) struct OwnedRequest {
    pub(crate) domain: Option<Vec<u8>>,
    pub(crate) descriptors: Vec<OwnedDescriptor>,
}

pub(super) fn owned_descriptor(entries: &[Entry<'_>]) -> OwnedDescriptor {
    entries
        .iter()
        .map(|(key, value)| (key.to_vec(), value.to_vec()))
        .collect()
}

/// The result of [`Limiter::check_async`]. It dereferences to its [`Decision`].
///
/// Until it is finished or dropped, the request holds its slots and reservations, and counts
/// against exact rules that have `charge: {after: response}`.
#[must_use = "a check limits nothing unless its result is used"]
pub struct Admission<'l> {
    pub(super) decision: Decision<'l>,
    pub(super) guard: Guard,
    pub(super) queued: Option<Queued>,
    /// The rule whose delay has passed already.
    pub(super) delayed_by: Option<&'l str>,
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

    /// See [`Guard::settle_each`].
    pub fn settle_each(self, costs: &[(&str, u64)]) {
        self.guard.settle_each(costs);
    }

    /// How long the request waited in a rule's `queue`, whether or not it was then admitted. `None`
    /// if it did not have to, and zero if it would have under a dry run.
    pub fn queue_time(&self) -> Option<Duration> {
        self.queued
            .map(|queued| Duration::from_nanos(queued.waited_ns))
    }

    /// What became of a request that found no room under a rule with a queue, and after how
    /// long.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn queued(&self) -> Option<(QueueOutcome, Duration)> {
        Some((self.queued?.outcome, self.queue_time()?))
    }

    /// The rule that has delayed the request, or whose [`Decision::delay`] has yet to pass.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn delaying_rule(&self) -> Option<&str> {
        self.delayed_by.or(self.decision.delayed_by())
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
pub struct Guard(Option<Running>);

struct Running {
    limiter: Limiter,
    flight: Flight,
    /// `None` unless a rule may have a condition on the status.
    request: Option<Box<OwnedRequest>>,
    is_unserved: bool,
}

impl Guard {
    /// That of a request which holds nothing.
    pub(super) const EMPTY: Guard = Guard(None);

    /// `copy_request` is called only if a rule needs the copy.
    #[inline]
    pub(crate) fn new(
        limiter: &Limiter,
        flight: Flight,
        copy_request: impl FnOnce() -> OwnedRequest,
    ) -> Self {
        if flight.is_over() {
            return Guard(None);
        }
        let needs_request =
            flight.life.awaits_status() && limiter.0.runtime.engine().policy().tests_status;
        Guard(Some(Running {
            limiter: limiter.clone(),
            flight,
            request: needs_request.then(|| Box::new(copy_request())),
            is_unserved: false,
        }))
    }

    /// Ends the request, and charges the rules with `charge: {after: response}` for this status.
    pub fn finish(mut self, status: u16) {
        self.respond(status);
    }

    /// Ends a request that succeeded, and charges its reservations the real cost, even if that
    /// exceeds the limit. Rules with `charge: {after: response}` see status 200.
    pub fn settle(self, cost: u64) {
        self.end(200, false, |_| Some(cost));
    }

    /// As [`Guard::settle`], with a cost for each rule by its name. A reservation without one is
    /// charged its estimate.
    pub fn settle_each(self, costs: &[(&str, u64)]) {
        if let Some(running) = &self.0 {
            running.limiter.warn_of_unknown(costs);
        }
        self.end(200, false, |rule| amounts::of_rule(costs, rule));
    }

    /// Charges for the response, and returns whether the request still holds anything.
    #[doc(hidden)]
    #[inline]
    pub fn respond(&mut self, status: u16) -> bool {
        let Some(running) = &mut self.0 else {
            return false;
        };
        running.respond(status);
        !running.flight.is_over()
    }

    /// Says whether the request is still held back, so that a hang-up costs no estimate.
    #[cfg(feature = "tower")]
    pub(crate) fn set_unserved(&mut self, is_unserved: bool) {
        if let Some(running) = &mut self.0 {
            running.is_unserved = is_unserved;
        }
    }

    /// Whether the request holds anything, or has yet to be charged.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn is_running(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a rule has yet to learn the status of the request.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn awaits_status(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|running| running.flight.life.awaits_status())
    }

    /// Ends the request. `cost` gives that of each reservation, by the name of its rule.
    /// `is_unserved` if no upstream received the request.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn end(mut self, status: u16, is_unserved: bool, cost: impl Fn(&str) -> Option<u64>) {
        if let Some(mut running) = self.0.take() {
            running.end(status, is_unserved, cost);
        }
    }
}

impl Running {
    fn respond(&mut self, status: u16) {
        if !self.flight.life.awaits_status() {
            return;
        }
        let request = self.request.take().map(|boxed| *boxed).unwrap_or_default();
        let text = if request.descriptors.is_empty() {
            String::new()
        } else {
            status.to_string()
        };
        let all = Vec::from_iter(
            request
                .descriptors
                .iter()
                .map(|own| with_status(own, &text)),
        );
        let descriptors = &Vec::from_iter(all.iter().map(|all| Attributes {
            domain: request.domain.as_deref(),
            all,
            own: None,
        }));
        let engine = self.limiter.0.runtime.engine();
        engine.step(&mut self.flight, |life, policy, charging| {
            let request = Request {
                policy,
                descriptors,
                hits: 1,
                is_sampled: false,
                client: None,
            };
            life.respond_with(&request, status, charging);
        });
    }

    fn end(&mut self, status: u16, is_unserved: bool, cost: impl Fn(&str) -> Option<u64>) {
        self.respond(status);
        if self.flight.is_over() {
            return;
        }
        let engine = self.limiter.0.runtime.engine();
        engine.step(&mut self.flight, |life, policy, charging| {
            let ruleset = &policy.ruleset;
            let cost = |check: &Check| cost(&ruleset.rules.rule(check.rule)?.name);
            life.finish(ruleset, cost, is_unserved, charging);
        });
    }
}

fn with_status<'e>(own: &'e OwnedDescriptor, status: &'e str) -> Vec<Entry<'e>> {
    let status = (&b"status"[..], status.as_bytes());
    let own = own.iter().map(|(key, value)| (&**key, &**value));
    [status].into_iter().chain(own).collect()
}

impl Drop for Guard {
    #[inline]
    fn drop(&mut self) {
        if let Some(running) = &mut self.0 {
            running.end(CLIENT_CLOSED, running.is_unserved, |_| None);
        }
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
        self.admit(descriptors, hits, Estimate::Hits, &[]).await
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
        self.admit(&[attributes], 1, Estimate::All(estimate), &[])
            .await
    }

    /// As [`Limiter::reserve`], with a number for each rule by its name: the estimate of a rule
    /// with `reserve: true`, or the hits of another. Rules that are not named count one hit. All
    /// rules admit the request, or none charges it.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: input, domain: llm, descriptors: [{key: user}], rate: 9r/h, burst: 9000}
    /// - {name: output, domain: llm, descriptors: [{key: user}], rate: 1r/h, burst: 1000,
    ///    reserve: true}")
    /// .build()?;
    /// let (ann, tokens) = ([("user", "ann")], [("input", 4000), ("output", 800)]);
    /// let call = limiter.reserve_each(&ann, &tokens).await;
    /// assert_eq!(limiter.reserve_each(&ann, &tokens).await.rule(), Some("output"));
    /// call.settle_each(&[("output", 150)]);
    /// assert!(limiter.reserve_each(&ann, &tokens).await.is_allowed());
    /// # Ok::<(), gabion::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn reserve_each(
        &self,
        attributes: &[(&str, impl AsRef<[u8]>)],
        amounts: &[(&str, u64)],
    ) -> Admission<'_> {
        self.warn_of_unknown(amounts);
        self.admit(&[attributes], 1, Estimate::Hits, amounts).await
    }

    fn warn_of_unknown(&self, amounts: Amounts<'_>) {
        let policy = self.0.runtime.engine().policy();
        amounts::warn_of_unknown(amounts, &policy.ruleset.rules, &policy.domain);
    }

    async fn admit(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
        estimate: Estimate,
        amounts: Amounts<'_>,
    ) -> Admission<'_> {
        let mut open = Open {
            estimate,
            ..Open::default()
        };
        let decision = loop {
            let decision = self.attempt_admission(descriptors, hits, amounts, &mut open);
            if !open.flight.is_parked() {
                break decision;
            }
            self.0.wait(&mut open).await;
        };
        let queued = open.flight.queued();
        let delayed_by = open.delayed_by(&decision);
        let guard = Guard::new(self, open.flight, || OwnedRequest {
            domain: None,
            descriptors: descriptors
                .iter()
                .map(|each| owned_descriptor(&entries(each)))
                .collect(),
        });
        Admission {
            decision,
            guard,
            queued,
            delayed_by,
        }
    }

    /// Decides a request, or parks it in `open`.
    fn attempt_admission(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
        amounts: Amounts<'_>,
        open: &mut Open,
    ) -> Decision<'_> {
        let all: SmallVec<[_; 4]> = descriptors.iter().map(|each| entries(each)).collect();
        let all: SmallVec<[_; 4]> = all.iter().map(|each| Attributes::of(each)).collect();
        let prices: Prices<'_> = &|rule, _| amounts::of_rule(amounts, rule);
        let prices = if amounts.is_empty() {
            None
        } else {
            Some(prices)
        };
        self.0
            .run(&all, hits, self.0.is_sampled(), Some(open), prices)
    }
}
