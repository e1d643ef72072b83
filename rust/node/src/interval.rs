//! Encodes a token bucket's history as epochs and counts, so that it replicates like a window's.
//!
//! A token bucket's state depends on when its hits came, so it is not a count that merges by
//! maximum. Each origin therefore records, per key and interval, its hits and the time of the
//! first. Members *replay* all origins' records in time order to compute the bucket's *debt*: the
//! tokens that are spent and not yet refilled.
//!
//! An interval travels as an epoch number, and a [`Record`] as a count. The layouts, with each
//! field's width in bits, are:
//!
//! ```text
//! epoch       1 | midpoint35 | rate11 | checkpoint1
//! hits        hits22 | first10
//! checkpoint  debt32
//! ```
//!
//! The midpoint is in units of 128 ms, so its lowest set bit gives the interval's width. Hits and
//! debt are floating-point numbers, rounded down, that order like integers. spec: bkt-2, bkt-3
//!
//! For example, the interval from 1,024 ms to 1,536 ms has its midpoint at 1,280 ms, which is 10
//! units, or `0b1010`. The lowest set bit, 2, is half the width, so the interval spans units 8 to
//! 12. Three hits, the first of them a quarter into the interval, have the count `3 << 10 | 256`.

use gabion_rule::ClusterTime;

/// The unit of an interval's midpoint: half the shortest interval.
const UNIT_NS: u64 = 128_000_000;
/// The bit of an epoch number that tells an interval from a window's epoch.
const MARK_BIT: u32 = 47;
const MIDPOINT_SHIFT: u32 = 12;
const MIDPOINT_MASK: u64 = (1 << (MARK_BIT - MIDPOINT_SHIFT)) - 1;
/// The time of an interval's first hit is stored in 1024ths of the interval's width.
const FIRST_BITS: u32 = 10;
/// The other bits of the two fields, 4 of 22 and 5 of 32, hold the exponent. See `compress`.
const HITS_MANTISSA_BITS: u32 = 18;
const DEBT_MANTISSA_BITS: u32 = 27;

/// A time interval in the history of a replayed token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    /// When it starts: a multiple of its width.
    pub start: ClusterTime,
    /// 256 ms times a power of two.
    pub width_ns: u64,
    /// A code for the rate that its writer enforces, at most [`Interval::RATE_MAX`]. A reload can
    /// change the rate, and a replay must know how fast the bucket refilled at the time.
    pub rate: u16,
}

/// One origin's entry for one key in one interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// The hits that the origin admitted.
    Hits {
        /// How many.
        hits: u32,
        /// The time of the first of them, rounded down.
        first_at: ClusterTime,
    },
    /// A lower bound on the bucket's debt after this interval's hits, in 1024ths of a hit, stated
    /// as of the interval's start.
    Checkpoint(u64),
}

impl Interval {
    /// How many intervals of one width are kept. Older hits survive only in a checkpoint.
    pub const LIVE: u32 = 16;
    /// The largest rate code.
    pub const RATE_MAX: u16 = 0x7ff;

    /// A placeholder width and rate for a token bucket whose rule was removed. This member keeps
    /// that bucket's records, but writes none.
    pub(crate) const SHORTEST: Interval = Interval {
        start: ClusterTime::ZERO,
        width_ns: 2 * UNIT_NS,
        rate: 0,
    };

    /// The interval of the same width and rate that holds `time`.
    pub fn at(self, time: ClusterTime) -> Interval {
        Interval {
            start: time - time.as_nanos() % self.width_ns,
            ..self
        }
    }

    /// When the interval that comes `intervals` later starts.
    pub fn after(self, intervals: u32) -> ClusterTime {
        self.start
            .saturating_add(self.width_ns.saturating_mul(u64::from(intervals)))
    }

    /// Thousandths of a hit that refill in `ns` at this interval's rate, rounded up.
    ///
    /// The rate code is `exponent6 | mantissa5`, for (32 + mantissa) / 2^(63 - exponent) hits per
    /// nanosecond. The code `28 << 5` thus means 32 / 2^35, or about 0.93 hits per second.
    pub(crate) fn refill_milli(self, ns: u64) -> u64 {
        let mantissa = self.rate & 31;
        let exponent = (self.rate >> 5) & 63;
        let scaled = u128::from(32 + mantissa) * u128::from(ns) * 1_000;
        u64::try_from(scaled.div_ceil(1 << (63 - exponent))).unwrap_or(u64::MAX)
    }

    /// The interval that an epoch number stands for; `None` for the epoch of a window.
    pub fn of(epoch: u64) -> Option<Interval> {
        let midpoint = (epoch >> MIDPOINT_SHIFT) & MIDPOINT_MASK;
        let half = midpoint.isolate_lowest_one();
        if epoch >> MARK_BIT != 1 || half == 0 {
            return None;
        }
        Some(Interval {
            start: ClusterTime::from_nanos((midpoint - half) * UNIT_NS),
            width_ns: 2 * half * UNIT_NS,
            rate: u16::try_from((epoch >> 1) & u64::from(Interval::RATE_MAX)).unwrap_or(0),
        })
    }

    /// The epoch number of its hits; that of its checkpoints is one more.
    pub fn epoch(self) -> u64 {
        let midpoint = ((self.start + self.width_ns / 2).as_nanos() / UNIT_NS) & MIDPOINT_MASK;
        (1 << MARK_BIT) | (midpoint << MIDPOINT_SHIFT) | (u64::from(self.rate) << 1)
    }

