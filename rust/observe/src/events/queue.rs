//! A bounded, lock-free queue to the thread that logs events, so that no request blocks on the log.

use crossbeam_queue::SegQueue;

/// A `SegQueue` with a bound. It allocates a block for every few entries, and frees the block when
/// those have been taken. A preallocated ring would keep the memory for its worst burst resident
/// from the start.
pub(super) struct Queue<T> {
    entries: SegQueue<T>,
    max: usize,
}

impl<T> Queue<T> {
    pub(super) fn new(max: usize) -> Self {
        let entries = SegQueue::new();
        Queue { entries, max }
    }

    /// Returns false if the queue is full. Threads that race can each exceed the bound by one.
    pub(super) fn push(&self, entry: T) -> bool {
        let has_room = self.entries.len() < self.max;
        if has_room {
            self.entries.push(entry);
        }
        has_room
    }

    /// Takes entries until the queue is empty.
    pub(super) fn drain(&self) -> impl Iterator<Item = T> + '_ {
        std::iter::from_fn(|| self.entries.pop())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}
