//! Token bucket arithmetic, by the generic cell rate algorithm (GCRA).
//!
//! A bucket stores one number: its theoretical arrival time (TAT), at which it is full again. Its
//! *debt* is max(0, TAT - now). If one hit takes T to refill, h hits are admitted when debt + h * T
//! <= burst * T, and the TAT becomes now + debt + h * T. At 10 hits a second with a burst of 5, a
//! bucket that owes 350 ms admits one more hit, but not two.
//!
//! Time is measured in *ticks* of the rule's own clock. A hit is exactly 2^k ticks, so rates have
//! no rounding error that could add up. Members *replay* a bucket: they exchange when its hits
//! happened, and each member recomputes the debt from those times.
// defines: adm-10

use gabion_rule::ClusterTime;

use crate::Reading;
use crate::divide::{Divisor, clamp_u32, clamp_u64, low};
use crate::limits::{
    INTERVAL_MIN_NS, INTERVAL_SHIFT_MAX, INTERVALS_PER_EPOCH, REMOTE_SLACK_NS, TICK_FINEST_SHIFT,
    TICK_SHIFT_MAX,
};

/// A token bucket with precomputed constants.
///
/// Its *debt* is the capacity that is used and not yet refilled, and its *depth* is the burst. Both
/// are in ticks.
///
/// nginx hashes the `Debug` output into the names of its zones, so a reload that changes a field
/// gets new memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcraPlan {
    /// The capacity, in hits.
    burst: u32,
    /// The k for which one hit is 2^k ticks.
    tick_shift: u32,
    depth_ticks: u64,
    /// How far the hits of other members may take the debt past the depth.
    slack_ticks: u64,
    /// How far costs that are already spent may take the debt past the depth.
    overdraft_ticks: u64,
    /// ticks = ns * to_ticks >> to_ticks_shift. The factor is rounded up.
    to_ticks: u64,
    to_ticks_shift: u32,
    /// ns = ticks * to_ns >> to_ns_shift. The factor and the result are rounded up.
    to_ns: u64,
    to_ns_shift: u32,
    /// Divides a time by the length of an epoch.
    epochs: Divisor,
    /// See [`GcraPlan::lineage`].
    lineage: u64,
    /// The table rows that one key takes: 1, or 2 after `with_markers`.
    rows_per_key: u8,
    /// See [`Plan::billed`](crate::Plan::billed).
    pub(crate) is_billed: bool,
}

/// A token bucket's denial: the debt that must drain before the hits fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Ticks, at least 1.
    pub wait_ticks: u64,
}

impl GcraPlan {
    /// A bucket that holds `burst` hits, refills `hits` per `per_ns`, and is replicated in epochs
    /// of `epoch_ns`. Zeroes are read as 1.
    pub fn new(hits: u64, per_ns: u64, burst: u32, epoch_ns: u64) -> GcraPlan {
        let hits = hits.max(1);
        let per_ns = per_ns.max(1);
        let burst = burst.max(1);
        // A tick is a 1024th of the time that one hit takes to refill, but at least a quarter of a
        // nanosecond: finer ticks would only make the clock wrap sooner. spec: adm-12
        let quarters = (per_ns / hits).saturating_mul(1 << TICK_FINEST_SHIFT);
        let tick_shift = quarters.checked_ilog2().unwrap_or(0).min(TICK_SHIFT_MAX);
        // There are hits * 2^k / per_ns ticks in a nanosecond. At 10 hits a second, k is 10: a hit
        // is 1,024 ticks, and 10,240 ticks pass in a second.
        let (to_ticks, to_ticks_shift) = ratio(u128::from(hits) << tick_shift, u128::from(per_ns));
        let (to_ns, to_ns_shift) = ratio(u128::from(per_ns), u128::from(hits) << tick_shift);
        let mut plan = GcraPlan {
            burst,
            tick_shift,
            depth_ticks: u64::from(burst) << tick_shift,
            slack_ticks: 0,
            overdraft_ticks: 0,
            to_ticks,
            to_ticks_shift,
            to_ns,
            to_ns_shift,
            epochs: Divisor::new(epoch_ns),
            lineage: 0,
            rows_per_key: 1,
            is_billed: false,
        };
        // The table stores a TAT in 46 bits. The depth and the overdraft are each below 2^42 ticks,
        // so this bound keeps the maximum debt below 2^44.
        plan.slack_ticks = plan.ticks_in(REMOTE_SLACK_NS).clamp(1, 1 << 43);
        plan
    }

