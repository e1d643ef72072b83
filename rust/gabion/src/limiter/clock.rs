//! Monotonic time from the CPU's counter, which is faster to read than the system clock.
//!
//! Every decision needs the time, so each thread of a limiter has a `Stopwatch`. The stopwatch
//! reads the system clock at most once a millisecond, and in between adds the time that the counter
//! has measured since that reading. So the counter's errors do not add up, and a counter that
//! jumps, as after a suspend, causes a new reading at once.

use std::hint::cold_path;

use gabion_driver::monotonic_now;
use gabion_rule::Monotonic;

/// For how long one reading of the system clock is used. This also bounds the error.
const READING_LIFE_NS: u64 = 1_000_000;

/// The CPU's counter. On a CPU without a steady counter, this type reads the system clock instead.
pub(super) type CpuCounter = quanta::Clock;

/// One thread's last reading of both clocks.
pub(super) struct Stopwatch {
    ticks: u64,
    reading: Monotonic,
}

impl Default for Stopwatch {
    /// Starts with more ticks than any counter has, so the first use reads the system clock.
    fn default() -> Self {
        Stopwatch {
            ticks: u64::MAX,
            reading: Monotonic::ZERO,
        }
    }
}

impl Stopwatch {
    /// The present time. Without a counter, every call reads the system clock.
    #[inline(always)]
    pub(super) fn now(&mut self, counter: Option<&CpuCounter>) -> Monotonic {
        match counter {
            Some(counter) => self.read(counter, monotonic_now),
            None => monotonic_now(),
        }
    }

    #[inline(always)]
    fn read(&mut self, counter: &CpuCounter, system_now: impl FnOnce() -> Monotonic) -> Monotonic {
        // The counter is read before the system clock. If the thread is preempted between the two,
        // the stored ticks are old, so the reading only expires sooner.
        let ticks = counter.raw();
        let elapsed_ns = counter.delta_as_nanos(self.ticks, ticks);
        if ticks >= self.ticks && elapsed_ns < READING_LIFE_NS {
            return self.reading + elapsed_ns;
        }
        cold_path();
        self.ticks = ticks;
        self.reading = system_now();
        self.reading
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_is_read_again_after_a_millisecond_or_a_step_back() {
        let (counter, cpu) = CpuCounter::mock();
        let mut stopwatch = Stopwatch::default();
        let at = Monotonic::from_nanos;
        cpu.increment(5_000);
        assert_eq!(stopwatch.read(&counter, || at(70)), at(70));
        cpu.increment(999_999);
        assert_eq!(stopwatch.read(&counter, || at(1)), at(1_000_069));
        cpu.increment(1);
        assert_eq!(stopwatch.read(&counter, || at(1_000_080)), at(1_000_080));
        cpu.decrement(1);
        assert_eq!(stopwatch.read(&counter, || at(1_000_090)), at(1_000_090));
    }
}
