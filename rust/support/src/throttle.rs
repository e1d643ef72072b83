//! Limits how often a line is logged, so that a flood of requests cannot flood the log.
//!
//! Both types are used on the request path, so they take no lock and the caller passes the time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gabion_rule::{ClusterTime, Monotonic};

/// A throttled line is logged at most once in this time.
pub const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Lets one line through per [`LOG_WINDOW`], without a lock.
#[derive(Debug, Default)]
pub struct Throttle {
    /// The earliest time of the next line.
    next_ns: AtomicU64,
}

impl Throttle {
    /// A throttle that lets its first line through.
    pub const fn new() -> Self {
        let next_ns = AtomicU64::new(0);
        Self { next_ns }
    }

    /// Whether a line may be logged now. Of concurrent callers, only one gets true.
    pub fn pass(&self, now: Monotonic) -> bool {
        self.pass_at_nanos(now.as_nanos())
    }

    /// As [`Throttle::pass`], for a caller that has already read the cluster's clock. Use only one
    /// of the two clocks with a throttle.
    pub fn pass_by_cluster_time(&self, now: ClusterTime) -> bool {
        self.pass_at_nanos(now.as_nanos())
    }

    fn pass_at_nanos(&self, now_ns: u64) -> bool {
        let later_ns = now_ns.saturating_add(LOG_WINDOW.as_secs() * 1_000_000_000);
        // Relaxed: the number publishes no other memory.
        let updated = self
            .next_ns
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |next_ns| {
                // A clock that was stepped back must not silence the line for long.
                let is_due = now_ns >= next_ns || next_ns > later_ns;
                is_due.then_some(later_ns)
            });
        updated.is_ok()
    }
}

/// The `tracing` target of the denial log.
pub const DENIALS_TARGET: &str = "gabion::denials";

/// Throttles one rule's log of denied requests. It allows a number of lines each second, and counts
/// the lines that it suppresses.
#[derive(Debug, Default)]
pub struct Gate {
    /// The second (upper 48 bits) and the lines in it (lower 16).
    window: AtomicU64,
    /// The lines that were suppressed since the last one that passed.
    suppressed: AtomicU64,
}

impl Gate {
    /// If a line may be logged, the number of lines suppressed before it. It does not retry: when
    /// two threads race, the loser's line is suppressed.
    pub fn pass(&self, now: ClusterTime, per_second: u16) -> Option<u64> {
        // Relaxed: the numbers publish no other memory.
        let old = self.window.load(Ordering::Relaxed);
        let now_s = now.as_secs();
        // Three lines in second 7 are 0x7_0003. Second 8 starts again at 0x8_0000.
        let current = if old >> 16 == now_s { old } else { now_s << 16 };
        let lines = current & 0xffff;
        if lines < u64::from(per_second) {
            let counted = self.window.compare_exchange(
                old,
                current + 1,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            if counted.is_ok() {
                return Some(self.suppressed.swap(0, Ordering::Relaxed));
            }
        }
        self.suppressed.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    fn second(seconds: u64) -> ClusterTime {
        ClusterTime::from_nanos(seconds * SECOND_NS)
    }

    #[test]
    fn a_gate_passes_its_lines_each_second_and_counts_the_rest() {
        let gate = Gate::default();
        let pass = |now_s, lines| gate.pass(second(now_s), lines);
        assert_eq!((0..100).filter(|_| pass(7, 3).is_some()).count(), 3);
        assert_eq!(pass(8, 3), Some(97));
        assert_eq!(pass(8, 3), Some(0));
        assert_eq!(pass(5, 3), Some(0), "the clock was set back");
        assert_eq!(pass(9, 0), None);
    }

    #[test]
    fn threads_share_a_gate() {
        let gate = Gate::default();
        let passed: usize = std::thread::scope(|scope| {
            let count = || (0..10_000).filter_map(|_| gate.pass(second(1), 5)).count();
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(count)).collect();
            threads.into_iter().map(|t| t.join().unwrap()).sum()
        });
        assert_eq!(passed, 5);
        assert_eq!(gate.pass(second(2), 5), Some(40_000 - 5));
    }

    #[test]
    fn a_throttle_passes_once_per_window_even_after_a_step_back() {
        let throttle = Throttle::default();
        assert!(throttle.pass_by_cluster_time(second(50)));
        assert!(!throttle.pass_by_cluster_time(second(50) + 1));
        assert!(!throttle.pass_by_cluster_time(second(60) - 1));
        assert!(throttle.pass_by_cluster_time(second(60)));
        assert!(
            throttle.pass_by_cluster_time(second(7)),
            "the clock was stepped back"
        );
        assert!(!throttle.pass_by_cluster_time(second(7) + 1));
    }
}