    /// The same bucket, able to owe 2^32 - 1 hits beyond its depth, for costs that are recorded
    /// after they are spent. spec: adm-38
    pub fn with_overdraft(self) -> GcraPlan {
        GcraPlan {
            overdraft_ticks: u64::from(u32::MAX) << self.tick_shift,
            ..self
        }
    }

    /// The same bucket, able to owe at least what it refills in this time beyond its depth.
    ///
    /// A dry run of a rule with a queue needs this, since it keeps the hits that would wait as
    /// debt.
    pub fn with_backlog(self, backlog_ns: u64) -> GcraPlan {
        let most = u64::from(u32::MAX) << self.tick_shift;
        GcraPlan {
            overdraft_ticks: self.ticks_in(backlog_ns).clamp(self.overdraft_ticks, most),
            ..self
        }
    }

    /// The same bucket with this [lineage](GcraPlan::lineage), which it needs before a table holds
    /// it.
    pub fn with_lineage(self, lineage: u64) -> GcraPlan {
        GcraPlan { lineage, ..self }
    }

    /// The name of the bucket's counters in a table and on the wire. It does not depend on the rate
    /// or the burst, so the counters survive a change of either. spec: bkt-1
    #[inline]
    pub fn lineage(&self) -> u64 {
        self.lineage
    }

    /// The same bucket for a rule with tiers, whose rate depends on the request. Each key takes a
    /// second row of the table, a *marker* that records under which tier its debt was counted.
    /// spec: bkt-15
    pub fn with_markers(self) -> GcraPlan {
        GcraPlan {
            rows_per_key: 2,
            ..self
        }
    }

    /// The rows of the table that a key takes while it stays in one tier.
    pub fn rows_per_key(&self) -> u64 {
        self.rows_per_key.into()
    }

    /// The same bucket, replicated in epochs of `epoch_ns`. Its intervals follow them. spec: bkt-11
    pub fn with_epoch(self, epoch_ns: u64) -> GcraPlan {
        let epochs = Divisor::new(epoch_ns);
        GcraPlan { epochs, ..self }
    }

    /// The same bucket with its epoch shortened to one *interval*, the interval in which hits are
    /// grouped for replay: an eighth of the epoch, rounded down to `INTERVAL_MIN_NS` times a power
    /// of two, and at least `INTERVAL_MIN_NS`. spec: bkt-2
    pub fn in_intervals(self) -> GcraPlan {
        // An epoch of 10 s: an eighth is 1.25 s, and the interval is 256 ms << 2 = 1.024 s.
        let shift = (self.epoch_ns() / INTERVALS_PER_EPOCH / INTERVAL_MIN_NS).checked_ilog2();
        let epochs = Divisor::new(INTERVAL_MIN_NS << shift.unwrap_or(0).min(INTERVAL_SHIFT_MAX));
        GcraPlan { epochs, ..self }
    }

    /// The width of a second, wider series of intervals; `None` unless [`GcraPlan::with_epoch`] has
    /// shortened the epoch to less than half of the time in which the bucket refills.
    ///
    /// Members keep only a fixed number of intervals, so with a short epoch the hits expire before
    /// a large debt is paid. The wider intervals hold checkpoints (replicated records of the debt)
    /// for such debts. spec: bkt-11
    pub fn long_interval_ns(&self) -> Option<u64> {
        let fill_ns = self.ticks_to_ns(self.depth_ticks);
        // These are the intervals of an epoch of twice the refill time: up to a quarter of that
        // time.
        let long = self.with_epoch(fill_ns.saturating_mul(2)).in_intervals();
        if fill_ns / 2 > self.epoch_ns() {
            Some(long.epoch_ns())
        } else {
            None
        }
    }

