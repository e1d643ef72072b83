//! Encodes and decodes the three meanings of a retirement tombstone. spec: wire-92
//!
//! The wire format of a retirement names one origin. A range of incarnations and a retained limiter
//! are packed into the same fields, under a reserved node id. Their `at_ms` lies beyond every
//! epoch, so that earlier releases store and forward them without applying them.

use std::ops::Range;

use gabion_wire::{Origin, Retirement};

use crate::incarnation::DATED;

/// The reserved node ids of the two later meanings.
const RANGE_NODE: u64 = u64::from_le_bytes(*b"\xffretired");
const LIMITER_NODE: u64 = u64::from_le_bytes(*b"\xfflimiter");
/// The top bit of `at_ms`, which puts a limiter's tombstone beyond every epoch.
const NEVER: u64 = 1 << 63;
/// The low bits of a limiter's `at_ms` that hold its epoch length.
const EPOCH_BITS: u32 = 56;

/// A limiter whose counts are kept by members that do not have it. spec: ret-2
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetainedLimiter {
    /// Its name on the wire.
    pub(crate) name: u64,
    /// 0 for a token bucket, whose intervals state their own length.
    pub(crate) epoch_ns: u64,
    /// How many epochs count at a time. With `epoch_ns`, it tells a member that lacks the limiter
    /// when its counts expire.
    pub(crate) live_epochs: u32,
    /// The expiry. It is 0 in a state file, where retention starts when a member that lacks the
    /// limiter loads it.
    pub(crate) until_ms: u64,
}

/// What a retirement is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// One origin, in some epochs. spec: rep-19
    Origin,
    /// All origins with these incarnations, permanently. Only dated incarnations are retired by
    /// range. spec: rep-24
    Range(Range<u64>),
    /// A removed limiter, whose counts are kept in case it returns.
    Limiter(RetainedLimiter),
}

impl Subject {
    pub(crate) fn of(retirement: &Retirement) -> Subject {
        let Retirement {
            origin,
            at_ms,
            until_ms,
        } = *retirement;
        let range = origin.incarnation..at_ms;
        match origin.node {
            RANGE_NODE if DATED.start <= range.start && !range.is_empty() && at_ms <= DATED.end => {
                Subject::Range(range)
            }
            LIMITER_NODE if at_ms >= NEVER => Subject::Limiter(RetainedLimiter {
                name: origin.incarnation,
                epoch_ns: at_ms % (1 << EPOCH_BITS),
                live_epochs: u32::try_from((at_ms - NEVER) >> EPOCH_BITS).unwrap_or(1),
                until_ms,
            }),
            // This includes a reserved node id with invalid fields, which names no real origin.
            _ => Subject::Origin,
        }
    }
}

/// The retirement of a range, which never expires. The range's end travels in `at_ms`.
pub(crate) fn of_range(range: Range<u64>) -> Retirement {
    Retirement {
        origin: Origin {
            node: RANGE_NODE,
            incarnation: range.start,
        },
        at_ms: range.end,
        until_ms: u64::MAX,
    }
}

/// The retirement that retains a limiter. Its name travels as the incarnation.
///
/// `at_ms` has a set top bit, 7 bits of `live_epochs` and 56 bits of `epoch_ns`. Two live epochs of
/// one second give `0x8200_0000_3b9a_ca00`.
pub(crate) fn of_limiter(limiter: RetainedLimiter) -> Retirement {
    let live_epochs = u64::from(limiter.live_epochs.min(127));
    Retirement {
        origin: Origin {
            node: LIMITER_NODE,
            incarnation: limiter.name,
        },
        at_ms: NEVER | (live_epochs << EPOCH_BITS) | limiter.epoch_ns.min((1 << EPOCH_BITS) - 1),
        until_ms: limiter.until_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_limiters_are_read_back_and_lie_beyond_every_epoch() {
        let limiter = RetainedLimiter {
            name: u64::MAX,
            epoch_ns: gabion_rule::limits::MAX_WINDOW_NS,
            live_epochs: 65,
            until_ms: 7,
        };
        for (retirement, subject) in [
            (of_limiter(limiter), Subject::Limiter(limiter)),
            (of_range(DATED), Subject::Range(DATED)),
        ] {
            assert_eq!(Subject::of(&retirement), subject);
            assert!(retirement.at_ms > u64::MAX / crate::limits::MS);
        }
        assert_eq!(Subject::of(&of_range(0..DATED.end)), Subject::Origin);
    }
}