    /// Whether an epoch number stands for an interval's checkpoints, and not for its hits or a
    /// window.
    pub(crate) fn holds_checkpoints(epoch: u64) -> bool {
        Interval::of(epoch).is_some() && epoch & 1 == 1
    }

    /// The epoch number and count that carry `record`.
    ///
    /// The hits are the upper bits, so the count rises with every hit and merges by maximum like a
    /// window's. Unlike a window's, the counts of different origins cannot be added. spec: bkt-3
    pub(crate) fn encode(self, record: Record) -> (u64, u32) {
        let (epoch, value) = match record {
            Record::Hits { hits, first_at } => {
                let first = first_at.as_nanos() % self.width_ns / (self.width_ns >> FIRST_BITS);
                (
                    self.epoch(),
                    (compress(hits.into(), HITS_MANTISSA_BITS) << FIRST_BITS) | first,
                )
            }
            Record::Checkpoint(debt) => (self.epoch() | 1, compress(debt, DEBT_MANTISSA_BITS)),
        };
        (epoch, u32::try_from(value).unwrap_or(u32::MAX))
    }

    /// The inverse of `encode`, apart from its rounding.
    pub(crate) fn decode(self, epoch: u64, value: u32) -> Record {
        let value = u64::from(value);
        if epoch & 1 == 1 {
            return Record::Checkpoint(expand(value, DEBT_MANTISSA_BITS));
        }
        Record::Hits {
            hits: u32::try_from(expand(value >> FIRST_BITS, HITS_MANTISSA_BITS))
                .unwrap_or(u32::MAX),
            first_at: self.start + value % (1 << FIRST_BITS) * (self.width_ns >> FIRST_BITS),
        }
    }
}

/// The hits between two counts of any epoch. A checkpoint adds none.
pub(crate) fn hits_between(epoch: u64, old: u32, new: u32) -> u32 {
    hits_in(epoch, new).saturating_sub(hits_in(epoch, old))
}

/// The hits that a count of any epoch stands for.
fn hits_in(epoch: u64, count: u32) -> u32 {
    match Interval::of(epoch).map(|interval| interval.decode(epoch, count)) {
        None => count,
        Some(Record::Hits { hits, .. }) => hits,
        Some(Record::Checkpoint(_)) => 0,
    }
}

/// Merges two origins' counts of any epoch into one; 0 means none. An interval's hits take the
/// earlier date, so the result never causes more debt than its parts. spec: rep-24
pub(crate) fn combine(epoch: u64, a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 {
        return a + b;
    }
    let Some(interval) = Interval::of(epoch) else {
        return a + b;
    };
    let record_a = interval.decode(epoch, u32::try_from(a).unwrap_or(u32::MAX));
    let record_b = interval.decode(epoch, u32::try_from(b).unwrap_or(u32::MAX));
    match (record_a, record_b) {
        (
            Record::Hits { hits, first_at },
            Record::Hits {
                hits: more,
                first_at: other_at,
            },
        ) => {
            let (_, count) = interval.encode(Record::Hits {
                hits: hits.saturating_add(more),
                first_at: first_at.min(other_at),
            });
            count.into()
        }
        // Checkpoints are lower bounds on the same debt, so they are not added.
        _ => a.max(b),
    }
}

/// Encodes a value as a float with `bits` of mantissa, rounding down. Exact below 2^(`bits` + 1).
///
/// With 2 bits, 13 (`0b1101`) is shifted by 1 and becomes `(1 << 2) + 0b110`, or 10.
fn compress(value: u64, bits: u32) -> u64 {
    let shift = (value >> bits).checked_ilog2().unwrap_or(0);
    (u64::from(shift) << bits) + (value >> shift)
}

/// The inverse of [`compress`]. With 2 bits, the code 10 gives `(10 - (1 << 2)) << 1`, or 12.
fn expand(code: u64, bits: u32) -> u64 {
    let shift = (code >> bits).saturating_sub(1);
    (code - (shift << bits)) << shift
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_come_back_rounded_down_and_in_order() {
        for shift in 0..=28 {
            let first_at = ClusterTime::from_nanos(1_800_000_000_123_456_789);
            let interval = Interval {
                start: ClusterTime::ZERO,
                width_ns: 256_000_000 << shift,
                rate: 1_234,
            }
            .at(first_at);
            let mut last = 0;
            for sent in [1, 2, 524_287, 524_289, 9_999_999, u32::MAX] {
                let (epoch, value) = interval.encode(Record::Hits {
                    hits: sent,
                    first_at,
                });
                assert_eq!((Interval::of(epoch), epoch >> 48), (Some(interval), 0));
                assert!(value > std::mem::replace(&mut last, value));
                let Record::Hits {
                    hits,
                    first_at: time,
                } = interval.decode(epoch, value)
                else {
                    panic!("hits")
                };
                assert!(sent - hits <= sent >> 18 && first_at - time < interval.width_ns / 1_024);
            }
            for debt in [1, 1 << 42] {
                let (epoch, value) = interval.encode(Record::Checkpoint(debt));
                assert_eq!(interval.decode(epoch, value), Record::Checkpoint(debt));
            }
        }
        assert_eq!(Interval::of(1_800_000_000_123), None);
    }
}
