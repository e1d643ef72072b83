//! Fast paths for the common case: an enforced charge on an unpaced fixed window whose row is in
//! the current epoch, or on a replayed token bucket that has a row. They take the same steps as
//! `charge`, without the rare cases. Anything else falls back to the general path, with nothing
//! charged.

use crate::charge::Act;
use crate::decide::{is_plausible, position};
use crate::layout::{Sub, HEAD, LINE, NARROW_LIMIT, RING, TAG_LINE};
use crate::limits::LARGE_FROM_ROWS;
use crate::mem::{Fault, Mem};
use crate::probe::Mix;
use crate::stats::Stat;
use crate::types::{Charge, Decision};
use crate::word::{
    tagged, tagged_count, tagged_epoch, tat_ahead, with_tat, HeadFormat, Spot, COMMON_GEN_MASK,
    NARROW, TAT_MASK, WIDE,
};
use crate::Table;
use gabion_admit::{GcraPlan, Outcome, Reading, Verdict, WindowPlan};
use gabion_rule::{Key, Mode, RuleIdx};

/// The most charges that [`Table::decide_few`] takes.
pub(crate) const FEW: usize = 8;

/// The row of a fixed window in the current epoch.
struct Probe {
    spot: Spot,
    epoch: u64,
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

/// Whether adding `hits` to the head would overflow the low part of its count.
#[inline(always)]
fn carries(fmt: HeadFormat, head: u64, hits: u64) -> bool {
    fmt == WIDE && NARROW.count(head) + hits > NARROW.count_max()
}

impl<M: Mem> Table<M> {
    /// Decides an enforced charge on a fixed window, or charges nothing and returns `None`.
    #[inline(always)]
    pub(crate) fn decide_fast(
        &self,
        sub: &Sub,
        charge: &mut Charge,
        now_ns: u64,
    ) -> Option<Outcome> {
        let plan = sub.fast.as_ref()?;
        // Constant formats, so that shifts are constants.
        if plan.limit < NARROW_LIMIT {
            self.decide_fixed(sub, plan, NARROW, charge, now_ns)
        } else {
            self.decide_fixed(sub, plan, WIDE, charge, now_ns)
        }
    }

    #[inline(always)]
    fn decide_fixed(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        charge: &mut Charge,
        now_ns: u64,
    ) -> Option<Outcome> {
        let Probe {
            spot,
            epoch,
            into_ns,
            before,
        } = self.probe_fixed(sub, plan, fmt, charge, now_ns)?;
        let Spot { slot, head } = spot;
        let hits = u64::from(charge.hits);
        let used = before + hits;
        charge.fail_open = None;
        if used > u64::from(plan.limit) {
            // If the row was reused meanwhile, the general path looks the key up again.
            // spec: adm-26
            if !self.still_alive(sub, fmt, spot) {
                return None;
            }
            self.mark_denied(sub, slot, epoch);
            let reading = plan.reading_within(before, into_ns);
            charge.verdict = Verdict::denied(reading, plan.bucket_ns - into_ns);
            return Some(Outcome::Denied);
        }
        if self.mem.planted(Fault::MarkBeforeReserve) {
            self.mark_dirty(sub, slot);
        }
        // The count cannot overflow: it is at most the limit, which the format can hold.
        // spec: adm-3
        let base = sub.pool.rows + slot * LINE;
        if carries(fmt, head, hits) {
            return None;
        }
        if self.mem.cas(base + HEAD, head, head + hits).is_err() {
            return None;
        }
        self.mark_reserved(sub, slot);
        charge.verdict = Verdict::allowed(plan.reading_within(used, into_ns));
        Some(Outcome::Allowed)
    }

