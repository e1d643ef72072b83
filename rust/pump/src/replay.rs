//! Computes a token bucket's debt (tokens spent and not yet refilled) from its replicated history.
//!
//! Every hit is replayed no later than it happened, so the result never exceeds the debt of one
//! ideal bucket that was charged with all of them, apart from what refills during the clock offset
//! between members. spec: bkt-4, bkt-7

use gabion_admit::limits::TICK_SHIFT_MAX;
use gabion_admit::GcraPlan;
use gabion_node::{Record, Slot};

/// Rate code 0 stands for `2^-RATE_BIAS` hits per nanosecond; each doubling has 32 codes.
const RATE_BIAS: u32 = 58;
/// Times are clamped to this many ticks from now.
const TICKS_MAX: i64 = 1 << 60;

pub(crate) type Entry = (Slot, Record);

/// The code of a rate that is above the plan's by at most 3.2 %.
pub(crate) fn rate_code(plan: &GcraPlan) -> u16 {
    let (multiplier, shift) = plan.rate();
    let zeros = multiplier.leading_zeros().min(63);
    let doublings = (63 + RATE_BIAS).saturating_sub(zeros + shift + plan.tick_shift());
    let code = (u64::from(doublings) << 5 | (multiplier << zeros) >> 58 & 31) + 1;
    u16::try_from(code).unwrap_or(u16::MAX).min(Slot::RATE_MAX)
}

fn plan_of(rate: u16) -> GcraPlan {
    GcraPlan::new(
        32 + u64::from(rate & 31),
        1 << (RATE_BIAS + 5 - u32::from(rate >> 5)),
        1,
        1,
    )
}

/// When an entry applies. A checkpoint follows the hits of its slot and precedes the next slot's.
pub(crate) fn order(&(slot, record): &Entry) -> u64 {
    match record {
        Record::Hits { first_ns, .. } => first_ns,
        Record::Checkpoint(_) => slot.after_ns(1) - 1,
    }
}

/// Subtracts refunds from a sorted history: each cancels the latest hits up to its own slot, and
/// lowers the checkpoints that include those. Returns whether there were any. spec: bud-7
pub(crate) fn cancel(history: &mut [Entry], mut refunds: Vec<Entry>) -> bool {
    refunds.retain(|(_, record)| matches!(record, Record::Hits { .. }));
    refunds.sort_unstable_by_key(order);
    for (refunded_in, refund) in &refunds {
        let Record::Hits { hits: mut left, .. } = *refund else {
            continue;
        };
        let earlier = |(slot, _): &&mut Entry| slot.start_ns < refunded_in.after_ns(1);
        for (_, record) in history.iter_mut().rev().filter(earlier) {
            match record {
                Record::Hits { hits, .. } => {
                    (*hits, left) = (hits.saturating_sub(left), left.saturating_sub(*hits));
                }
                Record::Checkpoint(debt) => {
                    *debt = debt.saturating_sub(u64::from(left) << TICK_SHIFT_MAX);
                }
            }
        }
    }
    !refunds.is_empty()
}

/// A time in which a bucket refilled at the rate with this code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Period {
    pub(crate) from_ns: u64,
    pub(crate) until_ns: u64,
    pub(crate) rate: u16,
}

/// A bucket at one moment. Times are in its ticks, counted from that moment.
pub(crate) struct Replay<'p> {
    pub(crate) plan: &'p GcraPlan,
    pub(crate) now_ns: u64,
    /// The periods in which it did not refill at the plan's rate. They do not overlap.
    pub(crate) periods: &'p [Period],
}

/// The outcome of a replay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replayed {
    /// GCRA's theoretical arrival time: when the bucket is full again, in ticks from now.
    pub(crate) tat: i64,
    /// The oldest slot that `tat` depends on.
    pub(crate) anchor: Option<Slot>,
}

impl Replayed {
    pub(crate) fn debt_ticks(self) -> u64 {
        self.tat.max(0).unsigned_abs()
    }
}

