//! Decides when the driver polls the table for new hits. spec: pmp-8
//!
//! A poll costs far more than the few rows that it finds, but peers may spend the quota of hits
//! that wait for one. An adapter in the driver's process therefore reports its hits to an
//! [`Allowance`], and wakes the driver when that is spent, so that polls can slow down even under
//! load. nginx attaches none, since its workers are separate processes.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use gabion_admit::Reading;
use gabion_rule::Monotonic;

/// The poll interval after activity.
pub const POLL_MIN_NS: u64 = 1_000_000;
/// The poll interval of an idle driver.
pub const POLL_MAX_NS: u64 = 10_000_000;

/// The poll interval while nobody waits for new hits. A token bucket's row remembers its hits for
/// an interval of at least 256 ms.
const POLL_UNHURRIED_NS: u64 = 250_000_000;
/// The weight of hits that use up all that a key had left. A *weight* is the fraction of a key's
/// remaining quota that some hits took, in fixed point: a tenth is `WHOLE / 10`.
const WHOLE: i64 = 1 << 30;
/// The allowance of a member without peers.
const UNLIMITED: i64 = i64::MAX;

/// The largest share of a key's remaining quota that one request took. A key with at most half of
/// its limit left counts as fully taken, so a single hit on it spends the [`Allowance`].
#[derive(Clone, Copy, Debug, Default)]
pub struct HitWeight(i64);

impl HitWeight {
    /// Includes `hits` that were charged to a key and left it at `reading`.
    #[inline]
    pub fn include(&mut self, hits: u32, reading: &Reading) {
        let hits = i64::from(hits);
        let weight = if hits == 0 {
            0
        } else if reading.remaining <= reading.limit / 2 {
            WHOLE
        } else {
            // 100 hits that leave 900 took a tenth of what the key had.
            hits * WHOLE / (i64::from(reading.remaining) + hits)
        };
        self.0 = self.0.max(weight);
    }
}

/// The weight of hits that may wait for the next poll. Shared by the adapter and the driver.
#[derive(Debug, Default)]
pub struct Allowance {
    /// Whether an adapter reports its hits.
    pub(crate) attached: AtomicBool,
    /// The weight that may still wait. It is spent at 0 or less.
    left: AtomicI64,
}

impl Allowance {
    /// Lets polls slow down. The adapter must pass every decision to [`Allowance::spend`].
    pub fn attach(&self) {
        self.attached.store(true, Ordering::Relaxed);
    }

    /// Takes a request's weight from the allowance. Returns whether that spent the rest of it, so
    /// that the caller must wake the driver. True at most once per poll.
    #[inline]
    pub fn spend(&self, HitWeight(weight): HitWeight) -> bool {
        if weight <= 0 || !(1..UNLIMITED).contains(&self.left.load(Ordering::Relaxed)) {
            return false;
        }
        // The release pairs with the acquire in `renew`, so the next poll sees these hits.
        let left_before = self.left.fetch_sub(weight, Ordering::AcqRel);
        // Only the request that takes the allowance from above 0 to 0 or less wakes the driver.
        (1..=weight).contains(&left_before)
    }

    /// Whether hits are waiting that should wake the driver.
    pub fn is_spent(&self) -> bool {
        self.left.load(Ordering::Acquire) <= 0
    }

    /// Grants an allowance with which all members together take at most half of what a key has
    /// left. Returns whether the previous one was spent.
    fn renew(&self, peers: usize) -> bool {
        // Each of the `peers + 1` members gets an equal part of that half.
        let allowance = match i64::try_from(peers) {
            Ok(peers @ 1..) => WHOLE / 2 / (peers + 1),
            _ => UNLIMITED,
        };
        self.left.swap(allowance, Ordering::AcqRel) <= 0
    }
}

/// When to poll. Follows the pause that the pump proposes. With an attached [`Allowance`] the
/// interval also doubles with each poll, up to [`POLL_MAX_NS`], and starts over when the allowance
/// is spent or the node sends urgent updates.
#[derive(Debug, Default)]
pub struct PollSchedule {
    /// When the next poll is due.
    due_at: Monotonic,
    /// When the last poll began.
    polled_at: Monotonic,
    /// The last poll that had a reason to hurry. The interval is the time since then, so it
    /// doubles.
    urgent_at: Monotonic,
    /// The node's total of urgent send rounds, as last seen. In such a round the node sends counts
    /// that peers need at once, so a rise shows that some key is busy.
    rounds: u64,
    /// Whether the last poll found the allowance spent.
    woken: bool,
}

/// How long the driver may sleep.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Sleep {
    /// The time of the next poll.
    pub poll_at: Monotonic,
    /// That time, or the node's deadline if it comes first.
    pub until: Monotonic,
    /// Whether a spent [`Allowance`] ends the sleep. It does not if the poll is imminent.
    pub wakeable: bool,
}