    /// The same counter as a charge with a smaller burst sees it. The smaller burst is enforced
    /// against the debt that all charges of the key share, and a larger one has no effect.
    /// [`GcraPlan::drain_ns`] gives the delay of a request that is admitted.
    // defines: bkt-8
    #[inline(always)]
    pub fn with_burst(self, burst: u32) -> GcraPlan {
        let burst = burst.min(self.burst);
        let depth_ticks = u64::from(burst) << self.tick_shift;
        // Other callers may still fill it to its whole depth.
        let slack_ticks = self.slack_ticks + self.depth_ticks - depth_ticks;
        GcraPlan {
            burst,
            depth_ticks,
            slack_ticks,
            ..self
        }
    }

    /// Nanoseconds until a bucket that admitted a request with `reading` owes at most `hits`.
    pub fn drain_ns(&self, reading: &Reading, hits: u32) -> u64 {
        // `used` is rounded up, and `reset_ns` is the time in which its last hit drains. The hits
        // before that one are whole. With a debt of 4.3 hits, `used` is 5. To owe at most 2, the
        // bucket must drain the 0.3 and then 5 - (2 + 1) = 2 whole hits.
        let Some(whole) = reading.used.checked_sub(u64::from(hits) + 1) else {
            return 0;
        };
        self.ticks_to_ns(whole << self.tick_shift)
            .saturating_add(reading.reset_ns)
    }

    /// The debt that remote hits may add beyond the depth, to allow for their delay.
    #[inline]
    pub fn slack_ticks(&self) -> u64 {
        self.slack_ticks
    }

    /// The capacity, in hits.
    #[inline]
    pub fn burst(&self) -> u32 {
        self.burst
    }

    /// The length of a replication epoch, in nanoseconds. It is at least 1 s and at least the
    /// bucket's refill time, unless [`GcraPlan::with_epoch`] has shortened it.
    // defines: adm-17
    #[inline]
    pub fn epoch_ns(&self) -> u64 {
        self.epochs.by()
    }

    /// One hit is 2^this ticks.
    #[inline]
    pub fn tick_shift(&self) -> u32 {
        self.tick_shift
    }

    /// Ticks per nanosecond as (m, s), meaning m / 2^s. The TATs of two plans are comparable only
    /// if this and `tick_shift` are equal.
    pub fn rate(&self) -> (u64, u32) {
        (self.to_ticks, self.to_ticks_shift)
    }

    /// The most debt that admission can leave: burst hits.
    #[inline]
    pub fn depth_ticks(&self) -> u64 {
        self.depth_ticks
    }

    /// The depth, plus any overdraft and the slack for remote hits. Only the replay of replicated
    /// history can take a debt beyond it.
    #[inline]
    pub fn debt_max_ticks(&self) -> u64 {
        self.depth_ticks + self.overdraft_ticks + self.slack_ticks
    }

    /// Epoch of `now`, and the ns since it began.
    #[inline(always)]
    pub fn split(&self, now: ClusterTime) -> (u64, u64) {
        self.epochs.divide(now.as_nanos())
    }

    /// The rule's clock at `now`, modulo 2^64. It is monotonic, and runs fast by less than one
    /// part in 2^62. spec: adm-12
    #[inline]
    pub fn ticks(&self, now: ClusterTime) -> u64 {
        self.ticks_in(now.as_nanos())
    }

    /// The ticks that pass in a length of time, rounded down, modulo 2^64.
    #[inline]
    pub fn ticks_in(&self, length_ns: u64) -> u64 {
        low((u128::from(length_ns) * u128::from(self.to_ticks)) >> self.to_ticks_shift)
    }

    /// Nanoseconds in which `ticks` drain, rounded up.
    #[inline(always)]
    pub fn ticks_to_ns(&self, ticks: u64) -> u64 {
        let product = u128::from(ticks) * u128::from(self.to_ns);
        if product == 0 {
            return 0;
        }
        // Divides by 2^shift and rounds up: with a shift of 2, 8 gives 2 and 9 gives 3.
        clamp_u64(((product - 1) >> self.to_ns_shift) + 1)
    }