impl Replay<'_> {
    /// A time, as the ticks that refill between now and then. Negative in the past.
    pub(crate) fn ticks(&self, at_ns: u64) -> i64 {
        let (multiplier, shift) = self.plan.rate();
        let ticks = |ns: u64| ((u128::from(ns) * u128::from(multiplier)) >> shift) as i128;
        let mut apart = ticks(at_ns) - ticks(self.now_ns);
        for period in self.periods {
            let until_ns = period.until_ns.min(self.now_ns);
            let ns = until_ns.saturating_sub(period.from_ns.max(at_ns));
            let refill = (i128::from(ns) * i128::from(32 + (period.rate & 31)))
                << self.plan.tick_shift()
                >> (RATE_BIAS + 5 - u32::from(period.rate >> 5));
            apart -= refill - ticks(ns);
        }
        i64::try_from(apart.clamp((-TICKS_MAX).into(), TICKS_MAX.into())).unwrap_or(0)
    }

    /// Replays entries that are sorted by [`order`].
    pub(crate) fn run<'e>(&self, entries: impl Iterator<Item = &'e Entry>) -> Replayed {
        let (mut tat, mut anchor) = (-TICKS_MAX, None);
        for &(slot, record) in entries {
            let (floor, rounding, hits) = match record {
                // The sender's clock may be ahead, but the hits have happened.
                Record::Hits { hits, first_ns } => (self.ticks(first_ns.min(self.now_ns)), 0, hits),
                Record::Checkpoint(debt) => {
                    let debt = (debt >> (TICK_SHIFT_MAX - self.plan.tick_shift())) as i64;
                    (self.ticks(slot.start_ns) + debt, debt >> 26, 0)
                }
            };
            if floor + rounding >= tat {
                anchor = Some(slot);
            }
            tat = tat
                .max(floor)
                .saturating_add(i64::from(hits) << self.plan.tick_shift());
        }
        Replayed { tat, anchor }
    }

    /// The debt of a history that was written under several rates or bursts. Outside the periods it
    /// drains at the fastest of those rates, so hits that were within an earlier limit leave no
    /// debt. It is capped at this member's burst.
    pub(crate) fn mixed_debt_ticks(&self, entries: &[Entry]) -> u64 {
        let fastest = entries.iter().map(|(slot, _)| slot.rate).max();
        let plan = &fastest
            .filter(|rate| *rate > rate_code(self.plan))
            .map_or(*self.plan, plan_of);
        let debt = Replay { plan, ..*self }.run(entries.iter()).debt_ticks();
        let debt = debt.min(u64::from(self.plan.burst()) << plan.tick_shift());
        debt << self.plan.tick_shift() >> plan.tick_shift()
    }

    /// The checkpoint that gives `tat` at the end of `slot`.
    pub(crate) fn checkpoint(&self, slot: Slot, tat: i64) -> Record {
        let debt = (tat - self.ticks(slot.start_ns)).max(0).unsigned_abs();
        Record::Checkpoint(debt.saturating_mul(1 << (TICK_SHIFT_MAX - self.plan.tick_shift())))
    }

    /// The same for a debt that is owed now, rounded down to a multiple of 1/128 of the burst, so
    /// that most hits leave the record unchanged.
    pub(crate) fn coarse_checkpoint(&self, slot: Slot, debt_ticks: u64) -> Record {
        let tat = i64::try_from(debt_ticks).unwrap_or(TICKS_MAX);
        let step = i64::try_from(self.plan.depth_ticks() / 128).map_or(1, |step| step.max(1));
        self.checkpoint(slot, tat - (tat - self.ticks(slot.start_ns)) % step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_code_is_just_above_its_rate() {
        for per_ns in [1_000_000_000, 60_000_000_000, 31_536_000_000_000_000] {
            for hits in [1, 3, 10, 999, 4_000_000_000] {
                let coded = plan_of(rate_code(&GcraPlan::new(hits, per_ns, 1, 1)));
                let coded_ns = coded.ticks_to_ns(hits << coded.tick_shift());
                assert!(
                    (per_ns / 33 * 32..=per_ns).contains(&coded_ns),
                    "{hits} per {per_ns}"
                );
            }
        }
    }
}
