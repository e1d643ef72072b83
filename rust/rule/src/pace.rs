//! Parses and validates `pace` and `members`, which set how members divide a limit.
//!
//! Each member decides from counts that reach it with a delay, so several members can together
//! admit more than the limit. The default pace, `fast`, accepts that excess. `exact` avoids it by
//! asking the key's owner, and `strict` by giving each member a fixed share of the limit.
// spec: pace-1

use crate::algorithm::Algorithm;
use crate::error::RuleError;

/// The smallest share of the limit that a strict rule may leave each member. A share is the limit
/// divided by the members and rounded down, so with small shares much of the limit would go unused.
const HITS_PER_MEMBER_MIN: u64 = 4;
/// The largest value of `members`.
const MEMBERS_MAX: u32 = 65_535;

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
    /// The values of `pace`.
    pub const WORDS: [&'static str; 3] = ["fast", "exact", "strict"];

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

/// Combines `pace`, which must be absent or one of [`Pace::WORDS`], with `members`. `members_text`
/// is that option as written, for errors, and `members` is its parsed value.
///
/// The default is `fast`. Only `strict` divides the limit into a fixed number of shares, so it
/// requires `members` (1 to 65,535), and the other paces reject that option. [`check_pace`] checks
/// the pace against the rest of the rule.
// defines: rule-33
pub(crate) fn pace_of(
    pace: Option<&str>,
    members_text: Option<&String>,
    members: Option<u32>,
) -> Result<Pace, RuleError> {
    match (pace, members_text) {
        (Some("strict"), None) => Err(RuleError::Missing {
            setting: "members",
            hint: "how many members share the limit, like members=4; pace=strict needs it",
        }),
        (Some("strict"), Some(text)) => match members {
            Some(members) if members <= MEMBERS_MAX => Ok(Pace::Strict {
                members,
                place: None,
            }),
            _ => Err(RuleError::OutOfRange {
                setting: "members",
                text: text.clone(),
                why: format!("it must be 1 to {MEMBERS_MAX}"),
            }),
        },
        (_, Some(_)) => Err(RuleError::Conflict {
            first: "pace",
            second: "members",
            why: "only pace=strict has a fixed number of members; leave members= out",
        }),
        (Some("exact"), None) => Ok(Pace::Exact),
        _ => Ok(Pace::Fast),
    }
}

/// Rejects settings that are incompatible with `strict`.
///
/// It divides the one limit of a window among the members, so it excludes `burst` and tiers, and
/// needs at least [`HITS_PER_MEMBER_MIN`] hits for each member.
///
/// `algorithm` is `None` if the rule's limit is invalid, which is reported elsewhere.
pub(crate) fn check_pace(
    pace: Pace,
    has_burst: bool,
    has_tiers: bool,
    algorithm: Option<&Algorithm>,
) -> Option<RuleError> {
    let members = pace.members()?;
    if has_burst {
        return Some(RuleError::Conflict {
            first: "burst",
            second: "pace",
            why: "a token bucket has no window to share; use pace=exact or fast",
        });
    }
    if has_tiers {
        return Some(RuleError::Conflict {
            first: "tiers",
            second: "pace",
            why: "a strict rule has one limit to divide; use pace=fast or exact, \
                  or a rule per tier",
        });
    }
    let limit = u64::from(algorithm?.limit());
    let least = HITS_PER_MEMBER_MIN * u64::from(members);
    if limit >= least {
        return None;
    }
    Some(RuleError::OutOfRange {
        setting: "members",
        text: members.to_string(),
        why: format!(
            "a strict rule needs {HITS_PER_MEMBER_MIN} hits per member, {least} in total, \
             but its limit is {limit}; raise the rate or the window, or use pace=exact"
        ),
    })
}
