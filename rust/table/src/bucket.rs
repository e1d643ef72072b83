//! Rows of token buckets. They record when local hits happened, so that the driver can replay the
//! hits of all members, and merge the resulting debt back into the row.
//!
//! ```text
//! head     the theoretical arrival time (TAT)
//! 2 words  local hits of the last two intervals
//! 2 words  when the first of them came, in 1024ths of the interval
//! 1 word   the ceiling: the last merged debt that exceeded the plan's maximum, in hits
//! ```
//!
//! A worker only adds to the TAT and to its local hits. The driver only raises the TAT to the
//! replayed debt, and never adds to it, so no hit counts twice. An interval is one epoch of the
//! plan, and uses the word of its parity.

mod plans;

use crate::Table;
use crate::evict::Claimant;
use crate::layout::{HEAD, RING, Sub};
use crate::mem::Mem;
use crate::probe::Lookup;
use crate::refund::Announced;
use crate::word::{
    NARROW, Spot, TAT_MASK, epoch_ahead, tagged, tagged_count, tagged_epoch, tagged_is_of,
    tat_ahead, with_tat,
};
use gabion_admit::GcraPlan;
use gabion_rule::{ClusterTime, Key, RuleIdx};

/// The offsets of the words above. The local hits start at [`RING`].
const FIRST_HIT: usize = RING + 2;
const CEILING: usize = RING + 4;
/// The resolution of a first hit's time within its interval.
const INTERVAL_PARTS: u64 = 1024;

/// The debt of a token bucket's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// The debt at the given time, in the plan's ticks.
    pub debt_ticks: u64,
    /// The start of the latest interval whose hits the debt can include.
    pub through: ClusterTime,
}

impl<M: Mem> Table<M> {
    /// Raises a token bucket's debt to at least `debt_ticks`, claiming a row if need be. Returns
    /// its level, or `None` when it has no row, or has hits more than one interval after `now`.
    /// spec: bkt-4
    pub fn merge_level(
        &self,
        rule: RuleIdx,
        key: Key,
        debt_ticks: u64,
        now: ClusterTime,
    ) -> Option<Level> {
        // Every refund counts as announced, so none is subtracted.
        self.merge_net_level(rule, key, debt_ticks, &|_, _| u32::MAX, now)
    }

    /// As [`Table::merge_level`], less the local refunds that are not `announced`, which means that
    /// the driver has not collected them yet. Raising the debt would otherwise undo them.
    /// spec: bud-7
    pub fn merge_net_level(
        &self,
        rule: RuleIdx,
        key: Key,
        debt_ticks: u64,
        announced: Announced<'_>,
        now: ClusterTime,
    ) -> Option<Level> {
        let sub = self.sub(rule)?;
        let plan = sub.gcra()?;
        let lookup = Lookup::of(sub, key);
        // The ceiling word can describe at most `u32::MAX` hits.
        let debt_ticks = debt_ticks.min(u64::from(u32::MAX) << plan.tick_shift());
        // `Claimant::Remote` may evict a row, and `Claimant::Spare` takes only spare capacity. Only
        // a debt above an eighth of the burst, or above one interval's refill, may evict. The
        // latter is the smaller where callers lower the burst.
        let who = if debt_ticks > (plan.depth_ticks() / 8).min(plan.ticks_in(plan.epoch_ns())) {
            Claimant::Remote
        } else {
            Claimant::Spare
        };
        let mut spot = match self.find_live(sub, &lookup, key, now) {
            Some(spot) => spot,
            None if debt_ticks == 0 => return None,
            None => self.claim(sub, NARROW, &lookup, key, now, who).ok()?,
        };
        let now_ticks = plan.ticks(now);
        let (interval, _) = plan.split(now);
        // The loop repeats if a worker changes the head, until the row owes enough.
        while debt_ticks > owed_ticks(spot, now_ticks) {
            // Read after the head: a worker records its refund before it lowers the TAT.
            let refunded = self.unannounced_ticks(sub, plan, key.refunds(), announced, now);
            let debt_ticks = debt_ticks.saturating_sub(refunded);
            if debt_ticks <= owed_ticks(spot, now_ticks) {
                break;
            }
            // Readers would take such a debt for a clock step and clamp it, so raise the ceiling
            // before the TAT.
            if debt_ticks > plan.debt_max_ticks() {
                let hits = u32::try_from((debt_ticks >> plan.tick_shift()) + 1);
                self.write_word(sub, spot, CEILING, interval, |_| {
                    Some(hits.unwrap_or(u32::MAX))
                });
            }
            let raised = with_tat(spot.head, now_ticks.wrapping_add(debt_ticks));
            match self
                .mem
                .cas(sub.row(spot.line_index) + HEAD, spot.head, raised)
            {
                Ok(_) => spot.head = raised,
                Err(head) if NARROW.same_owner(head, spot.head) => spot.head = head,
                Err(_) => return None,
            }
        }
        // Read after the head: a worker records its interval before it changes the TAT.
        let mut latest = interval;
        for i in [FIRST_HIT, FIRST_HIT + 1] {
            if let Some((hit_interval, _)) = self.read_word(sub, spot, i, interval) {
                latest = latest.max(hit_interval);
            }
        }
        if latest > interval + 1 || !self.still_alive(sub, NARROW, spot) {
            return None;
        }
        Some(Level {
            debt_ticks: self.debt(sub, plan, spot, tat_ahead(spot.head & TAT_MASK, now_ticks)),
            through: ClusterTime::from_nanos(latest * plan.epoch_ns()),
        })
    }

