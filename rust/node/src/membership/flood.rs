//! Rate-limits frames from unverified sessions, and replies to unknown senders.
//!
//! Checking a signature and parsing a frame cost CPU, so the limits apply as soon as the header is
//! read. Each source may send 200 introductions or other unverified frames per second. Sources are
//! hashed by address into [`STRANGER_SOURCES`] (256) budgets, so a flood can delay the handshake of
//! a peer whose budget it shares. Sources outside the peer set (unlisted) also share one further
//! budget of 2,000 per second, which caps their total. The excess is dropped and counted
//! (`refused_strangers`). Verified sessions are exempt, because spoofing one requires its 64-bit
//! incarnation.
//!
//! Replies to unlisted sources have a separate budget, so that forged source addresses cannot make
//! this member flood a third party.
// defines: link-15

use std::net::SocketAddr;

use gabion_rule::Monotonic;

use crate::limits::{SECOND, STRANGER_FRAMES_PER_S, STRANGER_SOURCES, UNLISTED_FRAMES_PER_S};
use crate::membership::address::address_hash;

/// A token bucket with a rate and a burst of `per_s` frames.
#[derive(Clone, Copy, Debug)]
struct Budget {
    per_s: u64,
    /// When the bucket will be full again.
    full_at: Monotonic,
}

impl Budget {
    fn new(per_s: u64) -> Budget {
        Budget {
            per_s,
            full_at: Monotonic::ZERO,
        }
    }

    /// Takes one token if there is one. Each token puts `full_at` off by 1 / `per_s` seconds,
    /// and the bucket is empty when that time is a full second ahead.
    fn take(&mut self, now: Monotonic) -> bool {
        let each_ns = SECOND / self.per_s;
        let next_at = self.full_at.max(now) + each_ns;
        let fits = next_at <= now + SECOND;
        if fits {
            self.full_at = next_at;
        }
        fits
    }
}

/// The budgets for unverified traffic.
#[derive(Debug)]
pub(crate) struct Flood {
    /// Indexed by address hash; sources that collide share a budget.
    sources: Vec<Budget>,
    /// Shared by all sources outside the peer set.
    unlisted: Budget,
    replies_per_s: u64,
    /// Tokens for replies to unlisted sources, and when they were last refilled.
    replies_left: u64,
    replies_refilled_at: Monotonic,
}

impl Flood {
    pub(crate) fn new(replies_per_s: u64, now: Monotonic) -> Flood {
        Flood {
            replies_per_s,
            replies_left: replies_per_s,
            replies_refilled_at: now,
            sources: vec![Budget::new(STRANGER_FRAMES_PER_S); STRANGER_SOURCES],
            unlisted: Budget::new(UNLISTED_FRAMES_PER_S),
        }
    }

    /// Takes one reply to an unlisted source from the budget, if there is one. spec: link-4
    pub(super) fn take_reply(&mut self, now: Monotonic) -> bool {
        let gained = now
            .nanos_since(self.replies_refilled_at)
            .saturating_mul(self.replies_per_s)
            / SECOND;
        // The time advances only with a whole token, or frequent calls would never gain any.
        if gained > 0 {
            self.replies_left = (self.replies_left + gained).min(self.replies_per_s);
            self.replies_refilled_at = now;
        }
        if self.replies_left == 0 {
            return false;
        }
        self.replies_left -= 1;
        true
    }

    /// Whether a frame from an unverified session is within its budgets.
    ///
    /// `listed` says that the source is in the peer set. The source's own budget is tested first,
    /// so one flooding source cannot use up the budget that all unlisted sources share.
    pub(crate) fn admits(&mut self, from: SocketAddr, listed: bool, now: Monotonic) -> bool {
        let hash = address_hash(from);
        // Reduce before converting: with a 32-bit usize, all sources would otherwise map to 0.
        let index = usize::try_from((hash ^ (hash >> 32)) % STRANGER_SOURCES as u64).unwrap_or(0);
        let Some(source) = self.sources.get_mut(index) else {
            return false;
        };
        if !source.take(now) {
            return false;
        }
        if listed {
            return true;
        }
        self.unlisted.take(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(ip: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, ip], port))
    }

    #[test]
    fn a_source_has_its_budget_and_no_more_however_long_it_was_silent() {
        let mut flood = Flood::new(100, Monotonic::ZERO);
        for start_s in [1, 100] {
            let now = Monotonic::from_nanos(start_s * SECOND);
            let admitted = (0..5_000).filter(|_| flood.admits(addr(1, 1), true, now));
            assert_eq!(admitted.count() as u64, STRANGER_FRAMES_PER_S);
        }
        // A steady flood gets the rate, plus one second's burst however long the silence was.
        let from = Monotonic::from_nanos(200 * SECOND);
        let steady = (0..50_000u64).filter(|n| flood.admits(addr(1, 1), true, from + n * 20_000));
        let most = 2 * STRANGER_FRAMES_PER_S;
        assert!((most - 1..=most).contains(&(steady.count() as u64)));
    }

    #[test]
    fn sources_in_no_peer_set_share_a_budget_that_listed_ones_do_not_need() {
        let mut flood = Flood::new(100, Monotonic::ZERO);
        let mut admitted = 0;
        for port in 0..60_000 {
            admitted +=
                u64::from(flood.admits(addr(7, port), false, Monotonic::from_nanos(SECOND)));
        }
        assert_eq!(admitted, UNLISTED_FRAMES_PER_S);
        // The flood has hit every source budget, but a second later a peer gets through.
        assert!(flood.admits(addr(1, 7_000), true, Monotonic::from_nanos(2 * SECOND)));
    }
}