impl PollSchedule {
    /// Whether a driver that is awake for any reason should poll.
    pub fn is_due(&self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// Makes a poll due, because the allowance is spent.
    pub fn wake(&mut self) {
        self.due_at = Monotonic::ZERO;
    }

    /// Begins a poll and renews the allowance. Call it before the table is read, so that hits which
    /// the poll misses are taken from the new allowance. Without an adapter that reports hits,
    /// nothing would wake the driver, so every poll then counts as urgent.
    pub fn start_poll(&mut self, allowance: &Allowance, peers: usize, now: Monotonic) {
        self.polled_at = now;
        self.woken = allowance.renew(peers);
        if self.woken || !allowance.attached.load(Ordering::Relaxed) {
            self.urgent_at = now;
        }
    }

    /// Call afterwards, with the pause that the pump proposes.
    pub fn end_poll(&mut self, pause_ns: u64) {
        self.due_at = self.polled_at.saturating_add(pause_ns.min(POLL_MAX_NS));
    }

    /// As [`PollSchedule::end_poll`], for a member whose polls only feed its state file. A pause of
    /// 0 still says that the pump has more to do.
    pub fn end_unhurried_poll(&mut self, pause_ns: u64) {
        let pause_ns = if pause_ns == 0 { 0 } else { POLL_UNHURRIED_NS };
        self.due_at = self.polled_at.saturating_add(pause_ns);
    }

    /// Plans a sleep. `scrub_passes` is the pump's total of complete passes over the table,
    /// `rounds` the node's total of urgent send rounds, and `deadline` its next timer.
    pub fn sleep(
        &mut self,
        now: Monotonic,
        scrub_passes: u64,
        rounds: u64,
        deadline: Option<Monotonic>,
    ) -> Sleep {
        let poll_at = match scrub_passes {
            0 => self.due_at, // the first pass over the table runs at full speed
            _ => self.next_poll_at(rounds),
        };
        // `due_at` is only lowered. A driver that wakes early for another reason thus still polls
        // once the pump's own pause has passed.
        self.due_at = self.due_at.min(poll_at);
        let soonest = now.saturating_add(POLL_MIN_NS);
        Sleep {
            poll_at,
            // A deadline that is still past after a turn means that the node is waiting for the
            // socket. Sleep at least the minimum instead of spinning on it.
            until: deadline.map_or(poll_at, |timer| poll_at.min(timer.max(soonest))),
            wakeable: poll_at > soonest,
        }
    }

    /// When to poll next. After a spent allowance that is within the shortest interval. Otherwise
    /// it is after the pump's pause or the doubled interval, whichever is longer.
    fn next_poll_at(&mut self, rounds: u64) -> Monotonic {
        if self.rounds != rounds {
            self.rounds = rounds;
            self.urgent_at = self.polled_at;
        }
        // Waiting for as long as it has been calm doubles the interval: 1, 2, 4, 8 and then 10 ms.
        let calm_ns = self.polled_at.nanos_since(self.urgent_at);
        if self.woken {
            self.due_at.min(self.polled_at + POLL_MIN_NS)
        } else {
            self.due_at.max(self.polled_at + calm_ns.min(POLL_MAX_NS))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_request_spends_the_allowance() {
        for (peers, hits, remaining, limit, requests) in [
            (7, 1, 999, 1_000, &[63][..]),
            (1, 100, 900, 1_000, &[3]),
            (7, 1, 500, 1_000, &[1]),
            (7, u32::MAX, u32::MAX, u32::MAX, &[1]),
            (7, 0, 0, 1_000, &[]),
            (0, 1, 0, 1_000, &[]),
        ] {
            let allowance = Allowance::default();
            let mut weight = HitWeight::default();
            let reading = Reading {
                remaining,
                ..Reading::unused(limit)
            };
            weight.include(hits, &reading);
            allowance.renew(peers);
            let found: Vec<_> = (1..100).filter(|_| allowance.spend(weight)).collect();
            assert_eq!(found, requests);
            assert_eq!(allowance.renew(peers), !requests.is_empty());
        }
    }

    #[test]
    fn an_unhurried_driver_polls_four_times_a_second_unless_it_has_work_left() {
        let allowance = Allowance::default();
        let mut schedule = PollSchedule::default();
        // A new allowance counts as spent until the first poll renews it.
        schedule.start_poll(&allowance, 0, Monotonic::ZERO);
        for (proposed_ns, expected_ns) in [(POLL_MIN_NS, 250_000_000), (0, 0)] {
            schedule.start_poll(&allowance, 0, Monotonic::ZERO);
            schedule.end_unhurried_poll(proposed_ns);
            let sleep = schedule.sleep(Monotonic::ZERO, 1, 0, None);
            assert_eq!(sleep.poll_at, Monotonic::ZERO + expected_ns);
        }
    }

    #[test]
    fn polls_slow_down_only_while_an_adapter_reports_and_nothing_is_urgent() {
        let allowance = Allowance::default();
        let mut schedule = PollSchedule::default();
        let mut now = Monotonic::ZERO;
        let mut pauses_ms = |rounds| {
            [(); 6].map(|()| {
                schedule.start_poll(&allowance, 7, now);
                schedule.end_poll(POLL_MIN_NS);
                let sleep = schedule.sleep(now, 1, rounds, None);
                let pause_ns = sleep.poll_at - std::mem::replace(&mut now, sleep.poll_at);
                assert_eq!(sleep.wakeable, pause_ns > POLL_MIN_NS);
                pause_ns / 1_000_000
            })
        };
        assert_eq!(pauses_ms(0), [1; 6]);
        allowance.attach();
        assert_eq!(pauses_ms(0), [1, 2, 4, 8, 10, 10]);
        assert_eq!(pauses_ms(1), [1, 1, 2, 4, 8, 10]);
        assert!(allowance.spend(HitWeight(WHOLE)));
        assert_eq!(pauses_ms(1), [1, 1, 2, 4, 8, 10]);
    }
}
