//! Tracks pauses of the driver, during which requests are admitted but peers do not hear of them,
//! so that the reported bound can allow for them. spec: bnd-4
//!
//! Memory is bounded by rounding up: a stall may be reported as longer or more recent than it was,
//! but never as shorter or older.

use std::collections::VecDeque;

use gabion_rule::Monotonic;

use crate::limits::{MS, Tunables};

/// An idle driver collects new hits within this time, nanoseconds. spec: pmp-8
pub(crate) const REST_TURN_NS: u64 = 10 * MS;

/// Most stalls kept; beyond that, the two latest are merged.
const STALLS_MAX: usize = 32;

#[derive(Debug)]
struct Stall {
    end: Monotonic,
    /// By how much the pause exceeded an idle turn.
    length_ns: u64,
}

/// Recent stalls, oldest first. Lengths decrease, because a stall makes earlier, shorter ones
/// irrelevant.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    kept: VecDeque<Stall>,
    /// The end of the driver's last *rest*: a planned sleep with nothing to do, which is no stall.
    pub(crate) rested_until: Monotonic,
}

impl Stalls {
    /// The time since the driver's last call, or since the end of a later rest.
    pub(crate) fn absence_ns(&self, last_at: Monotonic, now: Monotonic) -> u64 {
        now.nanos_since(last_at.max(self.rested_until))
    }

    /// Records the time since the driver's last call. Any excess over an idle turn is a stall.
    pub(crate) fn observe(&mut self, last_at: Monotonic, now: Monotonic, t: &Tunables) {
        let gap_ns = self.absence_ns(last_at, now);
        if gap_ns > REST_TURN_NS {
            // Discard stalls too old to affect a live peer. An update waits for up to a heartbeat
            // before it is sent, and a peer that stays silent for the timeout counts as down.
            self.forget(now.saturating_sub(4 * t.peer_timeout_ns + t.heartbeat_ns));
            self.push(now, gap_ns - REST_TURN_NS);
        }
    }

    /// The longest stall that may have delayed collecting or sending an update up to `age_ns` old.
    /// spec: bnd-4
    pub(crate) fn stalled_ns(&self, age_ns: u64, now: Monotonic) -> u64 {
        // A stall in that time makes the hit older by its length, so look back that much further.
        let delay_ns = self.longest_ns(now.saturating_sub(age_ns));
        self.longest_ns(now.saturating_sub(age_ns.saturating_add(delay_ns)))
    }

    fn push(&mut self, end: Monotonic, length_ns: u64) {
        self.kept.retain(|stall| stall.length_ns > length_ns);
        if self.kept.len() < STALLS_MAX {
            self.kept.push_back(Stall { end, length_ns });
        } else if let Some(latest) = self.kept.back_mut() {
            // The latest stall is longer than this one, and stands in for it.
            latest.end = end;
        }
    }

    /// Drops the stalls that ended before `since`.
    fn forget(&mut self, since: Monotonic) {
        while self.kept.front().is_some_and(|old| old.end < since) {
            self.kept.pop_front();
        }
    }

    /// The length of the longest stall that ended at `since` or later; 0 if there is none.
    fn longest_ns(&self, since: Monotonic) -> u64 {
        // Lengths decrease, so the oldest is the longest.
        let oldest = self.kept.iter().find(|stall| stall.end >= since);
        oldest.map_or(0, |stall| stall.length_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ns: u64) -> Monotonic {
        Monotonic::from_nanos(ns)
    }

    #[test]
    fn the_longest_recent_stall_is_found_in_bounded_memory() {
        let mut stalls = Stalls::default();
        let all: Vec<(Monotonic, u64)> =
            (1..2_000).map(|n| (at(n * 100), n * 7_919 % 97)).collect();
        for (end, length) in &all {
            stalls.push(*end, *length);
            assert!(stalls.kept.len() <= STALLS_MAX);
        }
        for since in 0..2_100 {
            let late = all.iter().filter(|(end, _)| *end >= at(since * 100));
            let longest = late.map(|(_, length)| *length).max().unwrap_or(0);
            assert_eq!(stalls.longest_ns(at(since * 100)), longest, "{since}");
        }
        stalls.forget(Monotonic::MAX);
        assert_eq!(stalls.longest_ns(Monotonic::ZERO), 0);
    }

    #[test]
    fn merged_stalls_are_never_underestimated() {
        let mut stalls = Stalls::default();
        let all: Vec<(Monotonic, u64)> = (0..200).map(|n| (at(n * 10), 1_000 - n)).collect();
        for (end, length) in &all {
            stalls.push(*end, *length);
        }
        for (end, length) in &all {
            assert!(stalls.longest_ns(*end) >= *length, "{end:?}");
        }
    }
}
