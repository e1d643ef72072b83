//! The dirty log: a ring buffer of cell ids, in the order in which their counts were published.
//!
//! All links share one log, and each link has its own cursor. The log's size comes from
//! `Tunables::dirty_log_entries`, which is 2^20 by default. An entry holds no count, so a link
//! always sends the latest published count. A row that has been published again is sent only from
//! its latest position.
//!
//! Positions are 64-bit numbers that are never reused, so a link can tell that it has fallen behind
//! the ring. It then resumes at the oldest entry, and sends a digest list from which the peer finds
//! the rows that it has missed.
// defines: rep-5

use gabion_rule::Monotonic;

use super::timestamps::Timestamps;

/// A log of up to this many entries, about as many as a link may have in flight, is sent in full to
/// a new peer.
const FULL_REPLAY_ENTRIES: u64 = 4_096;

#[derive(Debug)]
pub(crate) struct DirtyLog {
    /// Grows to `cap` entries, and then overwrites the oldest.
    ring: Vec<u32>,
    cap: usize,
    head: u64,
    /// When the entries were appended, approximately.
    timestamps: Timestamps,
}

impl DirtyLog {
    pub(crate) fn new(entries: u32) -> DirtyLog {
        DirtyLog {
            ring: Vec::new(),
            cap: entries.clamp(1, 1 << 30).next_power_of_two() as usize,
            head: 0,
            timestamps: Timestamps::default(),
        }
    }

    /// The position of the next entry.
    pub(crate) fn head(&self) -> u64 {
        self.head
    }

    /// The oldest position that has not been overwritten.
    pub(crate) fn tail(&self) -> u64 {
        self.head - self.ring.len() as u64
    }

    /// Where a new peer's cursor starts. A short log is sent in full, which survives loss better
    /// than repair does. With a long one, the peer repairs what it lacks. spec: rep-12
    pub(crate) fn start(&self) -> u64 {
        if self.head <= FULL_REPLAY_ENTRIES {
            self.tail()
        } else {
            self.head
        }
    }

    /// The capacity is a power of two, so this is a remainder: with 8, position 13 is in offset 5.
    fn offset(&self, pos: u64) -> usize {
        usize::try_from(pos & (self.cap as u64 - 1)).unwrap_or(0)
    }

    /// How long ago an entry was appended, rounded up. The age of the oldest entry that a peer
    /// lacks tells how stale that peer's counts may be.
    pub(crate) fn age_ns(&self, pos: u64, now: Monotonic) -> u64 {
        self.timestamps.age_ns(pos, now)
    }

    pub(super) fn push(&mut self, id: u32, now: Monotonic) {
        self.timestamps.push(self.head, now);
        let offset = self.offset(self.head);
        if self.ring.len() < self.cap {
            self.ring.push(id);
        } else {
            self.ring[offset] = id;
        }
        self.head += 1;
    }

    /// The entry at a position; `None` if it is overwritten or not yet written.
    pub(crate) fn get(&self, pos: u64) -> Option<u32> {
        if pos >= self.head || pos < self.tail() {
            return None;
        }
        self.ring.get(self.offset(pos)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_there_until_the_ring_overran_them() {
        let mut log = DirtyLog::new(4);
        for i in 0..11u32 {
            log.push(i * 10, Monotonic::ZERO);
            assert_eq!(log.head(), u64::from(i) + 1);
            for pos in 0..13u64 {
                let there = pos <= u64::from(i) && pos + 4 > u64::from(i);
                assert_eq!(log.get(pos).is_some(), there, "{pos} of {i}");
                if there {
                    assert_eq!(u64::from(log.get(pos).unwrap()), pos * 10);
                }
            }
        }
    }
}