    /// Moves a token bucket back with a clock that stepped back `by_ns` to `now`, so that it
    /// owes what it did before. Never raises the debt. spec: pmp-14
    pub(crate) fn rewind_level(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        mut spot: Spot,
        by_ns: u64,
        now: ClusterTime,
    ) {
        // Local hits in intervals that are now far ahead would be charged again when those
        // intervals come.
        let (interval, _) = plan.split(now);
        let past = interval.saturating_sub(2);
        for i in RING..CEILING {
            // `ahead` is measured from `past`, so this clears the intervals from `interval + 2` on.
            self.write_word(sub, spot, i, past, |ahead| (ahead? > 3).then_some(0));
        }
        let now_ticks = plan.ticks(now);
        let unstepped = plan.ticks(now.saturating_add(by_ns));
        loop {
            let tat = spot.head & TAT_MASK;
            // The debt by the clock as it would read without the step.
            let debt = tat_ahead(tat, unstepped)
                .min(tat_ahead(tat, now_ticks))
                .max(0);
            let rewound = with_tat(spot.head, now_ticks.wrapping_add(debt.unsigned_abs()));
            match self
                .mem
                .cas(sub.row(spot.line_index) + HEAD, spot.head, rewound)
            {
                Err(head) if NARROW.same_owner(head, spot.head) => spot.head = head,
                _ => return,
            }
        }
    }

    /// The debt of a row whose TAT is `ahead` ticks after now.
    ///
    /// Replay can put the debt above the plan's maximum, and the driver then records that in the
    /// ceiling word. Anything above both comes from a backward clock step, and is ignored.
    /// spec: adm-13
    #[inline(always)]
    pub(crate) fn debt(&self, sub: &Sub, plan: &GcraPlan, spot: Spot, ahead: i64) -> u64 {
        let debt = plan.debt(ahead);
        if debt < plan.debt_max_ticks() {
            return debt;
        }
        let ceiling = self
            .read_word(sub, spot, CEILING, 0)
            .map_or(0, |(_, hits)| u64::from(hits));
        (ceiling << plan.tick_shift()).clamp(debt, ahead.unsigned_abs())
    }

    /// Records the time of the interval's first hit. Costs one load if that is known already.
    #[inline(never)]
    pub(crate) fn note_first_hit(&self, sub: &Sub, plan: &GcraPlan, spot: Spot, now: ClusterTime) {
        let (interval, into_ns) = plan.split(now);
        self.write_word(
            sub,
            spot,
            FIRST_HIT + (interval & 1) as usize,
            interval,
            |old| match old {
                // The word already has this interval, or the interval two later. In the second case
                // this worker has stalled, and leaves the later interval alone.
                Some(0 | 2) => None,
                _ => u32::try_from(into_ns / (plan.epoch_ns() / INTERVAL_PARTS)).ok(),
            },
        );
    }

    /// For each of the row's two intervals, the time of the first local hit and the number of hits.
    pub(crate) fn local_intervals(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        spot: Spot,
        now: ClusterTime,
    ) -> [(ClusterTime, u32); 2] {
        let (current, _) = plan.split(now);
        [0, 1].map(|i| {
            let (interval, hits) = self
                .read_word(sub, spot, RING + i, current)
                .unwrap_or((current, 0));
            let parts = match self.read_word(sub, spot, FIRST_HIT + i, current) {
                Some((hit_interval, parts)) if hit_interval == interval => u64::from(parts),
                // The time was not recorded for this interval, so the hits count from its start.
                _ => 0,
            };
            let into_ns = parts * (plan.epoch_ns() / INTERVAL_PARTS);
            let first_ns = interval
                .saturating_mul(plan.epoch_ns())
                .saturating_add(into_ns);
            (ClusterTime::from_nanos(first_ns), hits)
        })
    }

    /// The interval and value in word `i`, if it is of the row's generation. A word has only the
    /// low bits of its interval's number, so this returns the matching interval that is nearest to
    /// the interval `current`.
    fn read_word(&self, sub: &Sub, spot: Spot, i: usize, current: u64) -> Option<(u64, u32)> {
        // SeqCst: after the driver's swap of the dirty word; pairs with the worker's CAS.
        let word = self.mem.load_seq(sub.row(spot.line_index) + i);
        let interval =
            current.saturating_add_signed(epoch_ahead(&self.mem, tagged_epoch(word), current));
        (word != 0 && tagged_is_of(word, NARROW.generation(spot.head)))
            .then_some((interval, tagged_count(word)))
    }

    /// Writes word `i` for `interval`, unless the row was reused. `value` receives by how many
    /// intervals the old word is ahead of `interval`, or `None` if that word is of another
    /// generation. It returns the new value, or `None` to keep the old word. spec: adm-24
    #[inline(always)]
    fn write_word(
        &self,
        sub: &Sub,
        spot: Spot,
        i: usize,
        interval: u64,
        value: impl Fn(Option<i64>) -> Option<u32>,
    ) {
        let at = sub.row(spot.line_index) + i;
        let generation = NARROW.generation(spot.head);
        loop {
            let old = self.mem.load(at);
            let ahead = epoch_ahead(&self.mem, tagged_epoch(old), interval);
            let Some(value) = value(tagged_is_of(old, generation).then_some(ahead)) else {
                return;
            };
            let new = tagged(generation, interval, value);
            if !self.still_alive(sub, NARROW, spot) {
                return;
            }
            if self.mem.cas(at, old, new).is_ok() {
                return;
            }
        }
    }
}

/// The ticks by which a row's TAT is after `now_ticks`; 0 if the bucket is full.
#[inline]
fn owed_ticks(spot: Spot, now_ticks: u64) -> u64 {
    tat_ahead(spot.head & TAT_MASK, now_ticks)
        .max(0)
        .unsigned_abs()
}
