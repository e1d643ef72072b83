//! Parses and validates `pace` and `members`, which set how members divide a limit.
//!
//! Each member decides from counts that reach it with a delay, so several members can together
//! admit more than the limit. The default pace, `fast`, accepts that excess. `exact` avoids it by
//! asking the key's owner, and `strict` by giving each member a fixed share of the limit.
// spec: pace-1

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
