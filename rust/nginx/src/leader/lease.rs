//! The lease that elects one worker to run gossip. Pure arithmetic: callers pass the time in.
//!
//! Each worker applies the result of `step` with a compare-and-swap, so only one of several
//! candidates wins. A *term* is the time that a lease lasts without renewal.
//!
//! One shared word has the holder's id in its high half, and the expiry tick in its low half. The
//! id is 32 random bits, because process ids are reused. A dead or stalled holder can be replaced
//! after one term, so two workers never both keep renewing. Ticks are compared as serial numbers
//! and may wrap.

use gabion_rule::Monotonic;

use crate::limits::{LEASE_TERM_TICKS, LEASE_TICK_MS};

/// The tick that a time falls in.
pub(crate) fn tick_of(time: Monotonic) -> u32 {
    // Truncation is intended: ticks are serial numbers with a period of 497 days.
    u32::try_from((time.as_nanos() / (LEASE_TICK_MS * 1_000_000)) & u64::from(u32::MAX))
        .unwrap_or(0)
}

/// A decoded lease word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The holder's id, or 0 if the lease is free.
    pub holder: u32,
    /// The tick at which it expires.
    pub until: u32,
}

impl Lease {
    /// Decodes the zone's word.
    pub(crate) fn from_word(word: u64) -> Self {
        let [a, b, c, d, e, f, g, h] = word.to_be_bytes();
        Lease {
            holder: u32::from_be_bytes([a, b, c, d]),
            until: u32::from_be_bytes([e, f, g, h]),
        }
    }

    /// Encodes it for the zone.
    pub(crate) fn word(self) -> u64 {
        u64::from(self.holder) << 32 | u64::from(self.until)
    }

    fn has_expired(self, now: u32) -> bool {
        // Serial comparison: `now` is past `until` when it is less than half a period ahead. With
        // `until` at `u32::MAX` and `now` wrapped to 2, the difference is 3, so the lease has
        // expired. With `now` one tick before `until`, it is `u32::MAX`, so the lease holds.
        self.holder == 0 || now.wrapping_sub(self.until) < u32::MAX / 2
    }
}

/// What a worker should do after reading the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Another worker holds it.
    Wait,
    /// This worker holds it: compare-and-swap to this word to renew it.
    Renew(u64),
    /// It is free or expired: a successful compare-and-swap to this word acquires it.
    Take(u64),
}

/// The next step for worker `me` (not 0), which read `word` at tick `now`.
pub(crate) fn step(word: u64, me: u32, now: u32) -> Step {
    let lease = Lease::from_word(word);
    let mine = Lease {
        holder: me,
        until: now.wrapping_add(LEASE_TERM_TICKS),
    };
    if lease.holder == me {
        Step::Renew(mine.word())
    } else if lease.has_expired(now) {
        Step::Take(mine.word())
    } else {
        Step::Wait
    }
}

/// The word that releases the lease, if `me` holds it.
pub(crate) fn release(word: u64, me: u32) -> Option<u64> {
    (Lease::from_word(word).holder == me).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_free_lease_is_taken_held_renewed_and_given_up() {
        let Step::Take(word) = step(0, 7, 1_000) else {
            panic!("free")
        };
        assert_eq!(step(word, 8, 1_001), Step::Wait);
        assert!(matches!(step(word, 7, 1_001), Step::Renew(next) if next != word));
        assert_eq!(release(word, 8), None);
        assert_eq!(release(word, 7), Some(0));
    }

    #[test]
    fn a_dead_holder_is_replaced_after_its_term() {
        let Step::Take(word) = step(0, 7, 1_000) else {
            panic!("free")
        };
        assert_eq!(step(word, 8, 1_000 + LEASE_TERM_TICKS - 1), Step::Wait);
        assert!(matches!(
            step(word, 8, 1_000 + LEASE_TERM_TICKS),
            Step::Take(_)
        ));
    }

    #[test]
    fn ticks_may_wrap() {
        let now = u32::MAX - 10;
        let Step::Take(word) = step(0, 7, now) else {
            panic!("free")
        };
        assert_eq!(step(word, 8, now.wrapping_add(20)), Step::Wait);
        let after = now.wrapping_add(LEASE_TERM_TICKS);
        assert!(matches!(step(word, 8, after), Step::Take(_)));
        assert_eq!(
            tick_of(Monotonic::MAX),
            tick_of(Monotonic::MAX),
            "no overflow"
        );
        let period_ns = (1u64 << 32) * LEASE_TICK_MS * 1_000_000;
        assert_eq!(
            tick_of(Monotonic::from_nanos(period_ns + LEASE_TICK_MS * 1_000_000)),
            1
        );
    }
}
