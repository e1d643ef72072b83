//! The denial log. Requests throttle and queue its entries, and a background task writes them.

use std::sync::atomic::{AtomicU64, Ordering};

use arrayvec::ArrayString;
use crossbeam_queue::ArrayQueue;
use gabion::rule::limits::MAX_LOG_MESSAGE_BYTES;
use gabion::sampling::text::{name, Formatter, Text};
use gabion::stats::Said;

use super::own_words::{as_json, escape_direction, event, Fields};
use super::Seen;
use crate::limits::DENIALS_QUEUED;

/// Target of the lines, so that a log filter can name them.
pub(crate) const TARGET: &str = "gabion::denials";

const SECOND_NS: u64 = 1_000_000_000;

/// Throttles one rule's denial log to a number of lines per second.
#[derive(Debug, Default)]
pub struct Gate {
    /// The current second (upper 48 bits) and the lines admitted in it (lower 16).
    window: AtomicU64,
    suppressed: AtomicU64,
}

impl Gate {
    /// `None` suppresses the line; `Some(n)` admits it, after `n` suppressed ones. There is no
    /// retry loop, so a thread that loses a race has its line suppressed.
    fn pass(&self, now_s: u64, most: u16) -> Option<u64> {
        let old = self.window.load(Ordering::Relaxed);
        let begun = if old >> 16 == now_s { old } else { now_s << 16 };
        // Relaxed: the counters publish no other memory.
        let passed = begun & 0xffff < u64::from(most)
            && self
                .window
                .compare_exchange(old, begun + 1, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        if passed {
            return Some(self.suppressed.swap(0, Ordering::Relaxed));
        }
        self.suppressed.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[derive(Debug)]
struct Denial {
    rule: ArrayString<64>,
    domain: ArrayString<64>,
    text: Text,
    /// The rule's custom message, or empty for the default.
    message: ArrayString<MAX_LOG_MESSAGE_BYTES>,
    fields: Fields,
    hits: u64,
    used: u64,
    limit: u32,
    reset_s: u64,
    enforced: bool,
    /// Denied because this member's share was used up, although the limit was not.
    on_share: bool,
    suppressed: u64,
}

#[derive(Debug)]
pub(super) struct Denials {
    /// The most lines per rule per second; 0 disables the log.
    per_second: u16,
    queue: ArrayQueue<Denial>,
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
    pub(super) fn note(&self, seen: &Seen<'_>, formatter: &Formatter) {
        if self.per_second == 0 {
            return;
        }
        let Some(suppressed) = seen.gate.pass(seen.now_ns / SECOND_NS, self.per_second) else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let denial = Denial {
            rule: name(seen.rule),
            domain: name(seen.domain),
            message: name(seen.log.message()),
            fields: seen.log.fields(formatter),
            text: formatter.entries(seen.entries.iter().copied()).0,
            hits: seen.hits,
            used: seen.reading.used,
            limit: seen.reading.limit,
            reset_s: gabion::admit::retry_after_seconds(seen.wait_ns.max(1)),
            enforced: seen.said == Said::Denied,
            on_share: seen.reading.is_share_used_up(),
            suppressed,
        };
        let counter = match self.queue.push(denial) {
            Ok(()) => &self.logged,
            Err(_full) => &self.dropped,
        };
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
        for _ in 0..DENIALS_QUEUED {
            let Some(denial) = self.queue.pop() else {
                return;
            };
            let message = match (denial.enforced, denial.message.as_str()) {
                (true, "") => "denied".to_owned(),
                (true, own) => own.to_owned(),
                (false, "") => "would be denied".to_owned(),
                (false, own) => format!("would be denied: {own}"),
            };
            let name = if denial.enforced {
                "denied"
            } else {
                "would_deny"
            };
            tracing::info!(
                target: TARGET,
                shown = as_json(&denial.fields),
                rule = denial.rule.as_str(),
                domain = escape_direction(&denial.domain),
                key = escape_direction(&denial.text),
                hits = denial.hits,
                used = denial.used,
                limit = denial.limit,
                reset_s = denial.reset_s,
                on_share = denial.on_share.then_some(true),
                suppressed = denial.suppressed,
                event = event(name, &denial.fields),
                "{message}",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_limited_per_second_and_suppressed_ones_are_counted() {
        let gate = Gate::default();
        let passed = (0..100).filter(|_| gate.pass(7, 3).is_some()).count();
        assert_eq!(passed, 3);
        assert_eq!(gate.pass(8, 3), Some(97));
        assert_eq!(gate.pass(8, 3), Some(0));
        assert_eq!(gate.pass(5, 3), Some(0), "a clock set back starts afresh");
        assert_eq!(gate.pass(9, 0), None);
    }

    #[test]
    fn threads_together_get_no_more_than_their_share() {
        let gate = Gate::default();
        let passed: usize = std::thread::scope(|scope| {
            let count = || (0..10_000).filter(|_| gate.pass(1, 5).is_some()).count();
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(count)).collect();
            threads.into_iter().map(|t| t.join().unwrap()).sum()
        });
        assert_eq!(passed, 5);
        assert_eq!(gate.pass(2, 5), Some(40_000 - 5));
    }
}
