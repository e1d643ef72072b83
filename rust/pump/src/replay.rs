//! Computes a token bucket's debt from its replicated history.
//!
//! The debt is expressed as GCRA's theoretical arrival time (TAT), at which the bucket is full
//! again. With T as the time that one hit takes to refill, a replay applies the records in order of
//! time:
//!
//! ```text
//! hits:        TAT = max(TAT, time of the first hit) + hits x T
//! checkpoint:  TAT = max(TAT, checkpoint)
//! ```
//!
//! At one hit a second, 5 hits at 0 s and another member's 3 hits at 2 s give max(5, 2) + 3 = 8 s.
//! At 6 s the key therefore owes 2 hits.
//!
//! A replay raises the TAT in the key's row to the result. It never adds to the row, so nothing
//! counts twice. No hit is replayed later than it happened, so the debt never exceeds that of one
//! ideal bucket that was charged with the same hits, apart from what refills during the clock
//! offset between members. The debt may exceed the burst, so tokens that two members have both
//! spent are paid back. Hits in a future interval are deferred until that interval begins locally.
//!
//! A change of rate or burst keeps the hits that a key owes, up to the new burst. Members with
//! different settings still share the counter: each interval carries its writer's rate as a
//! [code](rate_code), and times are converted to *ticks*, of which `1 << tick_shift` refill one hit
//! at any rate.
// defines: bkt-7
// spec: bkt-4

use gabion_admit::GcraPlan;
use gabion_admit::limits::TICK_SHIFT_MAX;
use gabion_node::{Interval, Record};
use gabion_rule::ClusterTime;

/// Rate code 0 stands for `2^-RATE_BIAS` hits per nanosecond; each doubling has 32 codes.
const RATE_BIAS: u32 = 58;
/// Times are clamped to this many ticks from now, which leaves room for sums in an `i64`.
const TICKS_MAX: i64 = 1 << 60;

/// One record of a history, with the interval that it is for.
pub(crate) type Entry = (Interval, Record);

/// The code of a rate that is above the plan's by at most 3.2 %. A higher code is a faster rate.
///
/// Code `32e + m` stands for `(32 + m) * 2^(e - 63)` hits per nanosecond. One hit a second is
/// `34.36 * 2^-35`, so `e` is 28, `m` is 2 rounded up to 3, and the code is 899.
pub(crate) fn rate_code(plan: &GcraPlan) -> u16 {
    // The rate is multiplier / 2^shift ticks per nanosecond. It is converted to hits, and then to a
    // floating-point number with five bits of mantissa, which the final + 1 rounds up.
    let (multiplier, shift) = plan.rate();
    let zeros = multiplier.leading_zeros().min(63);
    let exponent = (63 + RATE_BIAS).saturating_sub(zeros + shift + plan.tick_shift());
    // The five bits after the leading one.
    let mantissa = (multiplier << zeros) >> 58 & 31;
    let code = 32 * u64::from(exponent) + mantissa + 1;
    u16::try_from(code)
        .unwrap_or(u16::MAX)
        .min(Interval::RATE_MAX)
}

/// When an entry applies. A checkpoint follows the hits of its interval and precedes the next
/// interval's.
pub(crate) fn order(entry: &Entry) -> ClusterTime {
    let (interval, record) = *entry;
    match record {
        Record::Hits { first_at, .. } => first_at,
        Record::Checkpoint(_) => interval.after(1) - 1,
    }
}

/// Whether an entry has the width and the rate of `series`.
pub(crate) fn is_of(series: Interval, entry: &Entry) -> bool {
    let (interval, _) = entry;
    (interval.width_ns, interval.rate) == (series.width_ns, series.rate)
}

/// The hits of some entries, without any refill.
pub(crate) fn sum_hits<'e>(entries: impl Iterator<Item = &'e Entry>) -> i64 {
    entries
        .map(|(_, record)| match record {
            Record::Hits { hits, .. } => i64::from(*hits),
            Record::Checkpoint(_) => 0,
        })
        .sum()
}

/// Subtracts refunds from a history. Each cancels the latest hits up to its own interval, and
/// lowers the checkpoints that include the cancelled hits. Both are sorted by [`order`].
/// spec: bud-7
pub(crate) fn cancel(history: &mut [Entry], refunds: &[Entry]) {
    for (refunded_in, refund) in refunds {
        let Record::Hits { hits: mut left, .. } = *refund else {
            continue;
        };
        // From newest to oldest. `left` is the part of the refund that has not cancelled a hit yet,
        // and so belongs to hits which an older checkpoint includes.
        for (interval, record) in history.iter_mut().rev() {
            if interval.start >= refunded_in.after(1) {
                continue;
            }
            match record {
                Record::Hits { hits, .. } => {
                    let cancelled = left.min(*hits);
                    *hits -= cancelled;
                    left -= cancelled;
                }
                Record::Checkpoint(debt) => {
                    // A checkpoint is in 1,024ths of a hit, whatever the bucket's own ticks.
                    *debt = debt.saturating_sub(u64::from(left) << TICK_SHIFT_MAX);
                }
            }
        }
    }
}

