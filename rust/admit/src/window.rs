//! The arithmetic of fixed and sliding windows. Each bucket is one epoch of cluster time, numbered
//! from 1970, and is *closed* once that epoch has ended. spec: adm-1
//!
//! A window of length W with buckets of length b has B = ceil(W / b) buckets, at most 64. The
//! current epoch always counts, and the rule's [`Sliding`] says which closed buckets count too:
//!
//! - `live` counts the last B - 1. With b = W that is none, and the window is *fixed*.
//! - `strict` counts the last B, so no hit stops counting before W has passed.
//! - `weighted` counts the last B, and prorates the oldest.
//!
//! Remote hits do not count until their epoch begins locally.
// defines: adm-2, adm-4

use crate::divide::{Divisor, clamp_u32, clamp_u64};
use crate::limits::BUCKETS_MAX;
use crate::{Pacing, Reading, calendar};
use gabion_rule::limits::CALENDAR_MONTH_NS;
use gabion_rule::{ClusterTime, Sliding};

/// A window with precomputed constants. Counts are indexed by *age*: 0 is the current epoch, 1 the
/// one before, and so on. Only ages 0..=`closed` count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowPlan {
    /// Hits a window admits; 0 only through [`WindowPlan::with_limit`].
    pub limit: u32,
    /// The length of a bucket, which is also the replication epoch; at least 1 ns. 31 days for
    /// calendar months.
    pub bucket_ns: u64,
    /// The length of the window, at least `bucket_ns`; or [`CALENDAR_MONTH_NS`].
    pub window_ns: u64,
    /// Closed buckets that count beside the current one; 0 for a fixed window.
    pub closed: u8,
    /// How buckets are summed.
    pub sliding: Sliding,
    /// How members share the limit. The table applies it; the arithmetic here uses the whole limit.
    pub pacing: Pacing,
    /// The length of a bucket, prepared for fast division.
    divisor: Divisor,
    /// How much of the oldest bucket is inside the window when the current one starts:
    /// `window - (B - 1) * bucket` for B buckets, in `1..=bucket`.
    oldest_inside_ns: u64,
    /// The hits in one unit of the counts and of `limit`. Counts have 32 bits, so a larger limit is
    /// counted in units of many hits. spec: bud-1
    unit: u32,
    /// See [`Plan::billed`](crate::Plan::billed).
    pub(crate) is_billed: bool,
}

impl WindowPlan {
    /// Zeroes are read as 1, and, so that there are at most 64 buckets, `bucket_ns` is clamped to
    /// `window_ns / 64 ..= window_ns`.
    pub fn new(limit: u32, window_ns: u64, bucket_ns: u64, sliding: Sliding) -> WindowPlan {
        let window_ns = window_ns.max(1);
        let bucket_ns = bucket_ns
            .max(window_ns.div_ceil(BUCKETS_MAX))
            .min(window_ns);
        let buckets = window_ns.div_ceil(bucket_ns);
        let closed = match sliding {
            Sliding::Live => buckets - 1,
            Sliding::Strict | Sliding::Weighted => buckets,
        };
        WindowPlan {
            limit: limit.max(1),
            bucket_ns: match window_ns {
                CALENDAR_MONTH_NS => calendar::LONGEST_NS,
                _ => bucket_ns,
            },
            window_ns,
            closed: u8::try_from(closed).unwrap_or(u8::MAX),
            sliding,
            pacing: Pacing::Fast,
            divisor: Divisor::new(bucket_ns),
            oldest_inside_ns: window_ns - (buckets - 1) * bucket_ns,
            unit: 1,
            is_billed: false,
        }
    }

    /// The same window with another limit, which may be 0: then nothing passes.
    pub fn with_limit(self, limit: u32) -> WindowPlan {
        WindowPlan { limit, ..self }
    }

    /// The same window with another pacing.
    pub(crate) fn with_pacing(self, pacing: Pacing) -> WindowPlan {
        WindowPlan { pacing, ..self }
    }

    /// The same window, counted in units of this many hits.
    pub fn with_unit(self, unit: u32) -> WindowPlan {
        WindowPlan { unit, ..self }
    }

    /// See [`WindowPlan::with_unit`].
    pub fn unit(&self) -> u32 {
        self.unit
    }

