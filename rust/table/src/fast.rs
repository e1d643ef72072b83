//! The short way to charge one counter: if its row is in the current epoch and has room, one
//! compare-and-swap does it. These are the same steps as in `charge`, which takes any other charge,
//! including one under `pace: strict`.

use std::hint::cold_path;

use crate::Table;
use crate::layout::{HEAD, LINE, NARROW_LIMIT, RING, Sub, TAG_LINE};
use crate::limits::LARGE_FROM_ROWS;
use crate::mem::{Fault, Mem};
use crate::probe::{Lookup, Mix};
use crate::row::EpochTime;
use crate::stats::Stat;
use crate::types::Charge;
use crate::word::{
    COMMON_GEN_MASK, HeadFormat, NARROW, Spot, TAT_MASK, WIDE, tagged, tagged_count, tagged_epoch,
    tat_ahead, with_tat,
};
use gabion_admit::{GcraPlan, Outcome, Reading, Verdict, WindowPlan};
use gabion_rule::{ClusterTime, Key};

/// What `read_window` found in the row of a fixed window.
struct Probe {
    /// The current epoch.
    epoch: u64,
    /// The time since that epoch began.
    into_ns: u64,
    /// Local and remote hits before this charge.
    before: u64,
}

/// A row as it will be after a charge that has room in it.
#[derive(Clone, Copy)]
pub(crate) struct Fit {
    pub(crate) reading: Reading,
    pub(crate) head: u64,
}

/// Whether adding `hits` to the head would overflow the low 24 bits of its count. The carry would
/// go into the epoch instead of the count's high byte, so the general path must do it.
#[inline(always)]
fn carries(fmt: HeadFormat, head: u64, hits: u64) -> bool {
    fmt == WIDE && NARROW.count(head) + hits > NARROW.count_max()
}

/// [`Table::fit`] for a token bucket.
#[inline(always)]
fn fit_bucket(
    plan: &GcraPlan,
    spot: Spot,
    hits: u32,
    burst: Option<u32>,
    now: ClusterTime,
) -> Option<Fit> {
    let now_ticks = plan.ticks(now);
    // A charge's own limit can only lower the burst, so `u32::MAX` leaves the plan as it is.
    let view = plan.with_burst(burst.unwrap_or(u32::MAX));
    // The debt is the time until the bucket is full again, in the plan's unit of time (ticks).
    let debt = tat_ahead(spot.head & TAT_MASK, now_ticks)
        .max(0)
        .unsigned_abs();
    let after = view.admit(debt, hits).ok()?;
    Some(Fit {
        reading: view.reading(after),
        head: with_tat(spot.head, now_ticks.wrapping_add(after)),
    })
}

impl<M: Mem> Table<M> {
    /// Decides an enforced charge of at least one hit, or charges nothing and returns `None`.
    #[inline(always)]
    pub(crate) fn decide_fast(
        &self,
        sub: &Sub,
        spot: Spot,
        charge: &mut Charge,
        may_admit: bool,
        now: ClusterTime,
    ) -> Option<Outcome> {
        match &sub.fast {
            // Constant formats, so that shifts are constants.
            Some(plan) if charge.limit.is_none() && plan.limit < NARROW_LIMIT => {
                self.decide_fixed(sub, (plan, NARROW), spot, charge, may_admit, now)
            }
            Some(plan) if charge.limit.is_none() => {
                self.decide_fixed(sub, (plan, WIDE), spot, charge, may_admit, now)
            }
            _ if !may_admit => None,
            _ => {
                let fit = self.fit(sub, spot, charge.hits, charge.limit, now)?;
                self.commit(sub, spot, fit.head, charge.hits, now)?;
                charge.verdict = Verdict::allowed(fit.reading);
                charge.fail_open = None;
                Some(Outcome::Allowed)
            }
        }
    }

