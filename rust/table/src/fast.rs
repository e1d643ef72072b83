//! Fast paths for the common case: an enforced charge on a fixed window whose row is in the current
//! epoch, or on a token bucket that has a row. They take the same steps as `charge`. Anything else,
//! including `pace: strict`, falls back to the general path, with nothing charged.

use std::hint::cold_path;

use crate::Table;
use crate::charge::Act;
use crate::decide::position;
use crate::layout::{HEAD, LINE, NARROW_LIMIT, RING, Sub, TAG_LINE};
use crate::limits::LARGE_FROM_ROWS;
use crate::mem::{Fault, Mem};
use crate::probe::{Lookup, Mix};
use crate::stats::Stat;
use crate::types::{Charge, Decision};
use crate::word::{
    COMMON_GEN_MASK, HeadFormat, NARROW, Spot, TAT_MASK, WIDE, tagged, tagged_count, tagged_epoch,
    tat_ahead, with_tat,
};
use gabion_admit::{GcraPlan, Outcome, Reading, Verdict, WindowPlan};
use gabion_rule::{ClusterTime, Key, Mode};

/// The most charges that [`Table::decide_few`] takes.
pub(crate) const FEW: usize = 8;

/// What `read_window` found in the row of a fixed window.
struct Probe {
    /// The current epoch.
    epoch: u64,
    /// The time since that epoch began.
    into_ns: u64,
    /// Local and remote hits before this charge.
    before: u64,
}

/// A row that has room for a charge.
#[derive(Clone, Copy)]
struct Fit<'t> {
    sub: &'t Sub,
    spot: Spot,
    /// Its head once it is charged.
    head: u64,
}

/// Whether adding `hits` to the head would overflow the low 24 bits of its count. The carry would
/// go into the epoch instead of the count's high byte, so the general path must do it.
#[inline(always)]
fn carries(fmt: HeadFormat, head: u64, hits: u64) -> bool {
    fmt == WIDE && NARROW.count(head) + hits > NARROW.count_max()
}

/// One step of an insertion sort: adds `rank` to `ranks`, which is sorted and ends with an unused
/// `u64::MAX`. Adding 3 to `[2, 5, MAX]` gives `[2, 3, 5]`.
#[inline(always)]
fn insert_sorted(ranks: &mut [u64], mut rank: u64) {
    for place in ranks {
        if rank < *place {
            std::mem::swap(place, &mut rank);
        }
    }
}

/// The reading and the head of a token bucket's row after a charge, if that fits.
#[inline(always)]
fn fit_bucket(
    plan: &GcraPlan,
    spot: Spot,
    charge: &Charge,
    now: ClusterTime,
) -> Option<(Reading, u64)> {
    let now_ticks = plan.ticks(now);
    // A charge's own limit can only lower the burst, so `u32::MAX` leaves the plan as it is.
    let view = plan.with_burst(charge.limit.unwrap_or(u32::MAX));
    // The debt is the time until the bucket is full again, in the plan's unit of time (ticks).
    let debt = tat_ahead(spot.head & TAT_MASK, now_ticks)
        .max(0)
        .unsigned_abs();
    let after = view.admit(debt, charge.hits).ok()?;
    let head = with_tat(spot.head, now_ticks.wrapping_add(after));
    Some((view.reading(after), head))
}

impl<M: Mem> Table<M> {
    /// Decides an enforced charge on a fixed window, or charges nothing and returns `None`. The
    /// caller has checked that the charge has no limit of its own.
    #[inline(always)]
    pub(crate) fn decide_fast(
        &self,
        sub: &Sub,
        charge: &mut Charge,
        now: ClusterTime,
    ) -> Option<Outcome> {
        let plan = sub.fast.as_ref()?;
        // Constant formats, so that shifts are constants.
        if plan.limit < NARROW_LIMIT {
            self.decide_fixed(sub, plan, NARROW, charge, now)
        } else {
            self.decide_fixed(sub, plan, WIDE, charge, now)
        }
    }

