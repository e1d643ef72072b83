//! Reads a window's row: which of its words count, and what they sum to. Nothing here writes. A
//! word counts only if it has the generation of the head that the reader started from.

use std::cmp::Ordering;

use crate::Table;
use crate::layout::{HEAD, LINE, RING, Sub};
use crate::mem::{Fault, Mem};
use crate::word::{
    HeadFormat, Spot, epoch_ahead, index, tagged, tagged_count, tagged_epoch, tagged_is_of,
};
use gabion_admit::limits::CLOSED_BUCKETS_MAX;
use gabion_admit::{Reading, WindowPlan};
use gabion_rule::{ClusterTime, Sliding};

/// Hits of each bucket of a window, youngest first.
pub(crate) type ByAge = [u64; CLOSED_BUCKETS_MAX + 1];

/// A reading of the clock, in the epochs of one window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EpochTime {
    pub(crate) epoch: u64,
    /// The time since that epoch began.
    into_ns: u64,
}

impl EpochTime {
    #[inline(always)]
    pub(crate) fn of(plan: &WindowPlan, now: ClusterTime) -> EpochTime {
        let (epoch, into_ns) = plan.split(now);
        EpochTime { epoch, into_ns }
    }
}

/// A window's row at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View {
    /// The epoch that is current: now's, or the head's when its writer's clock is ahead.
    pub(crate) epoch: u64,
    /// ns since it began; 0 when it has not begun here.
    pub(crate) into_ns: u64,
    /// The local count in that epoch.
    pub(crate) current: u64,
    /// The head's age in epochs; 0 when it is current, ahead or void.
    pub(crate) head_age: u64,
    /// The head is implausibly far in the future, and reads as empty.
    pub(crate) void: bool,
    /// Local and remote hits that count.
    pub(crate) used: u64,
    /// Age of the oldest bucket that has any of them.
    oldest_age: u64,
    /// The hits of that bucket, before any proration, if it is closed.
    oldest_hits: u64,
}

impl View {
    /// The same row after a charge.
    #[inline(always)]
    pub(crate) fn with_hits(self, hits: u32) -> View {
        let used = self.used.saturating_add(u64::from(hits));
        View { used, ..self }
    }
}

/// What the buckets of a window add up to. The fields are those of [`View`].
#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    used: u64,
    oldest_age: u64,
    oldest_hits: u64,
}

/// A head's epoch relative to now. The fields are those of [`View`].
#[derive(Clone, Copy, Debug)]
struct HeadTime {
    epoch: u64,
    into_ns: u64,
    head_age: u64,
    void: bool,
}

impl<M: Mem> Table<M> {
    /// Finds the epoch in which a decision counts, from the clock and the row's head.
    ///
    /// That is the clock's epoch, or the head's if that is later. This covers a worker that stalled
    /// after it read the clock, or whose clock is behind.
    ///
    /// A head that is more than 2 epochs and more than 2 s in the future is *void*, because the
    /// clock has stepped back. It reads as zero. The charge that restarts it counts it in the
    /// statistics, and first clears the ring words of the new and later epochs, so that discarded
    /// counts cannot reappear. The driver relies on that. A worker can therefore undo counts only
    /// if it stalls for over 2 s and 2 buckets between reading the clock and deciding.
    // defines: adm-7, adm-23
    #[inline(always)]
    fn head_time(&self, sub: &Sub, fmt: HeadFormat, head: u64, now: EpochTime) -> HeadTime {
        let EpochTime { epoch, into_ns } = now;
        let ahead = epoch_ahead(&self.mem, fmt.epoch(head), epoch);
        if ahead <= 0 {
            return HeadTime {
                epoch,
                into_ns,
                head_age: ahead.unsigned_abs(),
                void: false,
            };
        }
        if ahead <= sub.ahead_max {
            let epoch = epoch.wrapping_add_signed(ahead);
            return HeadTime {
                epoch,
                into_ns: 0,
                head_age: 0,
                void: false,
            };
        }
        HeadTime {
            epoch,
            into_ns,
            head_age: 0,
            void: true,
        }
    }

    /// Reads a window's row. spec: adm-4
    #[inline(always)]
    pub(crate) fn view(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        now: EpochTime,
    ) -> View {
        let time = self.head_time(sub, fmt, spot.head, now);
        let count = if time.void { 0 } else { fmt.count(spot.head) };
        let current = if time.head_age == 0 { count } else { 0 };
        // A fixed window has only one remote word to add to the head.
        let sum = if plan.closed == 0 {
            let at = sub.row(spot.line_index) + sub.remote_at + remote_index(sub, time.epoch);
            let word = self.mem.load(at);
            // The high half of a word is its generation and epoch, so one comparison checks both.
            let of_now = tagged(fmt.generation(spot.head), time.epoch, 0) >> 32;
            let counts = word >> 32 == of_now || self.mem.planted(Fault::RejectSkipsRecheck);
            let remote = if counts { tagged_count(word) } else { 0 };
            Sum {
                used: current + u64::from(remote),
                ..Sum::default()
            }
        } else {
            self.sum(sub, plan, fmt, spot, time, count)
        };
        View {
            epoch: time.epoch,
            into_ns: time.into_ns,
            current,
            head_age: time.head_age,
            void: time.void,
            used: sum.used,
            oldest_age: sum.oldest_age,
            oldest_hits: sum.oldest_hits,
        }
    }