    /// `decide_fast` for a fixed window under its own limit, in one head format.
    #[inline(always)]
    fn decide_fixed(
        &self,
        sub: &Sub,
        (plan, fmt): (&WindowPlan, HeadFormat),
        spot: Spot,
        charge: &mut Charge,
        may_admit: bool,
        now: ClusterTime,
    ) -> Option<Outcome> {
        let Probe {
            epoch,
            into_ns,
            before,
        } = self.read_window(sub, plan, fmt, spot, now)?;
        let Spot { line_index, head } = spot;
        let hits = u64::from(charge.hits);
        let used = before + hits;
        charge.fail_open = None;
        if used > u64::from(plan.limit) {
            // If the row was reused meanwhile, the general path looks the key up again.
            // spec: adm-26
            if !self.still_alive(sub, fmt, spot) {
                return None;
            }
            self.mark_denied(sub, line_index, epoch);
            let reading = plan.reading_within(before, into_ns);
            charge.verdict = Verdict::denied(reading, plan.bucket_ns - into_ns);
            return Some(Outcome::Denied);
        }
        if !may_admit {
            return None;
        }
        if self.mem.planted(Fault::MarkBeforeReserve) {
            self.mark_dirty(line_index);
        }
        // The count cannot overflow: it is at most the limit, which the format can hold.
        // spec: adm-3
        let base = sub.pool.rows + line_index * LINE;
        if carries(fmt, head, hits) {
            return None;
        }
        if self.mem.cas(base + HEAD, head, head + hits).is_err() {
            return None;
        }
        self.mark_reserved(line_index);
        charge.verdict = Verdict::allowed(plan.reading_within(used, into_ns));
        Some(Outcome::Allowed)
    }

    /// What at least one hit would make of the row of a fixed window or a token bucket, if they fit
    /// under `limit`, which replaces the rule's own. It charges nothing.
    #[inline(always)]
    pub(crate) fn fit(
        &self,
        sub: &Sub,
        spot: Spot,
        hits: u32,
        limit: Option<u32>,
        now: ClusterTime,
    ) -> Option<Fit> {
        let Some(plan) = &sub.fast else {
            return fit_bucket(sub.gcra()?, spot, hits, limit, now);
        };
        let hits = u64::from(hits);
        let fmt = if plan.limit < NARROW_LIMIT {
            NARROW
        } else {
            WIDE
        };
        let probe = self.read_window(sub, plan, fmt, spot, now)?;
        let limit = limit.unwrap_or(plan.limit);
        let used = probe.before + hits;
        // The head's format may not hold more than the plan's limit.
        if used > u64::from(limit.min(plan.limit)) || carries(fmt, spot.head, hits) {
            return None;
        }
        Some(Fit {
            reading: plan.with_limit(limit).reading_within(used, probe.into_ns),
            head: spot.head + hits,
        })
    }

    /// [`Table::fit`] for a sliding window or a calendar month.
    #[inline(never)]
    pub(crate) fn fit_other_window(
        &self,
        sub: &Sub,
        spot: Spot,
        hits: u32,
        limit: Option<u32>,
        now: ClusterTime,
    ) -> Option<Fit> {
        let plan = sub.plan.as_window()?;
        if sub.shares || sub.fast.is_some() {
            return None;
        }
        let plan = plan.with_limit(limit.unwrap_or(plan.limit));
        let fmt = sub.format;
        let time = EpochTime::of(&plan, now);
        if !fmt.is_live_in(spot.head, time.epoch) {
            return None;
        }
        let view = self.view(sub, &plan, fmt, spot, time);
        let count = view.current + u64::from(hits);
        (plan.fits(view.used, hits) && count <= fmt.count_max()).then(|| Fit {
            reading: self.reading(sub, &plan, spot, time, &view.with_hits(hits)),
            head: fmt.with(spot.head, view.epoch, count),
        })
    }

    /// Installs the head of a [`Fit`]. `None` if another worker has changed the head.
    #[inline(always)]
    pub(crate) fn commit(
        &self,
        sub: &Sub,
        spot: Spot,
        head: u64,
        hits: u32,
        now: ClusterTime,
    ) -> Option<()> {
        if self.mem.planted(Fault::MarkBeforeReserve) {
            self.mark_dirty(spot.line_index);
        }
        match sub.gcra() {
            Some(plan) => self.commit_bucket(sub, plan, spot, head, hits, now)?,
            None => {
                let base = sub.pool.rows + spot.line_index * LINE;
                self.mem.cas(base + HEAD, spot.head, head).ok()?;
            }
        }
        self.mark_reserved(spot.line_index);
        Some(())
    }

