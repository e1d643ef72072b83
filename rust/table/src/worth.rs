//! What a live row is worth, compared with the other rows of its rule. spec: adm-28

use crate::layout::{Sub, REFS_A_WORD, RING};
use crate::limits::OPEN_LIMIT;
use crate::mem::Mem;
use crate::word::{
    epoch_ahead, tagged_count, tagged_epoch, tagged_is_of, tat_ahead, HeadFormat, Spot, TAT_MASK,
};
use crate::Table;
use gabion_admit::{GcraPlan, WindowPlan};

/// What a live row is worth.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Worth {
    pub(crate) dead: bool,
    pub(crate) exhausted: bool,
    pub(crate) own_hits: u64,
    /// Used, in 1024ths of the limit, at most 1023.
    share: u64,
    /// Epochs it will still count.
    life: u64,
}

/// Ranks from here on are of exhausted rows.
pub(crate) const RANK_EXHAUSTED: u64 = 1 << 32;
const RANK_REFERENCED: u64 = 1 << 33;
/// What an unannounced count adds to the share: a few percent.
const DIRTY_SHARE: u64 = 32;

impl<M: Mem> Table<M> {
    pub(crate) fn rank(&self, sub: &Sub, worth: &Worth, slot: usize, now_ns: u64) -> u64 {
        let dirty = if self.is_dirty(sub, slot) {
            DIRTY_SHARE
        } else {
            0
        };
        let mut rank = (worth.share + dirty) << 8 | worth.life.min(255);
        if worth.exhausted {
            rank += RANK_EXHAUSTED;
            if self.is_referenced(sub, slot, now_ns) {
                rank += RANK_REFERENCED;
            }
        }
        rank
    }

    pub(crate) fn window_worth(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        now_ns: u64,
    ) -> Worth {
        let view = self.view(sub, plan, fmt, spot, plan.split(now_ns));
        let closed = u64::from(plan.closed);
        let counts = view.head_age <= closed && !view.void;
        let mut own_hits = if counts { fmt.count(spot.head) } else { 0 };
        if closed > 0 {
            let generation = fmt.generation(spot.head);
            for i in RING..RING + sub.ring {
                let word = self.mem.load(sub.row(spot.slot) + sub.offset(i));
                let age = epoch_ahead(&self.mem, view.epoch, tagged_epoch(word)).unsigned_abs();
                if tagged_is_of(word, generation) && age > view.head_age && age <= closed {
                    own_hits += u64::from(tagged_count(word));
                }
            }
        }
        let (exhausted, share) = if plan.limit == OPEN_LIMIT {
            // spec: adm-30. The row does not say its limit: who was denied lately is exhausted, and
            // many hits are worth more than few.
            let denied = view.used > 0 && self.is_referenced(sub, spot.slot, now_ns);
            let bits = u64::from(u64::BITS - view.used.leading_zeros());
            (denied, (bits * 31).min(1023))
        } else {
            let share = (view.used.saturating_mul(1024) / u64::from(plan.limit)).min(1023);
            // A strict rule loses more with a row whose part is used up than with one at its limit.
            let part = u64::from(plan.pacing.part_of(plan.limit));
            let spent = sub.shares && own_hits >= part;
            (spent || !plan.fits(view.used, 1), share)
        };
        Worth {
            dead: view.used == 0 && !counts,
            exhausted,
            own_hits,
            share,
            life: closed.saturating_sub(view.head_age),
        }
    }

    pub(crate) fn gcra_worth(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        fmt: HeadFormat,
        spot: Spot,
        now_ns: u64,
    ) -> Worth {
        let ahead = tat_ahead(spot.head & TAT_MASK, plan.ticks(now_ns));
        let debt = plan.debt(ahead);
        let reading = plan.reading(debt);
        let generation = fmt.generation(spot.head);
        let own: u64 = (RING..RING + sub.ring)
            .map(|i| self.mem.load(sub.row(spot.slot) + i))
            .filter(|&word| tagged_is_of(word, generation))
            .map(|word| u64::from(tagged_count(word)))
            .sum();
        Worth {
            // A row just claimed has no debt either: it gets as long as a remote total may be late.
            dead: ahead < 0 && ahead.unsigned_abs() > plan.slack_ticks(),
            exhausted: reading.remaining == 0,
            own_hits: own.min(reading.used),
            share: (reading.used.saturating_mul(1024) / u64::from(reading.limit)).min(1023),
            life: 0,
        }
    }

    /// Remembers that the row denied a request in this epoch: at most one CAS per row and epoch,
    /// outside the row.
    #[inline(always)]
    pub(crate) fn refer(&self, sub: &Sub, slot: usize, epoch: u64) {
        self.set_reference(sub, slot, reference(epoch));
    }

    /// Forgets the row's last denial.
    pub(crate) fn clear_reference(&self, sub: &Sub, slot: usize) {
        self.set_reference(sub, slot, 0);
    }

    #[inline(always)]
    fn set_reference(&self, sub: &Sub, slot: usize, value: u64) {
        let (at, shift) = reference_at(sub, slot);
        let old = self.mem.load(at);
        let change = (old >> shift ^ value) & 0xf;
        if change != 0 {
            // Lost to a neighbour: the next denial sets it.
            let _ = self.mem.cas(at, old, old ^ change << shift);
        }
    }

    /// Whether the row denied a request in this epoch or the last.
    pub(crate) fn is_referenced(&self, sub: &Sub, slot: usize, now_ns: u64) -> bool {
        let (at, shift) = reference_at(sub, slot);
        let epoch = sub.plan.epoch_of(now_ns);
        [epoch, epoch.wrapping_sub(1)]
            .map(reference)
            .contains(&(self.mem.load(at) >> shift & 0xf))
    }
}

/// Four bits that name an epoch, and are never 0.
#[inline(always)]
fn reference(epoch: u64) -> u64 {
    8 | epoch & 7
}

/// The word and the shift of a row's reference.
#[inline(always)]
fn reference_at(sub: &Sub, slot: usize) -> (usize, usize) {
    (sub.pool.refs + slot / REFS_A_WORD, slot % REFS_A_WORD * 4)
}