    /// Adds up a sliding window.
    fn sum(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        time: HeadTime,
        count: u64,
    ) -> Sum {
        let closed = u64::from(plan.closed);
        // The bucket of that age is leaving the window, and may count only in part.
        let mut leaving = 0u64;
        let mut sum = Sum::default();
        self.each_counted(sub, plan, fmt, spot, time, count, |age, hits| {
            if age == closed {
                leaving += hits;
                return;
            }
            sum.used += hits;
            if age > sum.oldest_age && hits > 0 {
                sum.oldest_age = age;
                sum.oldest_hits = 0;
            }
            if age == sum.oldest_age {
                sum.oldest_hits += hits;
            }
        });
        match plan.oldest_share(leaving, time.into_ns) {
            0 => sum,
            share => Sum {
                used: sum.used.saturating_add(share),
                oldest_age: closed,
                oldest_hits: leaving,
            },
        }
    }

    /// Calls `f(age, hits)` for every word that counts in a sliding window.
    #[allow(clippy::too_many_arguments)]
    #[inline(always)]
    fn each_counted(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        time: HeadTime,
        count: u64,
        mut f: impl FnMut(u64, u64),
    ) {
        let closed = i64::from(plan.closed);
        let generation = fmt.generation(spot.head);
        let head_age = i64::try_from(time.head_age).unwrap_or(i64::MAX);
        let any = self.mem.planted(Fault::RejectSkipsRecheck);
        if head_age <= closed {
            f(time.head_age, count);
        }
        let base = sub.row(spot.line_index);
        // Only closed buckets older than the head count. A word for the head's own epoch was
        // written by a worker that is about to advance the head, which still has that count.
        let mut least_age = head_age.saturating_add(1);
        let mut offset = RING;
        for mut left in [sub.ring, sub.remote] {
            while left > 0 {
                // As in `Sub::offset`, the head of each tail line is skipped.
                let run = left.min((LINE + HEAD - offset % LINE) % LINE);
                self.mem.each_word(base + offset, run, |word| {
                    if tagged_count(word) == 0 {
                        return;
                    }
                    let age = epoch_ahead(&self.mem, time.epoch, tagged_epoch(word));
                    let is_ours = any || tagged_is_of(word, generation);
                    if age >= least_age && age <= closed && is_ours {
                        f(age.unsigned_abs(), u64::from(tagged_count(word)));
                    }
                });
                left -= run;
                offset += run + usize::from((offset + run) % LINE == HEAD);
            }
            // The remote totals follow the ring, and count at any age.
            least_age = 0;
        }
    }

    /// Nanoseconds until `hits` fit into a window that is too full for them now. spec: adm-8
    pub(crate) fn window_wait_ns(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        now: EpochTime,
        hits: u32,
    ) -> u64 {
        let time = self.head_time(sub, fmt, spot.head, now);
        if plan.closed == 0 {
            // Nothing of a fixed window outlives its end, so the real count does not matter, and
            // any count that is too high gives the same wait.
            let full = [u64::MAX];
            return plan.wait_ns(&full, time.into_ns, hits) + lag_ns(plan, now, time.epoch);
        }
        let by_age = self.by_age_at(sub, plan, fmt, spot, time);
        plan.wait_ns(&by_age, time.into_ns, hits) + lag_ns(plan, now, time.epoch)
    }

    /// The local and remote hits of each bucket that counts, youngest first.
    pub(crate) fn by_age(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        spot: Spot,
        now: ClusterTime,
    ) -> ByAge {
        let time = self.head_time(sub, sub.format, spot.head, EpochTime::of(plan, now));
        self.by_age_at(sub, plan, sub.format, spot, time)
    }

    /// `by_age` for a head whose time is known.
    fn by_age_at(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        time: HeadTime,
    ) -> ByAge {
        let count = if time.void { 0 } else { fmt.count(spot.head) };
        let mut by_age = [0u64; CLOSED_BUCKETS_MAX + 1];
        self.each_counted(sub, plan, fmt, spot, time, count, |age, hits| {
            if let Some(sum) = usize::try_from(age).ok().and_then(|a| by_age.get_mut(a)) {
                *sum = sum.saturating_add(hits);
            }
        });
        by_age
    }

