//! Decides when the driver polls the table for new hits. spec: pmp-8
//!
//! An adapter reports its hits to an [`Allowance`], and wakes the driver for urgent ones, so that
//! polls can slow down even under load. `idle` lengthens the sleeps further.

use gabion_rule::Monotonic;

use crate::allowance::{Allowance, Haste, Terms};

/// The poll interval after activity.
pub const POLL_MIN_NS: u64 = 1_000_000;
/// The poll interval of an idle driver.
pub const POLL_MAX_NS: u64 = 10_000_000;

/// The poll interval while nobody waits for new hits. A token bucket's row remembers its hits for
/// an interval of at least 256 ms.
const POLL_UNHURRIED_NS: u64 = 250_000_000;

/// When to poll. Follows the pause that the pump proposes. With an attached [`Allowance`] the
/// interval also doubles with each poll, up to [`POLL_MAX_NS`], and starts over when hits are
/// urgent or the node sends urgent updates.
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
    /// The haste of the hits that the last poll found.
    haste: Haste,
}

/// How long the driver may sleep.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Sleep {
    /// The time of the next poll.
    pub poll_at: Monotonic,
    /// That time, or the node's deadline if it comes first.
    pub until: Monotonic,
    /// The hits that end the sleep, for [`Allowance::watch`]. None do if the poll is imminent.
    pub wakes_at: Haste,
    /// Whether the last poll found no hits that needed haste.
    pub(crate) is_calm: bool,
}

impl PollSchedule {
    /// Whether a driver that is awake for any reason should poll.
    pub fn is_due(&self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// Makes a poll due, because hits have woken the driver.
    pub fn wake(&mut self) {
        self.due_at = Monotonic::ZERO;
    }

    /// Begins a poll and renews the allowance. Call it before the table is read, so that hits which
    /// the poll misses are taken from the new allowance. Without an adapter that reports hits,
    /// nothing would wake the driver, so every poll then counts as urgent.
    pub fn start_poll(&mut self, allowance: &Allowance, terms: Terms, now: Monotonic) {
        self.polled_at = now;
        self.haste = allowance.renew(terms);
        if self.haste == Haste::Urgent || !allowance.is_attached() {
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
            wakes_at: if poll_at > soonest {
                Haste::Urgent
            } else {
                Haste::None
            },
            is_calm: self.haste == Haste::None,
        }
    }

    /// When to poll next. After urgent hits that is within the shortest interval. Otherwise
    /// it is after the pump's pause or the doubled interval, whichever is longer.
    fn next_poll_at(&mut self, rounds: u64) -> Monotonic {
        if self.rounds != rounds {
            self.rounds = rounds;
            self.urgent_at = self.polled_at;
        }
        // Waiting for as long as it has been calm doubles the interval: 1, 2, 4, 8 and then 10 ms.
        let calm_ns = self.polled_at.nanos_since(self.urgent_at);
        if self.haste == Haste::Urgent {
            self.due_at.min(self.polled_at + POLL_MIN_NS)
        } else {
            self.due_at.max(self.polled_at + calm_ns.min(POLL_MAX_NS))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allowance::tests::{hit, terms};

    #[test]
    fn an_unhurried_driver_polls_four_times_a_second_unless_it_has_work_left() {
        let allowance = Allowance::default();
        let mut schedule = PollSchedule::default();
        for (proposed_ns, expected_ns) in [(POLL_MIN_NS, 250_000_000), (0, 0)] {
            schedule.start_poll(&allowance, terms(0), Monotonic::ZERO);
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
                schedule.start_poll(&allowance, terms(7), now);
                schedule.end_poll(POLL_MIN_NS);
                let sleep = schedule.sleep(now, 1, rounds, None);
                let pause_ns = sleep.poll_at - std::mem::replace(&mut now, sleep.poll_at);
                assert_eq!(sleep.wakes_at == Haste::Urgent, pause_ns > POLL_MIN_NS);
                pause_ns / 1_000_000
            })
        };
        assert_eq!(pauses_ms(0), [1; 6]);
        allowance.attach();
        assert_eq!(pauses_ms(0), [1, 2, 4, 8, 10, 10]);
        assert_eq!(pauses_ms(1), [1, 1, 2, 4, 8, 10]);
        hit(&allowance, 1, 0, 10);
        assert_eq!(pauses_ms(1), [1, 1, 2, 4, 8, 10]);
    }
}
