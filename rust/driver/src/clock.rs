//! The cluster clock: local monotonic time plus an offset that the cluster agrees on.
//!
//! A reading costs one vDSO call and one atomic load, and setting the wall clock does not step it.
//! The node compares this clock with the peers', and computes corrections. The driver applies them
//! at once (a step) or a little in each turn of its loop (slewing). Cluster time is not strictly
//! monotonic: a step can set it back, and so can slewing, by one turn's adjustment, which is
//! typically microseconds.

use std::sync::atomic::{AtomicI64, Ordering};

use gabion_node::Now;
use gabion_node::limits::DECAY_MAX_PPM;
use gabion_rule::{ClusterTime, Monotonic};
use rustix::time::{ClockId, Timespec, clock_gettime};

use crate::limits::SLEW_PPM;

/// Readings of two clocks further apart than this are not compared.
const READING_MAX_NS: u64 = 500_000;

/// Reads the host's monotonic clock.
#[inline]
pub fn monotonic_now() -> Monotonic {
    Monotonic::from_nanos(nanoseconds(clock_gettime(ClockId::Monotonic)))
}

/// Wall-clock time in nanoseconds since 1970; 0 if the clock is set earlier.
pub(crate) fn wall_clock_ns() -> u64 {
    nanoseconds(clock_gettime(ClockId::Realtime))
}

#[inline]
fn nanoseconds(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let fraction = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds
        .saturating_mul(1_000_000_000)
        .saturating_add(fraction)
}

/// The time that decisions use. Only the driver adjusts it.
#[derive(Debug)]
pub struct ClusterClock {
    offset_ns: AtomicI64,
    /// A simulated error of the host's clock, for tests.
    host_ahead_ns: u64,
}

impl ClusterClock {
    /// A clock that agrees with this host's wall clock at this moment.
    pub fn from_wall_clock() -> Self {
        Self::ahead_of_wall_clock(0)
    }

    /// A clock that is ahead of this host's wall clock, to test clock errors.
    pub fn ahead_of_wall_clock(ahead_ns: u64) -> Self {
        let wall_ns = wall_clock_ns().saturating_add(ahead_ns);
        Self {
            host_ahead_ns: ahead_ns,
            ..Self::with_offset(difference_ns(wall_ns, monotonic_now().as_nanos()))
        }
    }

    /// A clock with a known offset (kept by an earlier driver), in nanoseconds.
    pub fn with_offset(offset_ns: i64) -> Self {
        Self {
            offset_ns: AtomicI64::new(offset_ns),
            host_ahead_ns: 0,
        }
    }

    /// The present cluster time.
    #[inline]
    pub fn now(&self) -> ClusterTime {
        self.at(monotonic_now())
    }

    /// Cluster time at a given monotonic time.
    #[inline]
    pub fn at(&self, mono: Monotonic) -> ClusterTime {
        ClusterTime::from_nanos(mono.as_nanos()).saturating_add_signed(self.offset_ns())
    }

    /// What is added to monotonic time, in nanoseconds.
    #[inline]
    pub fn offset_ns(&self) -> i64 {
        // Relaxed: it publishes no other memory, and any recent value will do.
        self.offset_ns.load(Ordering::Relaxed)
    }

    /// The host's wall clock and the other clocks at one moment; `None` when the thread was
    /// preempted between the readings.
    pub(crate) fn read_host(&self) -> Option<(u64, Now)> {
        let mono = monotonic_now();
        let host_ns = wall_clock_ns().saturating_add(self.host_ahead_ns);
        let now = Now {
            mono,
            cluster: self.at(mono),
        };
        (monotonic_now() - mono < READING_MAX_NS).then_some((host_ns, now))
    }

    /// Sets the offset. Only this clock's driver may call it.
    pub fn set_offset(&self, offset_ns: i64) {
        self.offset_ns.store(offset_ns, Ordering::Relaxed);
    }
}

/// `a - b`, saturating at the ends of the signed range.
pub(crate) fn difference_ns(a: u64, b: u64) -> i64 {
    let wide = i128::from(a) - i128::from(b);
    i64::try_from(wide).unwrap_or(if wide < 0 { i64::MIN } else { i64::MAX })
}

/// Applies the node's clock corrections, by stepping or slewing.
#[derive(Debug, Clone)]
pub(crate) struct Steering {
    /// The offset at the start. The node's corrections are relative to it.
    base_ns: i64,
    /// The offset that the latest correction asks for.
    target_ns: i64,
    /// The offset in use, which moves towards `target_ns`.
    current_ns: i64,
    /// The time up to which slewing has been applied.
    moved_at: Monotonic,
    /// The rate of slewing, in parts per million of the time that passes.
    slew_ppm: u64,
}

impl Steering {
    /// Starts at `offset_ns`, which corrections are relative to.
    pub(crate) fn new(offset_ns: i64, mono: Monotonic) -> Self {
        Self {
            base_ns: offset_ns,
            target_ns: offset_ns,
            current_ns: offset_ns,
            moved_at: mono,
            slew_ppm: SLEW_PPM,
        }
    }

