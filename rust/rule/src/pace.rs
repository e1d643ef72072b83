//! The pace of a rule, which sets how members divide its limit, and the default pace.
//!
//! Each member decides from counts that reach it with a delay, so several members can together
//! admit more than the limit. The pace `fast` accepts that excess. `exact` avoids it by
//! asking the key's owner, and `strict` by giving each member a fixed share of the limit.
// spec: pace-1

use crate::queue::Queue;
use crate::rule::{Mode, Rule};

/// The bounds of a *small* limit, which is exact by default. A few parallel requests can multiply
/// such a limit, and one of its keys is admitted too seldom for a round trip to matter.
const SMALL_LIMIT_MAX: u64 = 100;
const SMALL_HITS_PER_MINUTE_MAX: u128 = 20;
const SMALL_CONCURRENCY_MAX: u64 = 10;
const MINUTE_NS: u128 = 60_000_000_000;

/// How the members share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Pace {
    /// Each member admits up to the whole limit, based on the cluster-wide count that it knows.
    #[default]
    Fast,
    /// Each request asks the one member that owns its key. A request that cannot ask is decided as
    /// under `Fast`.
    Exact,
    /// Each member has a fixed share of the limit, so the cluster never exceeds it as long as their
    /// ordinals are unique.
    Strict {
        /// The number of shares; at least 1.
        members: u32,
        /// This member's *ordinal*, which is the number of its share, from 0. A member without an
        /// ordinal admits nothing. It is a setting of the member rather than the rule, so it is
        /// neither printed nor in the digest by which members compare their rules. spec: pace-6
        place: Option<u32>,
    },
}

impl Pace {
    /// The value as written in a configuration.
    pub fn word(self) -> &'static str {
        match self {
            Pace::Fast => "fast",
            Pace::Exact => "exact",
            Pace::Strict { .. } => "strict",
        }
    }

    /// Sets the member's ordinal, if the pace is strict.
    pub fn at(self, place: Option<u32>) -> Pace {
        match self {
            Pace::Strict { members, .. } => Pace::Strict { members, place },
            other => other,
        }
    }

    /// Whether the members divide the limit into fixed shares.
    #[inline]
    pub fn is_strict(self) -> bool {
        matches!(self, Pace::Strict { .. })
    }

    /// `members=` of a strict rule.
    pub fn members(self) -> Option<u32> {
        match self {
            Pace::Strict { members, .. } => Some(members),
            Pace::Fast | Pace::Exact => None,
        }
    }
}

impl Rule {
    /// Gives a rule without `pace` its default. With `may_queue`, a rule that becomes exact and has
    /// `charge` also gets the [implied queue](Queue::is_implied).
    // defines: pace-11
    pub(crate) fn imply_pace(&mut self, may_queue: bool) {
        let has_one_limit = self.tiers.is_none();
        let is_native = self.reference.is_none();
        if self.mode == Mode::Enforce && has_one_limit && is_native && self.is_small() {
            self.pace = Pace::Exact;
        }
        if may_queue && self.may_imply_queue() {
            self.queue = Some(Queue::IMPLIED);
        }
    }

    /// Takes back what [`Rule::imply_pace`] has added, for a rule that has no owners to ask.
    pub fn keep_local_by_default(&mut self) {
        if self.is_pace_implied {
            self.pace = Pace::Fast;
            self.queue = self.stated_queue();
        }
    }

    /// Whether the rule is exact only by default.
    pub fn is_exact_by_default(&self) -> bool {
        self.is_pace_implied && self.pace == Pace::Exact && self.stated_queue().is_none()
    }

    /// The pace that requests meet. A queue for a rate makes a rule exact, whatever its `pace`.
    pub fn effective_pace(&self) -> Pace {
        if self.asks_owner() {
            Pace::Exact
        } else {
            self.pace
        }
    }

    /// Whether the rule gets the implied queue, unless it states one of its own.
    pub(crate) fn may_imply_queue(&self) -> bool {
        let can_wait = self.delay.is_none() && !self.overdraft.is_stated();
        self.is_exact_by_default() && self.charge.is_some() && can_wait
    }

    fn is_small(&self) -> bool {
        if self.is_concurrency() {
            return self.full_limit() <= SMALL_CONCURRENCY_MAX;
        }
        // hits / per_ns <= SMALL_HITS_PER_MINUTE_MAX / MINUTE_NS, without division.
        let is_slow = u128::from(self.rate.hits) * MINUTE_NS
            <= SMALL_HITS_PER_MINUTE_MAX * u128::from(self.rate.per_ns);
        is_slow && self.full_limit() <= SMALL_LIMIT_MAX
    }
}
