//! Pacing: how members divide a window's limit, as set by a rule's `pace`.
//!
//! The members of a cluster learn of each other's hits with a delay, during which they can all
//! spend the same quota. To limit that, the counter table checks each charge against `Pacing`, the
//! rule's setting, and `Crowd`, the live members.
//!
//! With `fast`, the default, a member admits while its own hits, the remote hits that it knows and
//! the new hits fit the limit. Hits that are not replicated yet therefore cause over-admission.
//! `paced` and `strict` also restrict each member to a *share*, and so can deny below the limit.
//! They apply to windows only.
//!
//! With `paced`, time is divided into *slices* that are long enough for a hit to replicate. In each
//! slice a member may use a share of the remaining quota, small enough that all shares fit
//! together. A costly request might never fit a share, so members also take turns at using up to
//! half of the remaining quota, or all of it when too little remains to divide. These shares apply
//! only in the library's synchronous check. Wherever a request can wait, `paced` instead asks the
//! one member that grants the key's quota (its *owner*), as `pace: exact` does.
//!
//! With `strict`, each member has a fixed share, assigned by its configured *ordinal* (an index
//! from 0, called `place` in the code), and needs no replication. The cluster's hits in the time
//! buckets that the window counts then never exceed the limit, despite loss, delay, partitions,
//! restarts and joins. This assumes that tables have space, and that the clock of a restarted
//! member is within 250 ms. `tests/strict_model.rs` checks a model of this exhaustively, and the
//! simulator's `strict` checker runs on every seed.
// defines: pace-1, pace-9

use gabion_rule::Pace;

use crate::limits::{SLICE_SHIFT_MAX, SLICE_SHIFT_MIN};

/// How the members share a window's limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pacing {
    /// No shares.
    #[default]
    Fast,
    /// Shares of the remaining quota.
    Paced,
    /// A fixed share of the limit.
    Strict {
        /// The number of shares; at least 1.
        members: u32,
        /// This member's ordinal, from 0. It has no share unless this is below `members`.
        place: u32,
    },
}

impl Pacing {
    /// `strict` pacing for the member with ordinal `place`. spec: pace-6
    pub fn strict(members: u32, place: u32) -> Pacing {
        Pacing::Strict {
            members: members.max(1),
            place,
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
            Pacing::Fast | Pacing::Paced => limit,
            Pacing::Strict { members, place } if place >= members => 0,
            Pacing::Strict { members, .. } => limit / members.max(1),
        }
    }

    /// This member's ordinal under `strict`.
    pub fn place(self) -> Option<u32> {
        match self {
            Pacing::Fast | Pacing::Paced => None,
            Pacing::Strict { place, .. } => Some(place),
        }
    }

    /// Whether decisions check a share.
    #[inline]
    pub fn shares(self) -> bool {
        self != Pacing::Fast
    }
}

/// The cluster membership as `paced` needs it, packed into one word of the table.
///
/// The gossip thread writes that word, and decisions read it, since they cannot ask the thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Crowd {
    /// Live members, including this one. Both 0 and 1 mean that it is alone.
    pub members: u16,
    /// This member's rank among them, from 0. All members use the same order. Unlike the configured
    /// ordinal of `strict`, the rank follows from the members' ids, and changes as members come and
    /// go.
    pub place: u16,
    /// A slice is 2^this nanoseconds: long enough for an update to reach every live member, but at
    /// most about a second.
    pub slice_shift: u8,
}

impl Crowd {
    /// The membership for a cluster whose replication lag is at most `lag_ns`. spec: pace-3
    pub fn new(members: usize, place: usize, lag_ns: u64) -> Crowd {
        // The logarithm, rounded up: 5 ms is between 2^22 and 2^23 ns, and gives 23.
        let shift = u64::BITS - lag_ns.saturating_sub(1).leading_zeros();
        let shift = u8::try_from(shift).unwrap_or(SLICE_SHIFT_MAX);
        Crowd {
            members: u16::try_from(members).unwrap_or(u16::MAX),
            place: u16::try_from(place).unwrap_or(u16::MAX),
            slice_shift: shift.clamp(SLICE_SHIFT_MIN, SLICE_SHIFT_MAX),
        }
    }

    /// Packs it into one word. Only [`Crowd::default`] gives 0.
    pub fn to_word(self) -> u64 {
        // 3 members, rank 2 and a shift of 21 are 0x15_0002_0003.
        u64::from(self.members)
            | (u64::from(self.place) << 16)
            | (u64::from(self.slice_shift) << 32)
    }

    /// The inverse of [`Crowd::to_word`]. The shift is cut to 6 bits, so that any word gives a
    /// valid shift of a `u64`.
    #[allow(clippy::cast_possible_truncation)] // the fields are those bits
    #[inline]
    pub fn from_word(word: u64) -> Crowd {
        Crowd {
            members: word as u16,
            place: (word >> 16) as u16,
            slice_shift: (word >> 32) as u8 & 63,
        }
    }

    /// The slice of `now_ns`, by cluster time.
    #[inline]
    pub fn slice(self, now_ns: u64) -> u64 {
        now_ns >> self.slice_shift
    }

