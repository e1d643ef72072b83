//! The asynchronous checks of a `Limiter`, which can wait before their decision and hold something
//! after it. Such a check is decided in a loop: while the request is parked, it waits and is
//! decided again.

mod guard;

use std::hint::cold_path;
use std::ops::Deref;
use std::time::Duration;

use gabion_pipeline::lifecycle::{Estimate, QueueOutcome, Queued};
use smallvec::SmallVec;

use super::amounts::{self, Amounts};
use super::attributes::Attributes;
use super::run::{AsyncContext, OpenRequest, Prices};
use super::{Decision, Limiter, entries};
pub use guard::Guard;
pub(crate) use guard::{OwnedRequest, Reservations, owned_descriptor};

/// The result of [`Limiter::check_async`]. It dereferences to its [`Decision`].
///
/// Until it is finished or dropped, the request holds its slots and reservations, and counts
/// against exact rules that have `charge: {after: response}`.
#[must_use = "a check limits nothing unless its result is used"]
pub struct Admission<'l> {
    decision: Decision<'l>,
    guard: Guard,
    /// How the request's time in a queue ended, if it had any.
    queued: Option<Queued>,
    /// The rule whose delay has passed already. A request that also needs a slot or a queue waits
    /// out its delay inside the check, so its decision shows none.
    delayed_by: Option<&'l str>,
}

impl<'l> Admission<'l> {
    /// Pairs a final decision with whatever its request holds in `open`. `copy_request` is called
    /// only if a rule needs the request's attributes again at its end.
    #[inline(always)]
    pub(crate) fn new(
        limiter: &Limiter,
        decision: Decision<'l>,
        open: &mut Option<OpenRequest>,
        copy_request: impl FnOnce() -> OwnedRequest,
    ) -> Self {
        if let Some(open) = open {
            cold_path();
            return Admission::of_open(limiter, decision, open, copy_request);
        }
        Admission {
            decision,
            guard: Guard::EMPTY,
            queued: None,
            delayed_by: None,
        }
    }

    /// Moves the slots, reservations and pending charges, which are the request's `flight`, into a
    /// guard.
    #[inline(never)]
    fn of_open(
        limiter: &Limiter,
        decision: Decision<'l>,
        open: &mut OpenRequest,
        copy_request: impl FnOnce() -> OwnedRequest,
    ) -> Self {
        Admission {
            queued: open.flight.queued(),
            delayed_by: open.delayed_by(&decision),
            guard: Guard::new(limiter, std::mem::take(&mut open.flight), copy_request),
            decision,
        }
    }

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

    /// See [`Guard::settle_with`].
    pub fn settle_with(self, attributes: &[(&str, u64)]) {
        self.guard.settle_with(attributes);
    }

    /// How long the request waited in a rule's `queue`, whether or not it was then admitted. `None`
    /// if it did not have to, and zero if it would have under a dry run.
    pub fn queue_time(&self) -> Option<Duration> {
        self.queued
            .map(|queued| Duration::from_nanos(queued.waited_ns))
    }

    /// What became of a request that found no room under a rule with a queue, and after how
    /// long.
    #[doc(hidden)]
    pub fn queued(&self) -> Option<(QueueOutcome, Duration)> {
        Some((self.queued?.outcome, self.queue_time()?))
    }

    /// The rule that has delayed the request, or whose [`Decision::delay`] has yet to pass.
    #[doc(hidden)]
    #[inline]
    pub fn delaying_rule(&self) -> Option<&str> {
        self.delayed_by.or(self.decision.delayed_by())
    }

    /// Whether the request is allowed at once, holds nothing, and has nothing to log, such as a
    /// denial by a dry run.
    #[doc(hidden)]
    #[inline]
    pub fn is_plain(&self) -> bool {
        let has_waited = self.queued.is_some() || self.delayed_by.is_some();
        self.decision.is_plain() && !has_waited && !self.guard.is_running()
    }

    /// Whether a rule computes its cost from attributes, for which [`Guard::end`] will then ask.
    #[doc(hidden)]
    #[inline]
    pub fn has_costs(&self) -> bool {
        self.guard.has_costs()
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

impl Limiter {
    /// As [`Limiter::check`], but asks each key's owner for the rules with `pace: exact`. That
    /// takes a round trip, unless the key is known to be exhausted. If an owner does not answer in
    /// time, this decides locally. Under a `concurrency` rule, the result holds a slot. Needs a
    /// tokio runtime with timers.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: login, by: user, rate: 5r/h, charge: {after: response, status: [401]}}")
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
    /// - {name: tokens, by: user, rate: 1r/h, burst: 1000,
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
    /// - {name: input, by: user, rate: 9r/h, burst: 9000}
    /// - {name: output, by: user, rate: 1r/h, burst: 1000,
    ///    reserve: true}")
    /// .build()?;
    /// let ann = [("user", "ann")];
    /// let tokens = [("input", 4000), ("output", 800)];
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

    /// Logs a warning if an amount has the name of no rule.
    fn warn_of_unknown(&self, amounts: Amounts<'_>) {
        let policy = self.0.runtime.engine().policy();
        amounts::warn_of_unknown(amounts, &policy.ruleset.rules, &policy.domain);
    }

    /// Decides a request, and again after each wait. `estimate` is what the rules that reserve
    /// hold, and `amounts` overrides the hits or the estimate of single rules.
    async fn admit(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
        estimate: Estimate,
        amounts: Amounts<'_>,
    ) -> Admission<'_> {
        let mut open = None;
        let decision = loop {
            let decision = self.attempt_admission(descriptors, hits, estimate, amounts, &mut open);
            match &mut open {
                Some(open) if open.flight.is_parked() => self.0.wait(open).await,
                _ => break decision,
            }
        };
        Admission::new(self, decision, &mut open, || OwnedRequest {
            domain: None,
            descriptors: descriptors
                .iter()
                .map(|pairs| owned_descriptor(&entries(pairs)))
                .collect(),
        })
    }

    /// Decides a request, or parks it in `open`.
    fn attempt_admission(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
        estimate: Estimate,
        amounts: Amounts<'_>,
        open: &mut Option<OpenRequest>,
    ) -> Decision<'_> {
        let all: SmallVec<[_; 4]> = descriptors.iter().map(|pairs| entries(pairs)).collect();
        let all: SmallVec<[_; 4]> = all.iter().map(|pairs| Attributes::of(pairs)).collect();
        let prices: Prices<'_> = &|rule, _| amounts::of_rule(amounts, rule);
        let context = AsyncContext {
            open,
            estimate,
            prices: (!amounts.is_empty()).then_some(prices),
        };
        self.0.decide(&all, hits, Some(context))
    }
}
