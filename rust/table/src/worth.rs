//! Ranks the rows of a rule for eviction, lowest first. spec: adm-28
//!
//! Rows rank by their count, so that the keys which a flood invents go before a customer's, however
//! large the limit is. Among equal counts, a row with hits that peers lack ranks higher, and then a
//! row that will count for more epochs. Exhausted rows rank above all others, because evicting one
//! would unblock its key, and highest if they have denied recently.

use crate::Table;
use crate::layout::{REFS_A_WORD, RING, Sub};
use crate::limits::OPEN_LIMIT;
use crate::mem::Mem;
use crate::row::EpochTime;
use crate::word::{
    HeadFormat, Spot, TAT_MASK, epoch_ahead, tagged_count, tagged_epoch, tagged_is_of, tat_ahead,
};
use gabion_admit::period::FEW_HITS;
use gabion_admit::{GcraPlan, WindowPlan};
use gabion_rule::ClusterTime;

/// The properties of a live row that decide its rank.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Worth {
    /// Expired: nothing in it counts any more.
    pub(crate) dead: bool,
    /// Whether any hit in it counts. A row that was claimed for the previous period has none.
    pub(crate) is_used: bool,
    /// Whether it is *exhausted*: its key has no quota left.
    pub(crate) exhausted: bool,
    /// This member's hits among those that count.
    pub(crate) local_hits: u64,
    /// Its count in the previous period, if its rule has periods.
    pub(crate) previous: u64,
    /// The hits of all members that count; for a quota, those of the previous period if higher.
    hits: u64,
    /// Used, in 1024ths of the limit, at most 1023.
    share: u64,
    /// Epochs it will still count.
    life: u64,
}

impl Worth {
    /// Whether it holds nothing that decisions or exports read.
    pub(crate) fn is_spent(&self) -> bool {
        self.dead && self.previous == 0
    }

    /// Whether its key has hardly been used, like those of a flood. A rule gives up such rows more
    /// readily to a rule of higher priority.
    pub(crate) fn is_slight(&self) -> bool {
        !self.exhausted && (self.share < SLIGHT_SHARE || self.local_hits <= FEW_HITS)
    }

    /// Whether the whole cluster has hardly used its key, whatever the limit.
    pub(crate) fn has_few_hits(&self) -> bool {
        !self.exhausted && self.hits <= FEW_HITS
    }
}

/// An eighth of the limit.
const SLIGHT_SHARE: u64 = 128;
/// Ranks from here on are of exhausted rows.
pub(crate) const RANK_EXHAUSTED: u64 = 1 << 41;
/// What a recent denial adds to the rank of an exhausted row.
const RANK_DENIED: u64 = 1 << 42;

impl<M: Mem> Table<M> {
    /// The rank of the row at `line_index`. A *dirty* row has hits that the gossip thread has not
    /// collected, which its eviction would lose for the whole cluster.
    pub(crate) fn rank(
        &self,
        sub: &Sub,
        worth: &Worth,
        line_index: usize,
        now: ClusterTime,
    ) -> u64 {
        let hits = worth.hits.min(u32::MAX.into());
        let dirty = u64::from(self.is_dirty(line_index));
        // 50 hits in a dirty row with 3 epochs left rank 50 << 9 | 1 << 8 | 3.
        let mut rank = hits << 9 | dirty << 8 | worth.life.min(255);
        if worth.exhausted {
            rank += RANK_EXHAUSTED;
            if self.denied_recently(sub, line_index, now) {
                rank += RANK_DENIED;
            }
        }
        rank
    }

