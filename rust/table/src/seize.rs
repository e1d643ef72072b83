//! The first step of a claim: takes the row's lines from their previous owners. spec: adm-34
//!
//! Before another row's tail line is taken, that row is ended, so no line ever serves two rows.
//! Every line is taken by a compare-and-swap from the head that was appraised, so a row that was
//! charged or reused meanwhile is not evicted by mistake.

use crate::Table;
use crate::claim::stamp;
use crate::evict::{Cost, Evictee, Victim};
use crate::layout::{HEAD, Sub};
use crate::limits::ROW_LINES_MAX;
use crate::losses::Loss;
use crate::mem::{Fault, Mem};
use crate::pool::Row;
use crate::stats::Stat;
use crate::word::{COMMON_GEN_MASK, HeadFormat, NARROW, Spot, State, sign_extend};
use crate::worth::Worth;
use gabion_rule::ClusterTime;

impl<M: Mem> Table<M> {
    /// Makes the chosen row pending in a new generation; `None` when it loses a race.
    pub(crate) fn seize(&self, sub: &Sub, victim: Victim<'_>, now: ClusterTime) -> Option<Spot> {
        let fmt = sub.format;
        let line_index = victim.line.line_index;
        let mut lines = [victim.line; ROW_LINES_MAX];
        let lines = lines.get_mut(..sub.lines)?;
        for (n, line) in lines.iter_mut().enumerate().skip(1) {
            *line = self.spot(&sub.pool, line_index + n);
        }
        // The injectable bug that would keep the old generation, for this kind of victim.
        let keeps = match fmt.state(victim.line.head) {
            State::Pending => Fault::TakeoverKeepsGeneration,
            _ => Fault::ClaimKeepsGeneration,
        };
        let generation = if self.mem.planted(keeps) {
            fmt.generation(victim.line.head)
        } else if self.mem.planted(Fault::GenerationIgnoresTails) {
            fmt.next_generation(victim.line.head)
        } else {
            generation_after(fmt, lines)
        };
        // The head holds the claim's time, so that others can take the row over if this worker
        // dies.
        let head = fmt.make(generation, State::Pending, stamp(now));
        if !self.take(sub, victim, head, now) {
            return None;
        }
        for (distance, &line) in (1..).zip(&lines[1..]) {
            let tail = self.appraise(sub, line, now);
            // A tail may take an unused or expired line. It may evict a live row only if the chosen
            // victim needed an eviction too. The cost of another rule's row depends on how much
            // that rule holds, which each eviction changes, so only the kind of cost can be
            // compared.
            let affordable = tail.cost <= Cost::Expired
                || victim.cost > Cost::Expired && tail.cost != Cost::Forbidden;
            let marked = fmt.make(generation, State::Tail, distance);
            // The new generation was chosen from the head in `line`, so that must still be the
            // head.
            let is_taken = if affordable && tail.line == line {
                self.take(sub, tail, marked, now)
            } else {
                false
            };
            if !is_taken {
                let _ = self
                    .mem
                    .cas(sub.row(line_index) + HEAD, head, fmt.emptied(head));
                return None;
            }
        }
        Some(Spot { line_index, head })
    }

    /// Gives one line the head `new`, which ends the row that it belonged to.
    fn take(&self, sub: &Sub, victim: Victim<'_>, new: u64, now: ClusterTime) -> bool {
        let Victim { line, evictee, .. } = victim;
        let at = sub.row(line.line_index) + HEAD;
        // The row that owns this tail starts in another line, and must be ended there.
        if sub.format.state(line.head) == State::Tail {
            if !self.evict(sub, evictee, now) {
                return false;
            }
            return self.mem.cas(at, line.head, new).is_ok();
        }
        let replaced = self.mem.cas(at, line.head, new).is_ok();
        if replaced {
            self.count_loss(evictee, now);
        }
        replaced
    }

    /// Ends a row or a claim in the pool of `sub`. False when its head has changed.
    pub(crate) fn evict(&self, sub: &Sub, evictee: Evictee<'_>, now: ClusterTime) -> bool {
        let (spot, fmt) = match evictee {
            Evictee::Nobody => return true,
            Evictee::Claim(spot) => (spot, NARROW),
            Evictee::Row(row, _) => (row.spot, row.sub.format),
        };
        let at = sub.row(spot.line_index) + HEAD;
        let ended = self.mem.cas(at, spot.head, fmt.emptied(spot.head)).is_ok();
        if ended {
            self.count_loss(evictee, now);
        }
        ended
    }

    /// Updates the row counts and the statistics after an eviction.
    fn count_loss(&self, evictee: Evictee<'_>, now: ClusterTime) {
        match evictee {
            Evictee::Nobody => {}
            Evictee::Claim(_) => self.note(Stat::Takeovers, 1),
            Evictee::Row(row, worth) => {
                self.count_rows(row.sub, -1);
                // An expired row loses nothing, and peers can supply remote counts again. A row
                // without quota left is always counted, since its eviction unblocks the key.
                if !worth.dead && (worth.local_hits > 0 || worth.exhausted) {
                    self.note(Stat::EvictedRows, 1);
                    self.note(Stat::EvictedHits, worth.local_hits);
                    self.note(Stat::EvictedExhausted, u64::from(worth.exhausted));
                }
                self.note_eviction(row, &worth, now);
            }
        }
    }

    /// Records in which epochs an evicted row had counts, and whether peers can still have them.
    fn note_eviction(&self, row: Row<'_>, worth: &Worth, now: ClusterTime) {
        let sub = row.sub;
        // The row of a fixed window also kept the count of the previous window.
        if worth.previous > 0 {
            let epoch = sub.plan.epoch_of(now).saturating_sub(1);
            self.note_loss_in(sub, Loss::Here, epoch, now);
        }
        if worth.is_used {
            // Only the hits that the gossip thread has collected can have reached a peer, and a
            // dirty row has others. That is told apart only for quotas.
            let is_announced = !sub.priority.is_quota() || !self.is_dirty(row.spot.line_index);
            let loss = if is_announced {
                Loss::Here
            } else {
                Loss::Everywhere
            };
            self.note_loss_now(sub, loss, now);
        }
    }
}

/// A generation later than that of every line, so that a late write to any of their old rows is
/// ignored. Generations wrap, so each is measured from the first line's: with 8 bits, lines of
/// generations 254 and 1 are 0 and 3 ahead, and the result is 2.
fn generation_after(fmt: HeadFormat, lines: &[Spot]) -> u64 {
    let generations = lines.iter().map(|line| fmt.generation(line.head));
    let first = fmt.generation(lines[0].head);
    let mask = fmt.generation_mask();
    let ahead = generations
        .clone()
        .map(|g| sign_extend(g.wrapping_sub(first), mask.count_ones()));
    // Then skip every value whose low 8 bits match a line, since some words keep only those.
    let mut next = first.wrapping_add_signed(ahead.max().unwrap_or(0));
    while generations
        .clone()
        .any(|g| (g ^ next) & COMMON_GEN_MASK == 0)
    {
        next += 1;
    }
    next & mask
}
