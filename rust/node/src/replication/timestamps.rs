//! Approximate ages of the entries of the dirty log, for the reported bound. spec: bnd-4
//!
//! A timestamp for each entry would triple the size of the log, so only 64 are kept, and an entry
//! takes the nearest timestamp before it. An age is never underestimated, and is overestimated by
//! at most about a factor of two.

use gabion_rule::Monotonic;

/// Most timestamps kept. Once there are this many, adding one scans them all.
const STAMPS_MAX: usize = 64;

/// Log positions and the times at which they were written, both ascending.
#[derive(Debug, Default)]
pub(crate) struct Timestamps {
    stamps: Vec<(u64, Monotonic)>,
}

impl Timestamps {
    /// Records that position `pos` is written at `now`. Entries of the same moment share the
    /// timestamp of the first.
    pub(crate) fn push(&mut self, pos: u64, now: Monotonic) {
        if self
            .stamps
            .last()
            .is_some_and(|(_, written_at)| *written_at >= now)
        {
            return;
        }
        if self.stamps.len() >= STAMPS_MAX {
            self.drop_one(now);
        }
        self.stamps.push((pos, now));
    }

    /// The age of the timestamp at `index`; at least 1.
    fn stamp_age(&self, index: usize, now: Monotonic) -> u128 {
        let (_, written_at) = self.stamps[index];
        u128::from(now.nanos_since(written_at).max(1))
    }

    /// Drops the timestamp whose loss distorts an age by the smallest factor. The first and the
    /// last are kept.
    ///
    /// The entries of a dropped timestamp take the age of the one before it, but may be as young as
    /// the one after it. With ages of 100, 90 and 80 ms, dropping the middle one costs a factor of
    /// at most 100 / 80.
    fn drop_one(&mut self, now: Monotonic) {
        let mut best = 0;
        let mut best_older = u128::MAX;
        let mut best_newer = 1;
        for index in 1..self.stamps.len().saturating_sub(1) {
            let older = self.stamp_age(index - 1, now);
            let newer = self.stamp_age(index + 1, now);
            // Compares the factors `older / newer` without dividing.
            if best == 0 || older * best_newer < best_older * newer {
                best = index;
                best_older = older;
                best_newer = newer;
            }
        }
        self.stamps.remove(best);
    }

    /// The age of position `pos`, rounded up.
    pub(crate) fn age_ns(&self, pos: u64, now: Monotonic) -> u64 {
        let after = self
            .stamps
            .partition_point(|(position, _)| *position <= pos);
        let stamp = self.stamps.get(after.saturating_sub(1));
        stamp.map_or(0, |(_, written_at)| now.nanos_since(*written_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ns: u64) -> Monotonic {
        Monotonic::from_nanos(ns)
    }

    #[test]
    fn an_age_is_never_too_young_and_the_youngest_are_exact() {
        let mut stamps = Timestamps::default();
        for pos in 0..10_000u64 {
            stamps.push(pos, at(1_000 + pos * 10));
            assert!(stamps.stamps.len() <= STAMPS_MAX);
        }
        let now = at(1_000 + 10_000 * 10);
        for pos in 0..10_000u64 {
            let reported = stamps.age_ns(pos, now);
            let actual = now - at(1_000 + pos * 10);
            assert!(
                reported >= actual && reported <= 2 * actual,
                "{pos}: {reported} for {actual}"
            );
        }
        assert_eq!(stamps.age_ns(9_999, now), 10);
        assert_eq!(Timestamps::default().age_ns(5, at(7)), 0);
    }

    #[test]
    fn entries_written_together_share_a_timestamp() {
        let mut stamps = Timestamps::default();
        (0..100).for_each(|pos| stamps.push(pos, at(5)));
        assert_eq!((stamps.stamps.len(), stamps.age_ns(99, at(8))), (1, 3));
    }
}
