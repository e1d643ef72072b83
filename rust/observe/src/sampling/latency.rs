//! A lock-free histogram of how long sampled decisions took. Without its memory it records nothing.

use std::time::Duration;

use gabion_table::{Mem, RawMem};

/// The buckets' upper bounds, in nanoseconds. One more bucket holds longer durations.
pub const BOUNDS_NS: [u64; 16] = [
    250,
    500,
    1_000,
    2_000,
    4_000,
    8_000,
    16_000,
    32_000,
    64_000,
    128_000,
    256_000,
    512_000,
    1_000_000,
    4_000_000,
    16_000_000,
    100_000_000,
];

/// A histogram of durations. Recording one takes two relaxed additions.
#[derive(Debug)]
pub struct Latency(Option<RawMem>);

/// The word after the buckets.
const SUM_NS: usize = BOUNDS_NS.len() + 1;

impl Default for Latency {
    fn default() -> Self {
        Self(RawMem::private(Self::BYTES).ok())
    }
}

impl Latency {
    /// The memory needed.
    pub const BYTES: usize = 8 * (SUM_NS + 1);

    /// A histogram in [`Latency::BYTES`] of zeroed memory.
    pub fn new(memory: RawMem) -> Self {
        Self(Some(memory))
    }

    /// Counts one duration.
    pub fn record(&self, took: Duration) {
        let Some(mem) = &self.0 else { return };
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        mem.fetch_add(BOUNDS_NS.partition_point(|bound| *bound < ns), 1);
        mem.fetch_add(SUM_NS, ns);
    }

    /// Counts per bucket (not cumulative), and the sum in nanoseconds.
    pub fn read(&self) -> ([u64; BOUNDS_NS.len() + 1], u64) {
        match &self.0 {
            Some(mem) => (std::array::from_fn(|at| mem.load(at)), mem.load(SUM_NS)),
            None => Default::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_the_last_bucket_is_unbounded() {
        let latency = Latency::default();
        for ns in [0, 250, 251, 100_000_000, 100_000_001, 7_000_000_000] {
            latency.record(Duration::from_nanos(ns));
        }
        let (counts, sum_ns) = latency.read();
        assert_eq!((counts[0], counts[1], counts[15], counts[16]), (2, 1, 1, 2));
        assert_eq!(sum_ns, 7_200_000_502);
    }
}
