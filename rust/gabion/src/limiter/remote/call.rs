//! A remote caller's request, as an adapter has translated it from its protocol.

use std::time::Instant;

use gabion_observe::unmatched::Sender;
use gabion_pipeline::{Entry, ReferenceMode};
use gabion_rule::{OverridePeriod, RuleIdx};
use smallvec::SmallVec;

use crate::limiter::attributes::{All, Attributes};
use crate::limiter::policy::Policy;
use crate::limiter::request::Request;

/// Who has made a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Envoy, whose configuration chooses the descriptors.
    Envoy,
    /// A program, which chooses the descriptors itself.
    Program,
    /// An application, whose descriptors all describe one request. Each has a [`Scope`].
    Application,
    /// A proxy that asks before it forwards a request, and never reports that request's end.
    ///
    /// The first descriptor has all attributes, and is for the rules with `match: request`. The
    /// other descriptors repeat some attributes, for the rules that match a descriptor as a whole.
    ForwardAuth,
}

impl Caller {
    /// Who chooses the names in a call, for the warning about a call that matches no rule.
    pub(super) fn sender(self) -> Sender {
        match self {
            Caller::Envoy => Sender::Descriptors,
            Caller::Program | Caller::Application => Sender::Program,
            Caller::ForwardAuth => Sender::Attributes,
        }
    }
}

/// A limit that a descriptor states for itself, in place of the configured rules.
#[derive(Clone, Copy, Debug)]
pub struct LimitOverride {
    /// The hits in each fixed window.
    pub hits: u32,
    /// The length of a window.
    pub period: OverridePeriod,
}

/// What limits a descriptor.
#[derive(Clone, Copy, Debug)]
pub enum Selection {
    /// The rules that match it.
    Rules,
    /// Its own limit. The configuration must have counters for limit overrides.
    Override(LimitOverride),
    /// Nothing does. The descriptor can still name the client.
    Nothing,
}

/// One list of names and values in a call, with its cost.
#[derive(Clone, Copy, Debug)]
pub struct Descriptor<'d> {
    /// The names and values.
    pub entries: &'d [Entry<'d>],
    /// The cost. A cost of 0 only reads the counters.
    pub hits: u64,
    /// Whether the hits are given back.
    pub is_refund: bool,
    /// What limits it.
    pub selection: Selection,
}

/// Which rules a descriptor of [`Caller::Application`] is for.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// The only rules that may count it; `None` for all rules.
    pub rules: Option<SmallVec<[RuleIdx; 4]>>,
    /// Whether it repeats some attributes of the descriptor before it, only for the rules that
    /// match a descriptor as a whole.
    pub is_subset: bool,
    /// Whether an earlier call has counted it. Such descriptors come first, and are there so that
    /// the request is not counted twice.
    pub is_charged: bool,
    /// Whether it reports a request that was never served. That ends the request's attempt, and
    /// counts under no rule, whatever statuses the rule charges.
    pub is_withdrawn: bool,
}

/// A request for one verdict. All of its descriptors are charged, or none.
#[derive(Clone, Copy, Debug)]
pub struct Call<'c> {
    /// Who has made it.
    pub caller: Caller,
    /// The domain whose rules apply.
    pub domain: &'c [u8],
    /// A finding refers to its descriptor by the position in this list.
    pub descriptors: &'c [Descriptor<'c>],
    /// The scope of each descriptor for [`Caller::Application`], and otherwise empty.
    pub scopes: &'c [Scope],
    /// Whether the caller has stated a cost, and not left the default of one hit.
    pub states_cost: bool,
    /// Whether the caller has promised to report the status of its response.
    pub promises_status: bool,
    /// Set if the call must be decided as envoyproxy/ratelimit would.
    pub reference: Option<&'c ReferenceMode>,
}

impl Call<'_> {
    /// Whether the cost is certainly not spent yet, as an application's promise of a status shows.
    pub(super) fn precedes_work(&self) -> bool {
        self.caller == Caller::Application && self.promises_status
    }

    /// The most descriptors that a call can have without an allocation.
    pub const INLINE_DESCRIPTORS: usize = 16;

    /// Calls `decide` with the call as the request path sees it.
    #[inline(always)]
    pub(super) fn as_request<T>(
        &self,
        policy: &Policy,
        sampled_at: Option<Instant>,
        decide: impl FnOnce(&Request<'_>) -> T,
    ) -> T {
        let mut descriptors = SmallVec::<[Attributes<'_>; Call::INLINE_DESCRIPTORS]>::new();
        for (position, descriptor) in self.descriptors.iter().enumerate() {
            let all = if self.caller == Caller::ForwardAuth && position > 0 {
                All::InFirst
            } else {
                All::Listed(descriptor.entries)
            };
            descriptors.push(Attributes {
                domain: Some(self.domain),
                all,
                pairs: Some(descriptor.entries),
            });
        }
        decide(&Request {
            policy,
            descriptors: &descriptors,
            // Selection takes the hits from each descriptor.
            hits: 1,
            sampled_at,
            frame: None,
        })
    }
}
