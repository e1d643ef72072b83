//! The denial log's queue. Requests throttle and queue lines, and a background task writes them.
//!
//! A decision must not wait for standard error, so it only pushes its line onto a bounded,
//! lock-free queue. Each rule has a `Gate`, a throttle that passes a few lines per second and
//! counts the others. A line that finds the queue full is dropped and counted too.

use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_queue::ArrayQueue;
use gabion::runtime::{Gate, VerdictLine};

use crate::limits::DENIALS_QUEUED;

#[derive(Debug)]
pub(super) struct Denials {
    /// The most lines per rule per second; 0 disables the log.
    per_second: u16,
    /// Each line, with the number that were suppressed before it.
    queue: ArrayQueue<(VerdictLine, u64)>,
    logged: AtomicU64,
    dropped: AtomicU64,
}

impl Denials {
    pub(super) fn new(per_second: u16) -> Self {
        Self {
            per_second,
            queue: ArrayQueue::new(DENIALS_QUEUED),
            logged: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    /// Queues a denial, real or dry-run, unless it is throttled or the queue is full.
    pub(super) fn note(&self, gate: &Gate, now_ns: u64, line: impl FnOnce() -> VerdictLine) {
        if self.per_second == 0 {
            return;
        }
        let queued = match gate.pass(now_ns, self.per_second) {
            Some(suppressed) => self.queue.push((line(), suppressed)).is_ok(),
            None => false,
        };
        let counter = if queued { &self.logged } else { &self.dropped };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// How many denials were queued, and how many were suppressed.
    pub(super) fn counts(&self) -> (u64, u64) {
        (
            self.logged.load(Ordering::Relaxed),
            self.dropped.load(Ordering::Relaxed),
        )
    }

    /// Writes what is queued.
    pub(super) fn write(&self) {
        // The bound makes this return even while requests keep refilling the queue.
        for _ in 0..DENIALS_QUEUED {
            let Some((line, suppressed)) = self.queue.pop() else {
                break;
            };
            line.log_denial(suppressed);
        }
    }
}