    /// Takes the node's whole correction since the start, which replaces the previous one. With
    /// `step` it applies at once.
    pub(crate) fn correct(&mut self, correction_ns: i64, step: bool, mono: Monotonic) {
        self.advance(mono);
        self.target_ns = self.base_ns.saturating_add(correction_ns);
        if step {
            self.current_ns = self.target_ns;
        }
        // Aim to arrive in two seconds: 4 ms in 2 s is 4,000,000 / 2,000 = 2,000 ppm. The node
        // moves cluster time back towards the hosts' clocks at up to `DECAY_MAX_PPM` (1%), and
        // `SLEW_PPM` alone could not keep up with that.
        let needed_ppm = self.target_ns.abs_diff(self.current_ns) / 2_000;
        self.slew_ppm = needed_ppm.clamp(SLEW_PPM, SLEW_PPM + DECAY_MAX_PPM);
    }

    /// Moves towards the target for the time that passed; returns the offset to use now.
    pub(crate) fn advance(&mut self, mono: Monotonic) -> i64 {
        let passed_ns = mono.nanos_since(self.moved_at);
        let most_ns = passed_ns.saturating_mul(self.slew_ppm) / 1_000_000;
        if most_ns == 0 && self.current_ns != self.target_ns {
            return self.current_ns; // less than a nanosecond so far; let time accumulate
        }
        self.moved_at = self.moved_at.max(mono);
        let most_ns = i64::try_from(most_ns).unwrap_or(i64::MAX);
        let missing_ns = self.target_ns.saturating_sub(self.current_ns);
        self.current_ns = self
            .current_ns
            .saturating_add(missing_ns.clamp(most_ns.saturating_neg(), most_ns));
        self.current_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    fn at(ns: u64) -> Monotonic {
        Monotonic::from_nanos(ns)
    }

    #[test]
    fn a_fresh_clock_agrees_with_the_wall_clock() {
        for ahead_ns in [0, 3_600 * SECOND_NS] {
            // The two clocks are read one after the other, so the result lies between these.
            let wall_ns = wall_clock_ns();
            let mono = monotonic_now();
            let clock = ClusterClock::ahead_of_wall_clock(ahead_ns);
            assert!(clock.now().as_nanos() >= wall_ns + ahead_ns);
            assert!(clock.at(mono).as_nanos() <= wall_clock_ns() + ahead_ns);
        }
    }

    #[test]
    fn a_step_is_taken_at_once() {
        let mut steering = Steering::new(1_000, at(0));
        steering.correct(-20_000_000_000, true, at(5));
        assert_eq!(steering.advance(at(5)), 1_000 - 20_000_000_000);
    }

    #[test]
    fn slewing_runs_at_500_ppm_and_stops_at_the_target() {
        let mut steering = Steering::new(0, at(0));
        steering.correct(1_000_000, false, at(0)); // one millisecond late: takes two seconds
        assert_eq!(steering.advance(at(SECOND_NS)), 500_000);
        assert_eq!(steering.advance(at(2 * SECOND_NS)), 1_000_000);
        assert_eq!(steering.advance(at(9 * SECOND_NS)), 1_000_000);
        steering.correct(0, false, at(9 * SECOND_NS));
        assert_eq!(steering.advance(at(10 * SECOND_NS)), 500_000);
    }

    #[test]
    fn cluster_time_never_runs_backwards_while_it_is_slewed() {
        let mut steering = Steering::new(0, at(0));
        steering.correct(-50_000_000, false, at(0));
        let mut last = 0;
        for mono_ns in (0..SECOND_NS).step_by(1_234_567) {
            let now = mono_ns.saturating_add_signed(steering.advance(at(mono_ns)));
            assert!(now >= last, "went back from {last} to {now}");
            last = now;
        }
    }

    #[test]
    fn slewing_keeps_up_with_a_decay_of_one_percent() {
        let mut steering = Steering::new(0, at(0));
        for second in 0..100 {
            steering.correct(
                -10_000_000 * (second + 1),
                false,
                at(second as u64 * SECOND_NS),
            );
        }
        assert!((-1_000_000_000..-985_000_000).contains(&steering.advance(at(100 * SECOND_NS))));
    }

    #[test]
    fn a_correction_is_absolute_and_not_added_up() {
        let mut steering = Steering::new(7, at(0));
        steering.correct(100, true, at(0));
        steering.correct(100, true, at(0));
        assert_eq!(steering.advance(at(0)), 107);
    }

    #[test]
    fn many_short_turns_slew_as_far_as_one_long_one() {
        let mut steering = Steering::new(0, at(0));
        steering.correct(1_000_000, false, at(0));
        for mono_ns in (0..=SECOND_NS).step_by(500) {
            steering.advance(at(mono_ns));
        }
        assert!(steering.current_ns >= 490_000, "{}", steering.current_ns);
    }

    #[test]
    fn extreme_numbers_saturate() {
        let clock = ClusterClock::with_offset(i64::MIN);
        assert_eq!(clock.at(at(5)), ClusterTime::ZERO);
        let mut steering = Steering::new(i64::MAX, at(0));
        steering.correct(i64::MAX, true, at(u64::MAX));
        assert_eq!(steering.advance(at(0)), i64::MAX);
        assert_eq!(difference_ns(0, u64::MAX), i64::MIN);
    }
}