    /// A row's reading: its limit, usage, remaining quota and reset time. The reset time of a
    /// sliding window is the time until `remaining` rises with no other traffic. On a denial, the
    /// caller replaces it with the wait until the denied hits fit.
    // defines: adm-39
    #[inline(always)]
    pub(crate) fn reading(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        spot: Spot,
        now: EpochTime,
        view: &View,
    ) -> Reading {
        let mut reading = window_reading(plan, now, view, view.used);
        if plan.closed == 0 || view.used == 0 {
            return reading;
        }
        if !plan.fits(view.used, 0) {
            // The usage is over the limit, so `remaining` rises only once a hit fits again.
            reading.reset_ns = self.window_wait_ns(sub, plan, sub.format, spot, now, 1);
        } else if plan.sliding == Sliding::Weighted {
            // `remaining` rises when the oldest bucket with hits has lost one by proration.
            let hits = match view.oldest_age {
                0 => view.used,
                _ => view.oldest_hits,
            };
            let fall_ns = plan.first_fall_ns(view.oldest_age, hits, view.into_ns);
            reading.reset_ns = fall_ns + lag_ns(plan, now, view.epoch);
        } else {
            // It rises when that bucket leaves the window.
            let buckets = u64::from(plan.closed) - view.oldest_age;
            reading.reset_ns = reading.reset_ns.saturating_add(buckets * plan.bucket_ns);
        }
        reading
    }

    /// The local hits that count in a window: those of the head and of closed buckets. A rule that
    /// gives each member a fixed part of the limit checks this number against that part.
    pub(crate) fn local_used(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        now: EpochTime,
    ) -> u64 {
        let time = self.head_time(sub, fmt, spot.head, now);
        let count = if time.void { 0 } else { fmt.count(spot.head) };
        let mut own = counted_part(plan, time.into_ns, time.head_age, count);
        let base = sub.row(spot.line_index);
        let generation = fmt.generation(spot.head);
        for i in RING..RING + sub.ring {
            let word = self.mem.load(base + sub.offset(i));
            let age = epoch_ahead(&self.mem, time.epoch, tagged_epoch(word));
            let is_before_head = u64::try_from(age).is_ok_and(|age| age > time.head_age);
            if is_before_head && tagged_is_of(word, generation) {
                let hits = u64::from(tagged_count(word));
                own =
                    own.saturating_add(counted_part(plan, time.into_ns, age.unsigned_abs(), hits));
            }
        }
        own
    }

    /// Whether the row still has the generation and state of `spot.head`.
    ///
    /// This Acquire load follows the Acquire loads of the summed words, so it is not older than
    /// they are. It pairs with the CAS by which a claimer takes the row. spec: adm-26
    #[inline(always)]
    pub(crate) fn still_alive(&self, sub: &Sub, fmt: HeadFormat, spot: Spot) -> bool {
        self.mem.planted(Fault::RejectSkipsRecheck)
            || fmt.same_owner(self.mem.load(sub.row(spot.line_index) + HEAD), spot.head)
    }
}

/// How many `hits` of a bucket of this age count, `into_ns` into the current epoch.
#[inline]
fn counted_part(plan: &WindowPlan, into_ns: u64, age: u64, hits: u64) -> u64 {
    match age.cmp(&u64::from(plan.closed)) {
        Ordering::Equal if plan.closed > 0 => plan.oldest_share(hits, into_ns),
        Ordering::Less | Ordering::Equal => hits,
        Ordering::Greater => 0,
    }
}

/// The reading of a view with `used` hits.
#[inline(always)]
pub(crate) fn window_reading(plan: &WindowPlan, now: EpochTime, view: &View, used: u64) -> Reading {
    let mut reading = plan.reading(used, view.into_ns);
    // The head is in an epoch that has not begun by this clock, so the reset is that much later.
    if view.epoch != now.epoch && reading.reset_ns != 0 {
        reading.reset_ns += lag_ns(plan, now, view.epoch);
    }
    reading
}

/// The time from now until `epoch` begins; 0 if it has begun.
fn lag_ns(plan: &WindowPlan, now: EpochTime, epoch: u64) -> u64 {
    if epoch <= now.epoch {
        return 0;
    }
    (epoch - now.epoch)
        .saturating_mul(plan.bucket_ns)
        .saturating_sub(now.into_ns)
}

/// Which remote word an epoch uses. A row has as many such words as there are epochs for which
/// totals are accepted at one time, so no two of those share a word.
#[inline(always)]
pub(crate) fn remote_index(sub: &Sub, epoch: u64) -> usize {
    let n = sub.remote as u64;
    // A fixed window has four words, and the mask spares it a division.
    let at = if n == 4 { epoch & 3 } else { epoch % n };
    index(at)
}

/// Which ring word an epoch uses once it is closed.
#[inline(always)]
pub(crate) fn ring_index(sub: &Sub, epoch: u64) -> usize {
    index(epoch % sub.ring as u64)
}