    /// Subtracts *refunds*, which are hits that were given back, from hits, both by age. A refund
    /// cancels the latest hits that are not younger than itself, so it stops counting when they do.
    /// With hits of `[2, 5]`, a refund of 3 at age 0 leaves `[0, 4]`. spec: bud-5
    pub fn cancel(&self, by_age: &mut [u64], refunds: &[u64]) {
        let mut left = 0;
        for (hits, refunded) in by_age.iter_mut().zip(refunds) {
            left += refunded;
            let cancelled = left.min(*hits);
            *hits -= cancelled;
            left -= cancelled;
        }
    }

    /// Whether the epochs are calendar months.
    #[inline]
    pub fn is_calendar(&self) -> bool {
        self.window_ns == CALENDAR_MONTH_NS
    }

    /// Epoch of `now`, and the ns since it began. A calendar month of less than 31 days starts
    /// above 0, so that every epoch ends at `bucket_ns`: April starts at one day.
    #[inline]
    pub fn split(&self, now: ClusterTime) -> (u64, u64) {
        if self.is_calendar() {
            return calendar::split(now);
        }
        self.split_evenly(now)
    }

    /// [`WindowPlan::split`] for a window that is known not to be a calendar month.
    #[inline]
    pub fn split_evenly(&self, now: ClusterTime) -> (u64, u64) {
        self.divisor.divide(now.as_nanos())
    }

    /// Nanoseconds until every counted epoch began at or after `born_at`, when the counters were
    /// created; `None` if that is so already.
    ///
    /// Until then, hits from before a restart may be missing, so a rule with `pace: strict` admits
    /// nothing. Counters of a fixed minute that were created at 0:20 are complete from 1:00.
    /// spec: pace-7
    #[inline]
    pub fn unknown_ns(&self, born_at: ClusterTime, now: ClusterTime) -> Option<u64> {
        let (epoch, into_ns) = self.split(now);
        // The epoch after that of `born_at - 1`, so that counters which were created exactly at the
        // start of an epoch have all of that epoch.
        let first_whole_epoch = if born_at == ClusterTime::ZERO {
            0
        } else {
            let (epoch_before, _) = self.split(born_at - 1);
            epoch_before + 1
        };
        // The oldest counted epoch is `closed` epochs before the current one.
        let known_from = first_whole_epoch + u64::from(self.closed);
        if epoch >= known_from {
            return None;
        }
        Some((known_from - epoch).saturating_mul(self.bucket_ns) - into_ns)
    }

    /// The hits of the oldest bucket that still count, `into_ns` into the current epoch.
    ///
    /// That is all of them, except that `weighted` prorates by the fraction of the bucket that is
    /// still inside the window, rounded down. With buckets of 10 s, 3 s into the epoch, 7 s are
    /// inside, so 25 hits count as 17.
    // defines: adm-5
    #[inline]
    pub fn oldest_share(&self, oldest: u64, into_ns: u64) -> u64 {
        if self.sliding != Sliding::Weighted {
            return oldest;
        }
        // The oldest bucket leaves the window as fast as the current one fills.
        let inside_ns = self.oldest_inside_ns.saturating_sub(into_ns);
        clamp_u64(u128::from(oldest) * u128::from(inside_ns) / u128::from(self.bucket_ns))
    }

    /// The sum of counts given by age. Ages past `closed` are not counted.
    pub fn sum(&self, by_age: &[u64], into_ns: u64) -> u64 {
        let closed = usize::from(self.closed);
        let mut used = 0u64;
        for (age, &count) in by_age.iter().enumerate().take(closed + 1) {
            let counts = if age == closed {
                self.oldest_share(count, into_ns)
            } else {
                count
            };
            used = used.saturating_add(counts);
        }
        used
    }

    /// Whether `hits` more are admitted: `used + hits <= limit`, where `used` is the sum of local
    /// and remote hits in the counted epochs. Only [`Pacing`], which restricts a member to a share
    /// of the limit, denies below it.
    // defines: adm-3
    #[inline]
    pub fn fits(&self, used: u64, hits: u32) -> bool {
        used.saturating_add(u64::from(hits)) <= u64::from(self.limit)
    }

    /// The reading of a counter with `used` hits. `reset_ns` is the time to the end of the current
    /// epoch, or 0 without hits.
    #[inline]
    pub fn reading(&self, used: u64, into_ns: u64) -> Reading {
        let remaining = clamp_u32(u64::from(self.limit).saturating_sub(used));
        let reset_ns = if used == 0 {
            0
        } else {
            self.bucket_ns - into_ns.min(self.bucket_ns - 1)
        };
        Reading {
            limit: self.limit,
            remaining,
            reset_ns,
            used,
        }
    }

