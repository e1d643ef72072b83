//! The result of evaluating one counter: a [`Reading`] of its state, and a [`Verdict`] on the hits.

use crate::limits::SECOND_NS;

/// Whether the hits are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// They fit.
    Allowed,
    /// They would exceed the limit.
    Denied,
}

/// A counter's state, as reported to callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Reading {
    /// The window's limit, or a token bucket's burst, in hits.
    pub limit: u32,
    /// Hits of quota left; never more than `limit`.
    pub remaining: u32,
    /// Nanoseconds until the answer can change; 0 = now.
    pub reset_ns: u64,
    /// The hits of this member and of its peers that count now. For a token bucket, the tokens that
    /// have yet to be refilled, rounded up. It can exceed `limit` if members have admitted hits
    /// before they knew of each other's, under a dry run, or after an *overdraft*, which charges
    /// hits although they do not fit.
    pub used: u64,
}

impl Reading {
    /// The reading of a counter without hits.
    #[inline]
    pub fn unused(limit: u32) -> Reading {
        Reading {
            limit,
            remaining: limit,
            reset_ns: 0,
            used: 0,
        }
    }

    /// Whether this member's share is used up although the limit is not reached. Without shares,
    /// `remaining` is 0 only once `used` has reached `limit`.
    #[inline]
    pub fn is_share_used_up(&self) -> bool {
        self.remaining == 0 && self.used < u64::from(self.limit)
    }
}

/// The answer to one charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Verdict {
    /// Whether the hits are allowed.
    pub outcome: Outcome,
    /// The counter, including the hits if they were recorded. Dry runs and overdrafts record them
    /// even when denied.
    pub reading: Reading,
    /// The *wait* of a denial: the shortest time until the same hits would fit with no other
    /// traffic, in nanoseconds. It is at least 1 when denied, and 0 when allowed.
    ///
    /// Hits above the limit never fit, and a counter only knows when its own window ends.
    /// `gabion-pipeline`, which combines the verdicts of a request, therefore raises such a wait to
    /// at least a minute, and sets that of `mode: deny`, which denies every request, to exactly a
    /// minute. nginx reports the longer of the waits of its rules and of `gabion_limit_req`,
    /// whichever of them denies the request.
    // defines: adm-8
    pub retry_after_ns: u64,
}

impl Verdict {
    /// An admission with `reading`.
    #[inline]
    pub fn allowed(reading: Reading) -> Verdict {
        Verdict {
            outcome: Outcome::Allowed,
            reading,
            retry_after_ns: 0,
        }
    }

    /// A denial with `reading`. The wait is raised to at least 1 ns.
    #[inline]
    pub fn denied(reading: Reading, wait_ns: u64) -> Verdict {
        Verdict {
            outcome: Outcome::Denied,
            reading,
            retry_after_ns: wait_ns.max(1),
        }
    }

    /// Whether this is a *share denial*: the hits fit the limit, but not this member's share of it
    /// under `pace: strict`.
    ///
    /// Such a denial shows `remaining` 0, and its wait lasts to the end of the window's current
    /// time bucket. It is counted in `share_denials` and marked in denial logs. A check of 0 hits
    /// is never denied by a share, but shows `remaining` 0 if one hit would be. Under `strict`,
    /// `remaining` is always at most the unused share.
    // defines: pace-8
    #[inline]
    pub fn is_on_share(&self) -> bool {
        self.outcome == Outcome::Denied && self.reading.is_share_used_up()
    }
}

/// A wait as the whole seconds of a `Retry-After` field. It is rounded up and at least 1, so that a
/// client that obeys it does not return too early: 1 ns gives 1, and 1.2 s gives 2.
// defines: adm-9
pub fn retry_after_seconds(ns: u64) -> u64 {
    ns.div_ceil(SECOND_NS).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_never_zero_and_rounds_up() {
        assert_eq!(retry_after_seconds(0), 1);
        assert_eq!(retry_after_seconds(1), 1);
        assert_eq!(retry_after_seconds(SECOND_NS), 1);
        assert_eq!(retry_after_seconds(SECOND_NS + 1), 2);
        assert_eq!(retry_after_seconds(u64::MAX), u64::MAX.div_ceil(SECOND_NS));
        assert_eq!(Verdict::denied(Reading::unused(1), 0).retry_after_ns, 1);
    }
}
