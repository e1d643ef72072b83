//! Finishes the calls that cannot be answered at once: those that wait in a queue, for the owner of
//! an exact key or for a delay, and those that release a slot or refund hits.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt as _};
use gabion::in_flight::LeaseId;
use gabion::remote::{Caller, Delay, Outcome, Pending};
use gabion_driver::monotonic_now;
use gabion_support::throttle::Throttle;

use super::{Service, Timing};
use crate::answer::Answer;
use crate::leases::{self, lease_of, time_until};
use crate::protocol::{RateLimitRequest, RateLimitResponse};

/// The response to a call that waits. Dropping it returns the call's grants.
pub(crate) type Waiting = BoxFuture<'static, RateLimitResponse>;
/// As [`Waiting`], with the whole answer.
pub(super) type Deciding = BoxFuture<'static, Answer>;

/// A call whose first attempt has not answered it.
pub(super) struct Unanswered {
    pub(super) request: RateLimitRequest,
    pub(super) pending: Pending,
    /// The result of that attempt.
    pub(super) outcome: Outcome<Answer>,
    /// When the caller needs its verdict, if the caller has said so.
    pub(super) deadline: Option<Instant>,
}

/// Takes back a lease if its caller leaves during a delay, and so never learns the lease's id.
struct UnsentLease<'s> {
    service: &'s Service,
    id: Option<LeaseId>,
}

impl Drop for UnsentLease<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.service.revoke(id);
        }
    }
}

impl Service {
    /// Decides a request that releases a slot or refunds hits. The release or refund must take
    /// effect even if the caller leaves, so this runs in a task of its own. The metadata field
    /// `slots_unknown` counts the releases that changed nothing.
    #[cold]
    pub(super) fn take_back(
        &self,
        request: RateLimitRequest,
        deadline: Option<Instant>,
        timing: Timing,
    ) -> Deciding {
        let Timing { span, timer } = timing;
        let service = self.clone();
        let descriptors = request.descriptors.len();
        self.detach(descriptors, async move {
            let unknown = leases::take_back(service.limiter(), &request, deadline).await;
            let mut answer = service.answer_async(request, deadline, span).await;
            if unknown > 0 {
                let fields = &mut answer
                    .response
                    .dynamic_metadata
                    .get_or_insert_default()
                    .fields;
                fields.insert("slots_unknown".to_owned(), unknown.into());
            }
            drop(timer);
            answer
        })
    }

    /// Runs a decision in its own task, so that it finishes even if the caller leaves.
    fn detach(
        &self,
        descriptors: usize,
        decision: impl Future<Output = Answer> + Send + 'static,
    ) -> Deciding {
        let service = self.clone();
        let task = tokio::spawn(decision);
        task.map(move |answer| answer.unwrap_or_else(|_| service.admit(descriptors).into()))
            .boxed()
    }

    /// The future that finishes a call, and then ends its span.
    #[cold]
    pub(super) fn suspend(&self, call: Unanswered, timing: Timing) -> Deciding {
        let Unanswered {
            request,
            pending,
            outcome,
            deadline,
        } = call;
        let Timing { span, timer } = timing;
        let service = self.clone();
        let descriptors = request.descriptors.len();
        let has_overdraft = matches!(
            outcome,
            Outcome::Parked {
                has_overdraft: true
            }
        );
        let decision = async move {
            let answer = service.finish(&request, pending, outcome, deadline).await;
            if let Some(span) = span {
                span.end(&request, Ok(&answer.response));
            }
            drop(timer);
            answer
        };
        if !has_overdraft {
            return decision.boxed();
        }
        // A rule with overdraft records a cost whatever the verdict, since the work may be done
        // already. The decision must therefore finish even if the caller leaves.
        self.detach(descriptors, decision)
    }

    /// Waits as `outcome` asks, and makes further attempts until the call has its response.
    async fn finish(
        &self,
        request: &RateLimitRequest,
        mut pending: Pending,
        mut outcome: Outcome<Answer>,
        deadline: Option<Instant>,
    ) -> Answer {
        // The answer of the rules with `delay`, if they were decided before the other rules.
        let mut earlier = None;
        loop {
            match outcome {
                Outcome::Parked { .. } => {
                    let wait = self.limiter().wait(&mut pending, time_until(deadline));
                    if AssertUnwindSafe(wait).catch_unwind().await.is_err() {
                        return self.admit(request.descriptors.len()).into();
                    }
                }
                Outcome::Decided(verdict) => {
                    let answer = verdict.response;
                    if let Some(delay) = verdict.delay {
                        let mut unsent = UnsentLease {
                            service: self,
                            id: lease_of(&answer.response),
                        };
                        self.wait_out(&delay, deadline).await;
                        unsent.id = None;
                    }
                    if !verdict.is_partial {
                        return answer.after(earlier);
                    }
                    earlier = Some(answer);
                }
            }
            outcome = self.attempt(request, Some(&mut pending));
        }
    }

    /// Holds a call back for its delay, but not past the caller's deadline or this member's stop.
    /// The call has been charged, so it is admitted early in those cases.
    async fn wait_out(&self, delay: &Delay, deadline: Option<Instant>) {
        let mut length = delay.length;
        // A proxy may pass on a client's own header with a timeout, which must shorten no delay.
        if self.caller != Caller::ForwardAuth
            && let Some(patience) = time_until(deadline)
            && patience < length
        {
            warn_of_short_delay(delay, patience);
            length = patience;
        }
        let mut delays_end = self.shared.delays_end.subscribe();
        let stop = async {
            let end = delays_end
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|end| *end);
            if let Some(end) = end {
                tokio::time::sleep_until(end.into()).await;
            }
        };
        tokio::select! {
            () = tokio::time::sleep(length) => {}
            () = stop => {}
        }
    }

    /// Ends all waits in queues and all delays within this time, because the member stops.
    pub(crate) fn end_waits_within(&self, time: Duration) {
        self.limiter().engine().owners.close_queues(time);
        self.shared
            .delays_end
            .send_replace(Some(Instant::now() + time));
    }
}

/// Envoy's default timeout would otherwise switch `delay` off unnoticed.
fn warn_of_short_delay(delay: &Delay, patience: Duration) {
    static THROTTLE: Throttle = Throttle::new();
    if THROTTLE.pass(monotonic_now()) {
        tracing::warn!(
            event = "delay_cut_short",
            rule = delay.rule,
            delay_ms = delay.length.as_millis(),
            waited_ms = patience.as_millis(),
            "a call was admitted before the end of its delay; raise the caller's timeout above the \
             rule's longest delay"
        );
    }
}