    /// Reads the row of a window, which counts its current epoch and `closed` earlier ones.
    pub(crate) fn window_worth(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        now: ClusterTime,
    ) -> Worth {
        let view = self.view(sub, plan, fmt, spot, EpochTime::of(plan, now));
        let closed = u64::from(plan.closed);
        // Whether the count in the head is still inside the window. A void head is far in the
        // future, after a clock step, and reads as empty.
        let counts = view.head_age <= closed && !view.void;
        let mut local_hits = if counts { fmt.count(spot.head) } else { 0 };
        if closed > 0 {
            let generation = fmt.generation(spot.head);
            for i in RING..RING + sub.ring {
                let word = self.mem.load(sub.row(spot.line_index) + sub.offset(i));
                let age = epoch_ahead(&self.mem, view.epoch, tagged_epoch(word)).unsigned_abs();
                if tagged_is_of(word, generation) && age > view.head_age && age <= closed {
                    local_hits += u64::from(tagged_count(word));
                }
            }
        }
        let previous = self.previous_of(sub, spot, view.epoch);
        // An invoice depends on the previous period of a quota, so the larger of the two counts
        // sets the rank.
        let hits = if sub.priority.is_quota() {
            view.used.max(previous)
        } else {
            view.used
        };
        let (exhausted, share) = if plan.limit == OPEN_LIMIT {
            // Each key has its own limit, which the row does not store. So the row counts as
            // exhausted if it denied recently, and the bit length of its count stands for its
            // share. spec: adm-30
            let denied = view.used > 0 && self.denied_recently(sub, spot.line_index, now);
            // 31 per bit spreads the 33 lengths of a 32-bit count over the shares from 0 to 1023.
            let bits = u64::from(u64::BITS - hits.leading_zeros());
            (denied, (bits * 31).min(1023))
        } else {
            let share = (hits.saturating_mul(1024) / u64::from(plan.limit)).min(1023);
            // Under `pace: strict` a member may admit only a fixed part of the limit, so the row is
            // also exhausted once that is used up. Under other paces, the part is the whole limit.
            let part = u64::from(plan.pacing.part_of(plan.limit));
            let spent = sub.shares && local_hits >= part;
            (spent || !plan.fits(view.used, 1), share)
        };
        Worth {
            // A row that was just created has no hits either, but its head is current, so it is not
            // expired. The exception is a row that holds only the previous period.
            dead: view.used == 0 && (!counts || previous > 0),
            is_used: view.used > 0,
            exhausted,
            local_hits,
            previous,
            hits,
            share,
            life: closed.saturating_sub(view.head_age),
        }
    }

    /// Reads the row of a token bucket. `ahead` is the time until it is full again, in the ticks of
    /// its clock, and is negative once it is full.
    pub(crate) fn gcra_worth(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        fmt: HeadFormat,
        spot: Spot,
        now: ClusterTime,
    ) -> Worth {
        let ahead = tat_ahead(spot.head & TAT_MASK, plan.ticks(now));
        let debt = plan.debt(ahead);
        let reading = plan.reading(debt);
        let generation = fmt.generation(spot.head);
        let own: u64 = (RING..RING + sub.ring)
            .map(|i| self.mem.load(sub.row(spot.line_index) + i))
            .filter(|&word| tagged_is_of(word, generation))
            .map(|word| u64::from(tagged_count(word)))
            .sum();
        Worth {
            // A row that was just created is full too, so a row expires only after the slack for
            // late remote totals.
            dead: ahead < 0 && ahead.unsigned_abs() > plan.slack_ticks(),
            is_used: reading.used > 0,
            exhausted: reading.remaining == 0,
            // Some of the recorded hits may have refilled already.
            local_hits: own.min(reading.used),
            previous: 0,
            hits: reading.used,
            share: (reading.used.saturating_mul(1024) / u64::from(reading.limit)).min(1023),
            life: 0,
        }
    }

    /// Records that the row denied a request in this epoch. Costs at most one successful CAS per
    /// row and epoch. The mark is outside the row, because a denial does not write to its row.
    #[inline(always)]
    pub(crate) fn mark_denied(&self, sub: &Sub, line_index: usize, epoch: u64) {
        self.set_denial(sub, line_index, denial_mark(epoch));
    }

    /// Forgets the row's last denial.
    pub(crate) fn clear_denial(&self, sub: &Sub, line_index: usize) {
        self.set_denial(sub, line_index, 0);
    }

    #[inline(always)]
    fn set_denial(&self, sub: &Sub, line_index: usize, value: u64) {
        let (at, shift) = denial_at(sub, line_index);
        let old = self.mem.load(at);
        let change = (old >> shift ^ value) & 0xf;
        if change != 0 {
            // If a neighbouring row's update wins, the next denial sets the mark.
            let _ = self.mem.cas(at, old, old ^ change << shift);
        }
    }

    /// Whether the row denied a request in this epoch or the last.
    pub(crate) fn denied_recently(&self, sub: &Sub, line_index: usize, now: ClusterTime) -> bool {
        let (at, shift) = denial_at(sub, line_index);
        let epoch = sub.plan.epoch_of(now);
        [epoch, epoch.wrapping_sub(1)]
            .map(denial_mark)
            .contains(&(self.mem.load(at) >> shift & 0xf))
    }
}

/// The four-bit denial mark for an epoch; never 0. Epochs 5 and 13 both have 0b1101.
#[inline(always)]
fn denial_mark(epoch: u64) -> u64 {
    8 | epoch & 7
}

/// The word and the shift of a row's denial mark. That of line 18 is bits 8 to 11 of word 1.
#[inline(always)]
fn denial_at(sub: &Sub, line_index: usize) -> (usize, usize) {
    (
        sub.pool.refs + line_index / REFS_A_WORD,
        line_index % REFS_A_WORD * 4,
    )
}