    /// Charges a token bucket, and adds the hits to the count that is replicated.
    ///
    /// The row groups its local hits by interval of time. It has a count and the time of the first
    /// hit for each of the last two intervals, chosen by the interval's parity. The time is
    /// recorded before the head changes, so that the gossip thread never sees a debt without its
    /// interval.
    #[inline(always)]
    fn commit_bucket(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        spot: Spot,
        head: u64,
        hits: u32,
        now: ClusterTime,
    ) -> Option<()> {
        let (interval, _) = plan.split(now);
        let base = sub.pool.rows + spot.line_index * LINE;
        let parity = (interval & 1) as usize;
        // The high half of a count's word is its generation and interval. It also changes if
        // `added` overflows the low half.
        let current = tagged(NARROW.generation(spot.head), interval, 0) >> 32;
        let own = self.mem.load(base + RING + parity);
        let added = own.wrapping_add(hits.into());
        // If this interval already has hits, the time of its first one is already recorded, and
        // the count only needs an addition. `add_local` handles every other case.
        let continues = own >> 32 == current && added >> 32 == current && tagged_count(own) > 0;
        if !continues {
            self.note_first_hit(sub, plan, spot, now);
        }
        self.mem.cas(base + HEAD, spot.head, head).ok()?;
        // The successful CAS of the head shows that `own` is of this generation. spec: adm-24
        if !continues || self.mem.cas(base + RING + parity, own, added).is_err() {
            self.add_local(sub, plan, NARROW, spot, hits, now);
        }
        Some(())
    }

    /// Whether the table's rows are too many for the CPU's caches, so that prefetching them pays.
    #[inline(always)]
    pub fn has_many_rows(&self) -> bool {
        self.stat(Stat::Live) >= LARGE_FROM_ROWS as u64
    }

    /// [`Table::has_many_rows`], which a small pool answers without a load of the statistics.
    #[inline(always)]
    pub(crate) fn is_beyond_caches(&self, sub: &Sub) -> bool {
        sub.large && self.has_many_rows()
    }

    /// The live row of `key`.
    ///
    /// The row is nearly always the first with the key's fingerprint in the likeliest set, so only
    /// that row is checked inline.
    #[inline(always)]
    pub(crate) fn probe_live(&self, sub: &Sub, key: Key) -> Option<Spot> {
        let mix = Mix::of(sub, key);
        let has_many_rows = self.is_beyond_caches(sub);
        if has_many_rows {
            // Prefetch the second set's tags, which are needed if the first set misses. With few
            // rows they would only push those out of the caches.
            cold_path();
            self.mem
                .prefetch(sub.pool.tags + mix.likely_second(sub) * TAG_LINE);
        }
        let set = mix.likeliest(sub, has_many_rows);
        let mut tagged = self.first_tagged(sub, set, mix.fp_twice());
        // The likeliest set was in the front. A key that found the front crowded is usually in its
        // first set.
        if tagged.is_none() && !has_many_rows && sub.has_front() {
            cold_path();
            tagged = self.first_tagged(sub, mix.first(sub), mix.fp_twice());
        }
        if let Some(line_index) = tagged {
            let [key_a, key_b] = sub.key_words(0, key);
            let [a, b, head] = self.mem.load3(sub.pool.rows + line_index * LINE);
            // As in `row_of`: the key words differ from the key's only by the head's generation.
            // In generation 0x0105, both differ by 0x05 << 48.
            let generation = head & COMMON_GEN_MASK << 48;
            if a ^ key_a == generation && b ^ key_b == generation && NARROW.is_live(head) {
                return Some(Spot { line_index, head });
            }
        }
        self.probe_further(sub, key)
    }

    /// The same for a key in another set, or behind the tag of a freed row or of another key.
    #[cold]
    fn probe_further(&self, sub: &Sub, key: Key) -> Option<Spot> {
        let spot = self.find(sub, sub.format, &Lookup::of(sub, key), key)?;
        sub.format.is_live(spot.head).then_some(spot)
    }

    /// Reads a fixed window's row, if its head is in the current epoch.
    #[inline(always)]
    fn read_window(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        Spot { line_index, head }: Spot,
        now: ClusterTime,
    ) -> Option<Probe> {
        let base = sub.pool.rows + line_index * LINE;
        let (epoch, into_ns) = plan.split_evenly(now);
        if !fmt.is_live_in(head, epoch) {
            return None;
        }
        // A fixed window has one ring word and four remote words.
        let remote = self.mem.load(base + RING + 1 + (epoch & 3) as usize);
        // The high half of the word is its generation and epoch, so one comparison checks both.
        let of_now = tagged(fmt.generation(head), epoch, 0) >> 32;
        let counts = remote >> 32 == of_now
            || self.mem.planted(Fault::RejectSkipsRecheck)
                && tagged_epoch(remote) == tagged_epoch(of_now << 32);
        let remote = if counts {
            u64::from(tagged_count(remote))
        } else {
            0
        };
        Some(Probe {
            epoch,
            into_ns,
            before: fmt.count(head) + remote,
        })
    }
}