    /// Decides a few enforced charges of different rules if the hits fit in all. Otherwise it
    /// charges nothing and returns `None`. `Err` is a denial by a lost race. spec: adm-19
    #[inline(never)]
    pub(crate) fn decide_few(
        &self,
        charges: &mut [Charge],
        now_ns: u64,
    ) -> Option<Result<(), Decision>> {
        let mut ranks = [0u64; FEW];
        let mut rows = [None; FEW];
        // A bit for each rule so far. Rules that share a bit only take the general path.
        let mut rules = 0u64;
        let ranks = ranks.get_mut(..charges.len())?;
        for (i, charge) in charges.iter_mut().enumerate() {
            let sub = self.sub(charge.rule)?;
            let bit = 1 << (charge.rule % 64);
            let plain = charge.overdraft.is_none() && charge.peek == 0;
            if !plain || charge.mode != Mode::Enforce || rules & bit != 0 {
                return None;
            }
            rules |= bit;
            rows[i] = Some(match &sub.fast {
                Some(plan) => self.fit_window(sub, plan, charge, now_ns)?,
                None => self.fit_bucket(sub, sub.gcra()?, charge, now_ns)?,
            });
            charge.merged = Some(charge.hits);
            // Least remaining quota first: charge 2 with 5 remaining has the rank 0x0502.
            let remaining = u64::from(charge.verdict.reading.remaining) + u64::from(charge.hits);
            ranks[i] = remaining << 8 | i as u64;
        }
        if !ranks.is_sorted() && !self.mem.planted(Fault::FixedOrderReserve) {
            ranks.sort_unstable();
        }
        let mut reserved = 0;
        for rank in ranks {
            let at = position(*rank) % FEW;
            let (Some(fit), Some(charge)) = (rows[at], charges.get_mut(at)) else {
                continue;
            };
            let charged = match fit.sub.gcra() {
                Some(plan) => self.commit_bucket(fit, plan, charge.hits, now_ns),
                None => self.commit_window(fit),
            };
            if charged.is_none() {
                if self.retry(fit.sub, charge, now_ns) == Outcome::Denied {
                    return Some(Err(self.lost_race(charge.tag, reserved)));
                }
                if charge.fail_open.is_some() {
                    continue;
                }
            }
            reserved += u64::from(charge.hits);
        }
        Some(Ok(()))
    }