    /// `decide_fast` for one head format. The general path takes a charge of 0 hits, which only
    /// reads, and retries after a lost compare-and-swap.
    #[inline(always)]
    fn decide_fixed(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        charge: &mut Charge,
        now: ClusterTime,
    ) -> Option<Outcome> {
        if charge.hits == 0 {
            return None;
        }
        let spot = self.probe_live(sub, charge.key)?;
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

    /// Decides a few enforced charges of different rules if the hits fit in all. Otherwise it
    /// charges nothing and returns `None`.
    ///
    /// All rows are read before any is charged, so a concurrent request can still use up one of
    /// them. `Err` is that denial, and reports the hits that were already charged, which stay
    /// counted. Rows are charged in order of least remaining quota, so that such a denial most
    /// likely comes first. spec: adm-19
    // `inline(never)` would let the nginx module share a copy that is optimised for size.
    pub(crate) fn decide_few(
        &self,
        charges: &mut [Charge],
        now: ClusterTime,
    ) -> Option<Result<(), Decision>> {
        if charges.len() > FEW {
            return None;
        }
        let mut fits = [None; FEW];
        let mut ranks = [u64::MAX; FEW];
        // A bit for each rule so far. Two charges of one rule may be to the same row, and only the
        // general path merges them. Rules that merely share a bit go there too. So do dry runs and
        // overdrafts, which are charged even if they do not fit.
        let mut rules = 0u64;
        for (i, charge) in charges.iter_mut().enumerate() {
            let bit = 1 << (charge.rule % 64);
            if charge.overdraft.is_some() || charge.mode != Mode::Enforce || rules & bit != 0 {
                return None;
            }
            rules |= bit;
            fits[i] = Some(self.fit(self.sub(charge.rule)?, charge, now)?);
            // Nothing is merged here, so each charge stands for its own hits.
            charge.merged = Some(charge.hits);
            // Least remaining quota first: charge 2 with 5 remaining has the rank 0x0502.
            let remaining = u64::from(charge.verdict.reading.remaining) + u64::from(charge.hits);
            let is_ordered = !self.mem.planted(Fault::FixedOrderReserve);
            let rank = if is_ordered { remaining << 8 } else { 0 } | i as u64;
            insert_sorted(&mut ranks[..=i], rank);
        }
        let mut reserved = 0;
        for rank in &ranks[..charges.len()] {
            // The modulo changes nothing, but spares a bounds check.
            let at = position(*rank) % FEW;
            let (Some(fit), Some(charge)) = (fits[at], charges.get_mut(at)) else {
                continue;
            };
            if self.commit(fit, charge.hits, now).is_none() {
                cold_path();
                if self.retry(fit.sub, charge, now) == Outcome::Denied {
                    return Some(Err(self.lost_race(charge.tag, reserved)));
                }
                // The charge got no row and was admitted uncounted, so it reserved nothing.
                if charge.fail_open.is_some() {
                    continue;
                }
            }
            reserved += u64::from(charge.hits);
        }
        Some(Ok(()))
    }

    /// Admits one enforced charge, or charges nothing.
    #[inline(always)]
    pub(crate) fn admit_one(&self, sub: &Sub, charge: &mut Charge, now: ClusterTime) -> Option<()> {
        let fit = self.fit(sub, charge, now)?;
        self.commit(fit, charge.hits, now)
    }

    /// Gives a charge its verdict if it fits, without charging it. A charge that only reads (0
    /// hits) or only checks hits (a peek) is left to the general path.
    #[inline(always)]
    fn fit<'t>(&self, sub: &'t Sub, charge: &mut Charge, now: ClusterTime) -> Option<Fit<'t>> {
        if charge.hits == 0 || charge.peek > 0 {
            return None;
        }
        let spot = self.probe_live(sub, charge.key)?;
        let (reading, head) = match &sub.fast {
            Some(plan) => self.fit_window(sub, plan, spot, charge, now)?,
            None => fit_bucket(sub.gcra()?, spot, charge, now)?,
        };
        charge.verdict = Verdict::allowed(reading);
        charge.fail_open = None;
        Some(Fit { sub, spot, head })
    }

    /// Installs the head that `fit` computed. `None` if another worker has changed the head.
    #[inline(always)]
    fn commit(&self, fit: Fit<'_>, hits: u32, now: ClusterTime) -> Option<()> {
        let Fit { sub, spot, head } = fit;
        match sub.gcra() {
            Some(plan) => self.commit_bucket(fit, plan, hits, now)?,
            None => {
                let base = sub.pool.rows + spot.line_index * LINE;
                self.mem.cas(base + HEAD, spot.head, head).ok()?;
            }
        }
        self.mark_reserved(spot.line_index);
        Some(())
    }

    /// The reading and the head of a fixed window's row after a charge, if that fits.
    #[inline(always)]
    fn fit_window(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        spot: Spot,
        charge: &Charge,
        now: ClusterTime,
    ) -> Option<(Reading, u64)> {
        let hits = u64::from(charge.hits);
        let fmt = if plan.limit < NARROW_LIMIT {
            NARROW
        } else {
            WIDE
        };
        let probe = self.read_window(sub, plan, fmt, spot, now)?;
        let limit = charge.limit.unwrap_or(plan.limit);
        let used = probe.before + hits;
        // The head's format may not hold more than the plan's limit.
        if used > u64::from(limit.min(plan.limit)) || carries(fmt, spot.head, hits) {
            return None;
        }
        let reading = plan.with_limit(limit).reading_within(used, probe.into_ns);
        Some((reading, spot.head + hits))
    }

    /// Charges by the general path, after another worker changed the head first.
    #[cold]
    #[inline(never)]
    fn retry(&self, sub: &Sub, charge: &mut Charge, now: ClusterTime) -> Outcome {
        let op = charge.op(charge.hits, Act::Enforce);
        let (verdict, fail_open) = self.charge(sub, charge.key, op, None, now);
        charge.verdict = verdict;
        charge.fail_open = fail_open;
        verdict.outcome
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
        fit: Fit<'_>,
        plan: &GcraPlan,
        hits: u32,
        now: ClusterTime,
    ) -> Option<()> {
        let Fit { sub, spot, head } = fit;
        let (interval, _) = plan.split(now);
        if self.mem.planted(Fault::MarkBeforeReserve) {
            self.mark_dirty(spot.line_index);
        }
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
    fn probe_live(&self, sub: &Sub, key: Key) -> Option<Spot> {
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
