//! Queues the lines of the denial log, so that a decision need not wait for standard error.

use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_queue::ArrayQueue;
use gabion_rule::ClusterTime;
use gabion_support::throttle::Gate;

use super::VerdictLine;

/// The most lines that wait to be written.
const LINES_MAX: usize = 1_024;

#[derive(Debug)]
struct Queued {
    line: VerdictLine,
    /// How many lines of its rule the throttle has dropped before it.
    suppressed: u64,
}

/// A bounded, lock-free queue of denials, which a background task writes to the log.
#[derive(Debug)]
pub struct DenialQueue {
    /// The most lines per rule per second; 0 disables the log.
    per_second: u16,
    lines: ArrayQueue<Queued>,
    logged: AtomicU64,
    dropped: AtomicU64,
}

impl DenialQueue {
    /// A queue that takes up to `per_second` lines of each rule.
    pub fn new(per_second: u16) -> Self {
        Self {
            per_second,
            lines: ArrayQueue::new(LINES_MAX),
            logged: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    /// Queues a denial, real or dry-run, unless the rule's `throttle` drops it or the queue is
    /// full.
    pub fn push(
        &self,
        throttle: &Gate,
        now: ClusterTime,
        line: impl FnOnce() -> Option<VerdictLine>,
    ) {
        if self.per_second == 0 {
            return;
        }
        let mut counter = &self.dropped;
        if let Some(suppressed) = throttle.pass(now, self.per_second)
            && let Some(line) = line()
            && self.lines.push(Queued { line, suppressed }).is_ok()
        {
            counter = &self.logged;
        }
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// How many denials were queued.
    pub fn logged(&self) -> u64 {
        self.logged.load(Ordering::Relaxed)
    }

    /// How many denials were throttled, or found the queue full.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Writes the queued lines to the log.
    pub fn write(&self) {
        // The bound makes this return even while requests keep refilling the queue.
        for _ in 0..LINES_MAX {
            let Some(Queued { line, suppressed }) = self.lines.pop() else {
                break;
            };
            line.log_denial(suppressed);
        }
    }
}