    /// Gives a charge on a fixed window its verdict if it fits, without charging it.
    #[inline(always)]
    fn fit_window<'t>(
        &self,
        sub: &'t Sub,
        plan: &WindowPlan,
        charge: &mut Charge,
        now_ns: u64,
    ) -> Option<Fit<'t>> {
        let hits = u64::from(charge.hits);
        let probe = if plan.limit < NARROW_LIMIT {
            self.probe_fixed(sub, plan, NARROW, charge, now_ns)?
        } else {
            self.probe_fixed(sub, plan, WIDE, charge, now_ns)
                .filter(|probe| !carries(WIDE, probe.spot.head, hits))?
        };
        let limit = charge.limit.unwrap_or(plan.limit);
        let used = probe.before + hits;
        // The head's format may not hold more than the plan's limit.
        if used > u64::from(limit.min(plan.limit)) {
            return None;
        }
        let reading = plan.with_limit(limit).reading_within(used, probe.into_ns);
        charge.verdict = Verdict::allowed(reading);
        charge.fail_open = None;
        Some(Fit {
            sub,
            spot: probe.spot,
            head: probe.spot.head + hits,
        })
    }

    /// `None` if another worker has changed the head.
    #[inline(always)]
    fn commit_window(&self, Fit { sub, spot, head }: Fit<'_>) -> Option<()> {
        let base = sub.pool.rows + spot.slot * LINE;
        self.mem.cas(base + HEAD, spot.head, head).ok()?;
        self.mark_reserved(sub, spot.slot);
        Some(())
    }

    /// Charges by the general path, after another worker changed the head first.
    #[cold]
    #[inline(never)]
    fn retry(&self, sub: &Sub, charge: &mut Charge, now_ns: u64) -> Outcome {
        let op = charge.op(charge.hits, Act::Enforce);
        let (verdict, fail_open) = self.charge(sub, charge.key, op, None, now_ns);
        charge.verdict = verdict;
        charge.fail_open = fail_open;
        verdict.outcome
    }

    /// Admits one hit on a replayed token bucket that has a row, under a burst of at most `limit`.
    /// Otherwise, or if the rule has refunds or legacy keys, or the key a ban or an exemption by
    /// hand, it charges nothing.
    #[doc(hidden)]
    #[inline(never)]
    pub fn admit_hit(
        &self,
        rule: RuleIdx,
        key: Key,
        limit: Option<u32>,
        now_ns: u64,
    ) -> Option<Reading> {
        let has_time = is_plausible(now_ns);
        let sub = self.sub(rule)?;
        if !has_time || self.needs_legacy_key(rule) || self.has_refunds(rule) {
            return None;
        }
        let denied_keys = self.denied_keys();
        if denied_keys.is_some_and(|keys| keys.may_be_manual(key)) {
            return None;
        }
        let mut charge = Charge::new(rule, key, 1, Mode::Enforce, 0);
        charge.limit = limit;
        self.admit_in(sub, &mut charge, now_ns)?;
        Some(charge.verdict.reading)
    }

    /// Admits an enforced charge on a replayed token bucket, or charges nothing.
    #[inline(never)]
    pub(crate) fn admit_bucket(&self, sub: &Sub, charge: &mut Charge, now_ns: u64) -> Option<()> {
        self.admit_in(sub, charge, now_ns)
    }

    #[inline(always)]
    fn admit_in(&self, sub: &Sub, charge: &mut Charge, now_ns: u64) -> Option<()> {
        let plan = sub.gcra()?;
        let fit = self.fit_bucket(sub, plan, charge, now_ns)?;
        self.commit_bucket(fit, plan, charge.hits, now_ns)
    }

    /// As [`Table::fit_window`], for a replayed token bucket.
    #[inline(always)]
    fn fit_bucket<'t>(
        &self,
        sub: &'t Sub,
        plan: &GcraPlan,
        charge: &mut Charge,
        now_ns: u64,
    ) -> Option<Fit<'t>> {
        let is_layout_2 = sub.pool.owner.is_none();
        if !is_layout_2 || !sub.is_replayed() {
            return None;
        }
        let spot = self.probe_first(sub, charge.key)?;
        if !NARROW.is_live(spot.head) || charge.hits == 0 || charge.peek > 0 {
            return None;
        }
        let now = plan.ticks(now_ns);
        let view = plan.with_burst(charge.limit.unwrap_or(u32::MAX));
        let debt = tat_ahead(spot.head & TAT_MASK, now).max(0).unsigned_abs();
        let after = view.admit(debt, charge.hits).ok()?;
        charge.verdict = Verdict::allowed(view.reading(after));
        charge.fail_open = None;
        let head = with_tat(spot.head, now.wrapping_add(after));
        Some(Fit { sub, spot, head })
    }

    /// As [`Table::commit_window`]. It also adds the hits to the count that is replicated.
    #[inline(always)]
    fn commit_bucket(&self, fit: Fit<'_>, plan: &GcraPlan, hits: u32, now_ns: u64) -> Option<()> {
        let Fit { sub, spot, head } = fit;
        let (slot, _) = plan.split(now_ns);
        if self.mem.planted(Fault::MarkBeforeReserve) {
            self.mark_dirty(sub, spot.slot);
        }
        let base = sub.pool.rows + spot.slot * LINE;
        let parity = (slot & 1) as usize;
        // The high half of a count's word is its generation and slot. It also changes if `added`
        // overflows the low half.
        let current = tagged(NARROW.generation(spot.head), slot, 0) >> 32;
        let own = self.mem.load(base + RING + parity);
        let added = own.wrapping_add(hits.into());
        // If this time slot already has hits, the time of its first one is recorded too.
        let continues = own >> 32 == current && added >> 32 == current && tagged_count(own) > 0;
        if !continues {
            self.note_first_hit(sub, plan, spot, now_ns);
        }
        self.mem.cas(base + HEAD, spot.head, head).ok()?;
        // The successful CAS of the head shows that `own` is of this generation. spec: adm-24
        if !continues || self.mem.cas(base + RING + parity, own, added).is_err() {
            self.add_local(sub, plan, NARROW, spot, hits, now_ns);
        }
        self.mark_reserved(sub, spot.slot);
        Some(())
    }

    /// The row of `key` in layout 2, if it is the first with its fingerprint.
    #[inline(always)]
    fn probe_first(&self, sub: &Sub, key: Key) -> Option<Spot> {
        let [key_a, key_b] = sub.key_words(0, key);
        let mix = Mix::of(sub, key);
        if sub.large && self.stat(Stat::Live) >= LARGE_FROM_ROWS as u64 {
            // Prefetch the second set's tags, which are needed if the first set misses. With few
            // rows they would only push those out of the caches.
            self.mem
                .prefetch(sub.pool.tags + mix.likely_second(sub) * TAG_LINE);
        }
        let fp_twice = mix.fp_twice();
        let slot = match self.first_tagged(sub, mix.first(sub), fp_twice) {
            Some(slot) => slot,
            None => self.first_tagged(sub, mix.second(sub), fp_twice)?,
        };
        let base = sub.pool.rows + slot * LINE;
        let [a, b, head] = self.mem.load3(base);
        // As in `row_of`: the key words differ from the key's only by the head's generation.
        // In generation 0x0105, both differ by 0x05 << 48.
        let generation = head & COMMON_GEN_MASK << 48;
        if a ^ key_a != generation || b ^ key_b != generation {
            return None;
        }
        Some(Spot { slot, head })
    }

    #[inline(always)]
    fn probe_fixed(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        charge: &Charge,
        now_ns: u64,
    ) -> Option<Probe> {
        let Spot { slot, head } = self.probe_first(sub, charge.key)?;
        let base = sub.pool.rows + slot * LINE;
        let (epoch, into_ns) = plan.split_evenly(now_ns);
        if !fmt.is_live_in(head, epoch) || charge.hits == 0 {
            return None;
        }
        // A fixed window has one ring word and four remote words.
        let remote = self.mem.load(base + RING + 1 + (epoch & 3) as usize);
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
            spot: Spot { slot, head },
            epoch,
            into_ns,
            before: fmt.count(head) + remote,
        })
    }
}
