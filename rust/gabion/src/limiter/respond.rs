//! What a request path makes of the findings of a decision.
//!
//! A program or a proxy gets a [`Decision`], which describes one rule. A remote caller gets a
//! response with a status for each descriptor. Both are compiled into the request path.

use gabion_pipeline::lifecycle::{Decided, End};
use gabion_pipeline::{Batch, Finding, ReferenceMode, Summary};
use gabion_rule::ClusterTime;

use super::decider::Reporter;
use super::decision::Decision;
use super::policy::Policy;
use super::request::Request;
use super::run::OpenRequest;

/// The steps of a decision that depend on who has asked for it.
pub(super) trait Respond: Copy {
    type Response;

    fn reporter(&self) -> &Reporter;

    /// How the limiter will learn that an admitted request has ended.
    fn end(self) -> End;

    /// Whether the request's cost is certainly not spent yet, so that a denial must not record it.
    fn precedes_work(self) -> bool {
        false
    }

    /// Adjusts the checks of a request that has left the fast path before its charge.
    fn prepare(self, _request: &Request<'_>, _batch: &mut Batch) {}

    /// Set if the request must be decided as envoyproxy/ratelimit would.
    fn reference(&self) -> Option<&ReferenceMode> {
        None
    }

    /// Sees each finding of a request that has left the fast path.
    fn note(self, _request: &Request<'_>, _finding: Finding<'_>) {}

    /// The response to a request that the fast path has admitted.
    fn admitted(self, policy: &Policy, summary: &Summary<'_>) -> Self::Response;

    /// The response to any other request that is decided.
    fn decided(
        self,
        request: &Request<'_>,
        summary: &Summary<'_>,
        now: ClusterTime,
    ) -> Self::Response;

    /// What stands in for the response while the request waits.
    fn parked(self, policy: &Policy, batch: &Batch, open: &OpenRequest) -> Self::Response;

    /// Whether the request's life cycle must charge a rule after the response.
    fn charges_response(_response: &Self::Response) -> bool {
        false
    }

    /// Follows the conclusion of the request's life cycle.
    fn concluded(self, conclusion: Conclusion<'_>, response: &mut Self::Response);
}

/// A request whose life cycle has taken its verdict.
pub(super) struct Conclusion<'c> {
    pub(super) request: &'c Request<'c>,
    pub(super) batch: &'c Batch,
    pub(super) open: &'c mut OpenRequest,
    pub(super) decided: Decided,
}

/// Responds to a program or a proxy, which holds its request's [`crate::Guard`] until the end.
impl<'l> Respond for &'l Reporter {
    type Response = Decision<'l>;

    #[inline(always)]
    fn reporter(&self) -> &Reporter {
        self
    }

    fn end(self) -> End {
        End::Seen
    }

    #[inline(always)]
    fn admitted(self, policy: &Policy, summary: &Summary<'_>) -> Decision<'l> {
        let enforced = summary.enforced;
        let enforced = enforced.map(|finding| (finding.check.rule, finding.shown_admitted()));
        Decision::admitted(policy, &self.labels, enforced)
    }

    #[inline(always)]
    fn decided(
        self,
        request: &Request<'_>,
        summary: &Summary<'_>,
        now: ClusterTime,
    ) -> Decision<'l> {
        let decision = Decision::new(request.policy, &self.labels, summary);
        let decision = decision.with_options(request.policy, summary);
        if decision.is_delayed()
            && let Some(delay) = request.policy.longest_delay(summary)
        {
            request.record_delay(self, delay, now);
        }
        decision
    }

    fn parked(self, policy: &Policy, _batch: &Batch, _open: &OpenRequest) -> Decision<'l> {
        Decision::new(policy, &self.labels, &Summary::default())
    }

    #[inline]
    fn charges_response(decision: &Decision<'l>) -> bool {
        decision.charges_response()
    }

    fn concluded(self, conclusion: Conclusion<'_>, decision: &mut Decision<'l>) {
        conclusion.open.follow_delay(decision);
    }
}
