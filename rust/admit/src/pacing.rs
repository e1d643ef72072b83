//! How members divide a window's limit, as set by a rule's `pace`.

use gabion_rule::Pace;

/// How the members share a window's limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pacing {
    /// A member admits while its own hits, the remote hits that it knows and the new hits fit the
    /// limit. Hits that are not replicated yet therefore cause over-admission.
    // defines: pace-1
    #[default]
    Fast,
    /// Each member is also restricted to a fixed *share*, and so can deny below the limit. The
    /// share is assigned by the member's configured ordinal, and needs no replication.
    ///
    /// The cluster's hits in the buckets that the window counts then never exceed the limit,
    /// despite loss, delay, partitions, restarts and joins. This assumes that tables have space,
    /// and that the clock of a restarted member is within 250 ms. `tests/strict_model.rs` checks a
    /// model of this exhaustively, and the simulator's `strict` checker runs on every seed.
    // defines: pace-9
    Strict {
        /// The number of shares; at least 1.
        members: u32,
        /// This member's ordinal, from 0. It has no share unless this is below `members`.
        ordinal: u32,
    },
}

impl Pacing {
    /// `strict` pacing for the member with ordinal `ordinal`. spec: pace-6
    pub fn strict(members: u32, ordinal: u32) -> Pacing {
        Pacing::Strict {
            members: members.max(1),
            ordinal,
        }
    }

    /// The pacing for a rule's `pace` on this member. Under `strict`, a member without an ordinal
    /// gets `u32::MAX`, and so no share.
    pub fn of(pace: Pace) -> Pacing {
        match pace {
            Pace::Fast | Pace::Exact => Pacing::Fast,
            Pace::Strict { members, place } => Pacing::strict(members, place.unwrap_or(u32::MAX)),
        }
    }

    /// This member's share of `limit` under `strict`; otherwise the whole limit. spec: pace-5
    #[inline]
    pub fn part_of(self, limit: u32) -> u32 {
        match self {
            Pacing::Fast => limit,
            Pacing::Strict { members, ordinal } if ordinal >= members => 0,
            Pacing::Strict { members, .. } => limit / members.max(1),
        }
    }

    /// This member's ordinal under `strict`.
    pub fn ordinal(self) -> Option<u32> {
        match self {
            Pacing::Fast => None,
            Pacing::Strict { ordinal, .. } => Some(ordinal),
        }
    }

    /// Whether decisions check a share.
    #[inline]
    pub fn shares(self) -> bool {
        self != Pacing::Fast
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WindowPlan;
    use gabion_rule::{ClusterTime, Sliding};

    fn at(ns: u64) -> ClusterTime {
        ClusterTime::from_nanos(ns)
    }

    #[test]
    fn strict_shares_never_add_up_to_more_than_the_limit() {
        for limit in [0u32, 1, 7, 8, 1_000, u32::MAX] {
            for members in [1u32, 2, 3, 7, 1_000] {
                let part = |ordinal| u64::from(Pacing::strict(members, ordinal).part_of(limit));
                let all: u64 = (0..members + 3).map(part).sum();
                assert!(all <= u64::from(limit));
                assert!(
                    u64::from(limit) - all < u64::from(members),
                    "{limit} / {members}"
                );
                assert_eq!(part(members), 0, "a surplus member");
            }
        }
    }

    #[test]
    fn only_windows_that_begin_after_the_counters_are_complete() {
        let fixed = WindowPlan::new(10, 100, 100, Sliding::Live);
        let cases = [
            (200, 250, None),
            (201, 250, Some(50)),
            (201, 300, None),
            (0, 5, None),
        ];
        for (born_ns, now_ns, unknown) in cases {
            assert_eq!(
                fixed.unknown_ns(at(born_ns), at(now_ns)),
                unknown,
                "{born_ns} {now_ns}"
            );
        }
        let sliding = WindowPlan::new(10, 100, 25, Sliding::Strict);
        assert_eq!(sliding.unknown_ns(at(201), at(230)), Some(95));
        assert_eq!(sliding.unknown_ns(at(201), at(325)), None);
    }
}