    /// A faster [`WindowPlan::reading`], for `used` > 0 and an `into_ns` from
    /// [`WindowPlan::split`].
    #[inline]
    pub fn reading_within(&self, used: u64, into_ns: u64) -> Reading {
        let remaining = clamp_u32(u64::from(self.limit).saturating_sub(used));
        let reset_ns = self.bucket_ns.wrapping_sub(into_ns);
        Reading {
            limit: self.limit,
            remaining,
            reset_ns,
            used,
        }
    }

    /// Nanoseconds until `hits` fit with no other traffic; at least 1. For more hits than the
    /// limit, it is the time to the end of the window. spec: adm-8
    pub fn wait_ns(&self, by_age: &[u64], into_ns: u64, hits: u32) -> u64 {
        let closed = usize::from(self.closed);
        let into_ns = into_ns.min(self.bucket_ns - 1);
        // After `step` more buckets have closed, the oldest counted bucket is the one that now has
        // age `closed - step`. Younger ones count in full, and `rest` is their sum.
        let mut rest: u128 = by_age
            .iter()
            .take(closed + 1)
            .map(|&count| u128::from(count))
            .sum();
        for step in 0..=closed {
            let oldest = by_age.get(closed - step).copied().unwrap_or(0);
            rest -= u128::from(oldest);
            let younger = clamp_u64(rest);
            // `quota` is what the oldest bucket may count. If the younger ones alone leave no room
            // for the hits, another bucket must expire first.
            let Some(quota) =
                u64::from(self.limit).checked_sub(younger.saturating_add(u64::from(hits)))
            else {
                continue;
            };
            if let Some(wait_ns) = self.until_share_ns(step, oldest, quota, into_ns) {
                return wait_ns;
            }
        }
        // The hits fit only once the current bucket has expired too, or they never fit.
        self.until_closed_ns(closed + 1, into_ns).max(1)
    }

    /// Nanoseconds until a weighted window counts fewer hits than now, with no other traffic. The
    /// oldest bucket that adds to its sum has this `age`, and has `hits` before proration.
    #[inline]
    pub fn first_fall_ns(&self, age: u64, hits: u64, into_ns: u64) -> u64 {
        let into_ns = into_ns.min(self.bucket_ns - 1);
        let step = usize::try_from(u64::from(self.closed).saturating_sub(age)).unwrap_or(0);
        let counted = match step {
            0 => self.oldest_share(hits, into_ns),
            _ => hits,
        };
        self.until_share_ns(step, hits, counted.saturating_sub(1), into_ns)
            .unwrap_or(1)
    }

    /// Nanoseconds until a bucket of `hits`, which is the oldest once `step` more buckets have
    /// closed, counts as at most `quota`. `None` if it counts as more until it leaves the window.
    #[inline]
    fn until_share_ns(&self, step: usize, hits: u64, quota: u64, into_ns: u64) -> Option<u64> {
        let start_ns = self.until_closed_ns(step, into_ns);
        let into_step_ns = if step == 0 { into_ns } else { 0 };
        if self.oldest_share(hits, into_step_ns) <= quota {
            return Some(start_ns.max(1));
        }
        // A prorated bucket fades gradually, so it can get there before this step ends.
        (self.sliding == Sliding::Weighted).then(|| {
            let fade_ns = self.fade_ns(hits, into_step_ns, quota);
            fade_ns.saturating_add(start_ns).max(1)
        })
    }

    /// Nanoseconds from `into_ns` until this many more buckets have closed.
    fn until_closed_ns(&self, buckets: usize, into_ns: u64) -> u64 {
        if buckets == 0 {
            return 0;
        }
        self.bucket_ns.saturating_mul(buckets as u64) - into_ns
    }

    /// Nanoseconds from `into_ns` until the prorated count of `oldest` has fallen to `quota`, which
    /// must be below its current value.
    fn fade_ns(&self, oldest: u64, into_ns: u64, quota: u64) -> u64 {
        // floor(oldest * inside / bucket) <= quota is equivalent to inside <= ((quota + 1) *
        // bucket - 1) / oldest. So 25 hits in a bucket of 10 s count as at most 9 once less than 4
        // s of the bucket are inside the window.
        let inside_ns = clamp_u64(
            ((u128::from(quota) + 1) * u128::from(self.bucket_ns) - 1) / u128::from(oldest.max(1)),
        );
        self.oldest_inside_ns
            .saturating_sub(into_ns)
            .saturating_sub(inside_ns)
    }
}