    /// The debt of a TAT that is `ahead` ticks after now, which may be negative.
    ///
    /// A TAT beyond [`GcraPlan::debt_max_ticks`] is clamped to that, which avoids both a lockout
    /// and a free refill. The table lifts the clamp for a debt that replay has set.
    ///
    /// A TAT more than 2 s beyond the clamp means that the clock stepped back. The table then
    /// writes the clamped debt to the row at the next denial, so that it drains from now. A smaller
    /// excess is attributed to a worker that stalled after it read the clock, and nothing is
    /// written.
    // defines: adm-13
    #[inline]
    pub fn debt(&self, ahead: i64) -> u64 {
        u64::try_from(ahead).unwrap_or(0).min(self.debt_max_ticks())
    }

    /// Adds `hits` to `debt`, or returns how much must drain first.
    #[inline]
    pub fn admit(&self, debt: u64, hits: u32) -> Result<u64, Refusal> {
        let after = debt.saturating_add(u64::from(hits) << self.tick_shift);
        if after <= self.depth_ticks {
            Ok(after)
        } else {
            Err(Refusal {
                wait_ticks: after - self.depth_ticks,
            })
        }
    }

    /// Adds `hits` without refusing, up to the depth and any overdraft. Never lowers the debt.
    #[inline]
    pub fn saturate(&self, debt: u64, hits: u32) -> u64 {
        let after = debt.saturating_add(u64::from(hits) << self.tick_shift);
        after.min(self.depth_ticks + self.overdraft_ticks).max(debt)
    }

    /// The reading of a bucket with `debt`. `reset_ns` is the time until the next hit is refilled.
    #[inline(always)]
    pub fn reading(&self, debt: u64) -> Reading {
        let left = self.depth_ticks.saturating_sub(debt);
        let hit = 1u64 << self.tick_shift;
        let reset_ns = if debt == 0 {
            0
        } else {
            // The ticks until `remaining` rises. Any debt beyond the depth must drain first.
            let short = if debt > self.depth_ticks {
                debt - self.depth_ticks + hit
            } else {
                // With 1,024 ticks to a hit, 2,500 ticks left are two hits and 452 ticks. The third
                // hit is complete after another 1,024 - 452 = 572.
                hit - (left & (hit - 1))
            };
            self.ticks_to_ns(short.min(debt))
        };
        Reading {
            limit: self.burst,
            remaining: clamp_u32(left >> self.tick_shift),
            reset_ns,
            used: debt.div_ceil(hit),
        }
    }

    /// Nanoseconds until the denied hits fit; at least 1. spec: adm-8
    #[inline]
    pub fn wait_ns(&self, refusal: Refusal) -> u64 {
        self.ticks_to_ns(refusal.wait_ticks).max(1)
    }
}

/// (m, s) with m / 2^s just at or above `over` / `under`, m as large as 64 bits allow. For 1 / 3,
/// m is `0xaaaa_aaaa_aaaa_aaab` and s is 65.
fn ratio(over: u128, under: u128) -> (u64, u32) {
    // Finds the largest s with ceil(over * 2^s / under) < 2^64. Nothing overflows, because `under`
    // is below 2^74 and the remainder is below `under`.
    let mut whole = over / under;
    let mut rest = over % under;
    let mut shift = 0u32;
    // Long division, one bit at a time, until the quotient fills 64 bits.
    while whole < 1 << 63 && shift < 127 {
        rest <<= 1;
        whole <<= 1;
        if rest >= under {
            whole |= 1;
            rest -= under;
        }
        shift += 1;
    }
    let rounded = if rest == 0 { whole } else { whole + 1 };
    if rounded > u128::from(u64::MAX) {
        // The quotient was all ones, or the ratio is too large to represent: drop one bit.
        return (clamp_u64(rounded.div_ceil(2)), shift.saturating_sub(1));
    }
    (low(rounded), shift)
}