/// The time of an entry's first hit, or the start of a checkpoint's interval.
pub(crate) fn date(entry: &Entry) -> ClusterTime {
    let (interval, record) = *entry;
    match record {
        Record::Hits { first_at, .. } => first_at,
        Record::Checkpoint(_) => interval.start,
    }
}

/// A time in which a bucket refilled at the rate with this code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Period {
    pub(crate) from: ClusterTime,
    pub(crate) until: ClusterTime,
    pub(crate) rate: u16,
}

/// How one key's bucket has refilled. Outside these periods, which do not overlap, it did so at
/// this member's rate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refill {
    /// What this key's history and the rule's markers show.
    pub(crate) periods: Vec<Period>,
    /// What the markers alone show. Checkpoints are written and read by these periods, since every
    /// member has the same markers, but not always the same history.
    pub(crate) marked: Vec<Period>,
    /// When this member's burst began to apply to hits that were admitted under another burst. At
    /// that time, their debt is cut to this member's burst.
    pub(crate) capped_at: ClusterTime,
}

/// A bucket at one moment. Times are in its ticks, counted from that moment.
pub(crate) struct Replay<'p> {
    /// This member's rate and burst for the bucket.
    pub(crate) plan: &'p GcraPlan,
    /// The width and rate of the intervals that this member writes.
    pub(crate) series: Interval,
    pub(crate) refill: &'p Refill,
    pub(crate) now: ClusterTime,
}

/// The outcome of a replay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replayed {
    /// GCRA's theoretical arrival time: when the bucket is full again, in ticks from now.
    pub(crate) tat: i64,
    /// The oldest interval that `tat` depends on. The caller writes a checkpoint before that
    /// interval expires, if the debt would last longer.
    pub(crate) anchor: Option<Interval>,
}

impl Replayed {
    pub(crate) fn debt_ticks(self) -> u64 {
        self.tat.max(0).unsigned_abs()
    }
}

