//! Limits how often a line is logged.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A throttled line is logged at most once in this time.
pub const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Lets one line through per [`LOG_WINDOW`], without a lock.
#[derive(Debug, Default)]
pub struct Throttle {
    next_ns: AtomicU64,
}

impl Throttle {
    /// A throttle that lets its first line through.
    pub const fn new() -> Self {
        let next_ns = AtomicU64::new(0);
        Self { next_ns }
    }

    /// Whether a line may be logged at `now_ns` of any clock. Of concurrent callers, one may.
    pub fn pass(&self, now_ns: u64) -> bool {
        let later_ns = now_ns.saturating_add(LOG_WINDOW.as_secs() * 1_000_000_000);
        // Relaxed: the number publishes no other memory.
        let updated = self
            .next_ns
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |next_ns| {
                // A clock that was stepped back must not silence the line for long.
                let is_due = now_ns >= next_ns || next_ns > later_ns;
                is_due.then_some(later_ns)
            });
        updated.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_throttle_passes_once_per_window_even_after_a_step_back() {
        const SECOND_NS: u64 = 1_000_000_000;
        let throttle = Throttle::default();
        assert!(throttle.pass(50 * SECOND_NS));
        assert!(!throttle.pass(50 * SECOND_NS + 1));
        assert!(!throttle.pass(60 * SECOND_NS - 1));
        assert!(throttle.pass(60 * SECOND_NS));
        assert!(throttle.pass(7 * SECOND_NS), "the clock was stepped back");
        assert!(!throttle.pass(7 * SECOND_NS + 1));
    }
}