    /// Whether `slice` is this member's turn. Only even slices are turns, so that the hits of one
    /// turn replicate before the next begins. spec: pace-4
    #[inline]
    pub fn has_turn(self, slice: u64) -> bool {
        // Of 3 members, the one with rank 1 has slices 2, 8, 14 and so on.
        slice % 2 == 0 && (slice / 2) % u64::from(self.members.max(1)) == u64::from(self.place)
    }

    /// Whether `hits` more fit in this member's share. `taken` is what it has admitted in this
    /// slice, and `left` is the window's remaining quota as seen here. The share is
    /// `(left + taken) / (2 * members)`, or more on this member's turn. A lone member is not
    /// restricted. spec: pace-2, pace-4
    #[inline]
    pub fn admits(self, taken: u64, left: u64, hits: u32, slice: u64) -> bool {
        let members = u64::from(self.members);
        if members <= 1 {
            return true;
        }
        // Half of the quota is divided, because a slice's hits may not reach the other members
        // until the next slice ends. With 3 members and 100 left at the start, each may take 16.
        let parts = 2 * members;
        // `left` has already fallen by `taken`. Adding that back keeps the share from shrinking as
        // this member uses it.
        let start = left.saturating_add(taken);
        let wanted = taken.saturating_add(u64::from(hits));
        if wanted.saturating_mul(parts) <= start {
            return true;
        }
        // On its turn a member may take the half that the others' shares leave, or everything if
        // their shares round to zero.
        self.has_turn(slice) && (start < parts || wanted <= start / 2)
    }

    /// Nanoseconds from `now_ns` until its next slice; at least 1.
    #[inline]
    pub fn slice_rest_ns(self, now_ns: u64) -> u64 {
        let length = 1u64 << self.slice_shift;
        // The mask takes the remainder: with slices of 8, 21 & 7 = 5 have passed and 3 are left.
        length - (now_ns & (length - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WindowPlan;
    use gabion_rule::Sliding;

    fn crowd(members: usize, place: usize) -> Crowd {
        Crowd::new(members, place, 10_000_000)
    }

    #[test]
    fn membership_fits_a_word_and_a_slice_is_longer_than_the_lag() {
        for (members, place, lag_ns) in [(0, 0, 0), (1, 0, 1), (16, 15, 12_000_000)] {
            let crowd = Crowd::new(members, place, lag_ns);
            assert_eq!(Crowd::from_word(crowd.to_word()), crowd);
            assert!(1u64 << crowd.slice_shift >= lag_ns);
            assert!(1u64 << crowd.slice_shift < 2 * lag_ns.max(1 << 21));
        }
        let far = Crowd::new(1_000_000, 1_000_000, u64::MAX);
        assert_eq!(Crowd::from_word(far.to_word()), far);
        assert_eq!(Crowd::from_word(0), Crowd::default());
    }

    #[test]
    fn the_shares_of_all_members_fit_over_two_slices() {
        for members in [2usize, 3, 16, 200] {
            for left in [0u64, 1, 5, 31, 32, 33, 1_000, 40_000] {
                let mut all = 0;
                for place in 0..members {
                    for slice in [2 * place as u64, 2 * place as u64 + 1] {
                        let (mut taken, crowd) = (0, crowd(members, place));
                        let most = left / (2 * members as u64) + 2;
                        while taken < most && crowd.admits(taken, left - taken, 1, slice | 1) {
                            taken += 1;
                        }
                        all += taken;
                    }
                }
                assert!(all <= left, "{members} members take {all} of {left}");
            }
        }
    }

    #[test]
    fn members_take_turns_when_shares_round_to_zero() {
        let members = 5;
        for slice in 0..40u64 {
            let on_turn = (0..members).filter(|&place| crowd(members, place).has_turn(slice));
            assert_eq!(
                on_turn.count(),
                usize::from(slice % 2 == 0),
                "slice {slice}"
            );
            let who = usize::try_from(slice / 2).unwrap() % members;
            for place in 0..members {
                let admitted = crowd(members, place).admits(0, 9, 9, slice);
                assert_eq!(admitted, slice % 2 == 0 && place == who);
            }
        }
        // Many hits at once come through in a turn, up to half of what is left.
        assert!(crowd(5, 0).admits(0, 100, 50, 0) && !crowd(5, 0).admits(0, 100, 51, 0));
        assert!(!crowd(5, 0).admits(0, 100, 50, 1) && crowd(5, 0).admits(0, 100, 10, 1));
        assert!(
            crowd(1, 0).admits(0, 100, 100, 1),
            "alone there is nobody to share with"
        );
    }

    #[test]
    fn strict_shares_never_add_up_to_more_than_the_limit() {
        for limit in [0u32, 1, 7, 8, 1_000, u32::MAX] {
            for members in [1u32, 2, 3, 7, 1_000] {
                let part = |place| u64::from(Pacing::strict(members, place).part_of(limit));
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
                fixed.unknown_ns(born_ns, now_ns),
                unknown,
                "{born_ns} {now_ns}"
            );
        }
        let sliding = WindowPlan::new(10, 100, 25, Sliding::Strict);
        assert_eq!(sliding.unknown_ns(201, 230), Some(95));
        assert_eq!(sliding.unknown_ns(201, 325), None);
    }
}