impl Replay<'_> {
    /// The ticks that refill between two times at the rate with this code. This member's own code
    /// stands for its exact rate, and any other for a rounded one.
    fn refilled(&self, rate: u16, from: ClusterTime, until: ClusterTime) -> i128 {
        if rate == self.series.rate {
            return self.ticks_at_own_rate(until) - self.ticks_at_own_rate(from);
        }
        self.refilled_by_code(rate, from, until)
    }

    /// The ticks that refill from time 0 until `at` at this member's rate, without wrapping.
    fn ticks_at_own_rate(&self, at: ClusterTime) -> i128 {
        let (multiplier, shift) = self.plan.rate();
        ((u128::from(at.as_nanos()) * u128::from(multiplier)) >> shift) as i128
    }

    /// As [`Replay::refilled`], at the rounded rate that the code stands for. Code 899 is
    /// `32 * 28 + 3`, so a second refills `10^9 * (32 + 3) / 2^(63 - 28)` hits, which is 1.02.
    fn refilled_by_code(&self, rate: u16, from: ClusterTime, until: ClusterTime) -> i128 {
        let scaled = i128::from(until - from) * i128::from(32 + (rate & 31));
        scaled << self.plan.tick_shift() >> (RATE_BIAS + 5 - u32::from(rate >> 5))
    }

    /// As [`Replay::refilled`], except that any time within one of `periods` refills at the rate of
    /// that period.
    fn refilled_with<'a>(
        &self,
        rate: u16,
        periods: impl Iterator<Item = &'a Period>,
        from: ClusterTime,
        until: ClusterTime,
    ) -> i64 {
        let mut sum = self.refilled(rate, from, until);
        for period in periods {
            let from = from.max(period.from);
            let until = until.min(period.until);
            if from < until {
                // The rounded rate is used even if this member knows the exact one, so that all
                // members get the same debt from a checkpoint.
                sum += self.refilled_by_code(period.rate, from, until);
                sum -= self.refilled(rate, from, until);
            }
        }
        i64::try_from(sum.clamp((-TICKS_MAX).into(), TICKS_MAX.into())).unwrap_or(0)
    }

    /// A time, as the ticks that refill between now and then. Negative in the past.
    pub(crate) fn ticks(&self, at: ClusterTime) -> i64 {
        let periods = self.refill.periods.iter();
        -self.refilled_with(self.series.rate, periods, at, self.now)
    }

    /// The time, in ticks from now, to which the value of a checkpoint of `interval` is added to
    /// give a TAT.
    ///
    /// If the rate has never changed, that is the start of the interval. In general, the
    /// checkpoint's writer has included what refilled within the interval at the interval's own
    /// rate, or at a faster rate that was marked, so the same amount is taken off here.
    /// spec: bkt-12
    fn origin(&self, interval: Interval) -> i64 {
        // The end of the interval, or now if the interval has not ended.
        let end = self.now.clamp(interval.start, interval.after(1));
        let faster = self.refill.marked.iter().filter(|p| p.rate > interval.rate);
        self.ticks(end) - self.refilled_with(interval.rate, faster, interval.start, end)
    }

    /// Replays entries that are sorted by [`order`]. Those that were written under another rate or
    /// burst leave no more debt than this member's burst.
    pub(crate) fn run<'e>(&self, entries: impl Iterator<Item = &'e Entry>) -> Replayed {
        let shift = self.plan.tick_shift();
        // The bucket starts out as full since long ago.
        let mut tat = -TICKS_MAX;
        let mut anchor = None;
        // The most that entries under other settings may leave owing: this member's burst, plus the
        // hits so far under its own settings.
        let mut allowed = i64::from(self.plan.burst()) << shift;
        for entry @ &(interval, record) in entries {
            // `floor` is the least TAT that the entry implies, before its own hits are added.
            let (floor, rounding, hits) = match record {
                // The sender's clock may be ahead, but the hits have happened.
                Record::Hits { hits, first_at } => (self.ticks(first_at.min(self.now)), 0, hits),
                Record::Checkpoint(debt) => {
                    let debt = (debt >> (TICK_SHIFT_MAX - shift)) as i64;
                    // A checkpoint is rounded down to 27 bits. It still takes over as the anchor if
                    // only that rounding keeps it below the debt.
                    (self.origin(interval) + debt, debt >> 26, 0)
                }
            };
            // The bucket was full here, or a checkpoint covers its debt, so older intervals do not
            // matter.
            if floor + rounding >= tat {
                anchor = Some(interval);
            }
            let charged = i64::from(hits) << shift;
            let next = tat.max(floor).saturating_add(charged);
            if is_of(self.series, entry) {
                tat = next;
                allowed = allowed.saturating_add(charged);
            } else {
                // The entry may raise the debt only to what was `allowed` when this member's burst
                // began to apply, or at the entry's own time if that is later. It never lowers the
                // debt.
                let capped_at = self.refill.capped_at.max(order(entry)).min(self.now);
                tat = next
                    .min(self.ticks(capped_at).saturating_add(allowed))
                    .max(tat);
            }
        }
        Replayed { tat, anchor }
    }

    /// The checkpoint that gives `tat` at the end of `interval`. Its value is in 1,024ths of a hit,
    /// so that members whose ticks differ can read it.
    pub(crate) fn checkpoint(&self, interval: Interval, tat: i64) -> Record {
        let debt = (tat - self.origin(interval)).max(0).unsigned_abs();
        Record::Checkpoint(debt.saturating_mul(1 << (TICK_SHIFT_MAX - self.plan.tick_shift())))
    }

    /// As [`Replay::checkpoint`], for a `tat` that allows for `refunds`. A replay subtracts the
    /// refunds of an interval from its checkpoints, so they are added back.
    pub(crate) fn gross_checkpoint(
        &self,
        interval: Interval,
        tat: i64,
        refunds: &[Entry],
    ) -> Record {
        let overlapping = refunds.iter().filter(|(other, _)| {
            interval.start < other.after(1) && other.start < interval.after(1)
        });
        let refunded = sum_hits(overlapping) << self.plan.tick_shift();
        self.checkpoint(interval, tat.saturating_add(refunded))
    }

    /// As [`Replay::checkpoint`], for a debt that is owed now. It is rounded down to a multiple of
    /// 1/128 of the burst, so that most hits leave the record unchanged.
    pub(crate) fn coarse_checkpoint(&self, interval: Interval, debt_ticks: u64) -> Record {
        let tat = i64::try_from(debt_ticks).unwrap_or(TICKS_MAX);
        let step = i64::try_from(self.plan.depth_ticks() / 128).map_or(1, |step| step.max(1));
        self.checkpoint(interval, tat - (tat - self.origin(interval)) % step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_code_is_just_above_its_rate() {
        assert_eq!(rate_code(&GcraPlan::new(1, 1_000_000_000, 1, 1)), 899);
        for per_ns in [1_000_000_000, 60_000_000_000, 31_536_000_000_000_000] {
            for hits in [1, 3, 10, 999, 4_000_000_000] {
                let code = rate_code(&GcraPlan::new(hits, per_ns, 1, 1));
                let coded = GcraPlan::new(32 + u64::from(code & 31), 1 << (63 - (code >> 5)), 1, 1);
                let coded_ns = coded.ticks_to_ns(hits << coded.tick_shift());
                assert!(
                    (per_ns / 33 * 32..=per_ns).contains(&coded_ns),
                    "{hits} per {per_ns}"
                );
            }
        }
    }
}
