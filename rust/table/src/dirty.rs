//! The dirty bitmap, which tells the driver which rows have local hits to replicate.
//!
//! It has two levels, so that a drain skips clean memory. Row 4,291 is bit 3 of level-0 (`low`)
//! word 67, and that word is bit 3 of level-1 (`high`) word 1.
//!
//! A worker changes the row and then checks the bit; the driver clears the bit and then reads the
//! row. Both use SeqCst, so if a worker finds the bit still set, the driver that clears it sees
//! that worker's count.
//!
//! Level 0 is set before level 1, and cleared after it. A worker that is killed in between leaves a
//! row that level 1 does not show, so each drain also scans 64 words of level 0.
// defines: adm-29

use crate::Table;
use crate::layout::{AT_DRAIN, AT_SWEEP, HEAD, RING, Sub};
use crate::limits::{EXPORT_LOOKBACK_NS, LARGE_FROM_ROWS};
use crate::mem::{Fault, Mem};
use crate::pool::Row;
use crate::stats::Stat;
use crate::types::DirtyRow;
use crate::word::{
    HeadFormat, NARROW, Spot, epoch_ahead, index, tagged_count, tagged_epoch, tagged_is_of,
};
use gabion_admit::WindowPlan;
use gabion_rule::{ClusterTime, Key, RuleIdx};

impl<M: Mem> Table<M> {
    /// Marks a row whose local count rose. Costs one load if it is marked already. If a worker is
    /// killed between the two levels, `sweep` repairs the mark.
    #[inline(always)]
    pub(crate) fn mark_dirty(&self, line_index: usize) {
        let low = line_index / 64;
        let high = low / 64;
        // SeqCst load after the CAS of the head; pairs with the driver's swap.
        if self.mem.load_seq(self.layout.dirty0 + low) >> (line_index % 64) & 1 == 0 {
            self.mem
                .fetch_or(self.layout.dirty0 + low, 1 << (line_index % 64));
            let at = self.layout.dirty1 + high;
            if self.mem.load_seq(at) >> (low % 64) & 1 == 0 {
                self.mem.fetch_or(at, 1 << (low % 64));
            }
        }
    }

    /// Repairs level-1 bits that are missing because a worker or driver was killed between the two
    /// levels. Each call checks the next level-1 word.
    fn sweep(&self) {
        let words = self.layout.dirty1_words;
        // The cursor is in the table's header, as is the drain's (`AT_DRAIN`).
        let high = index(self.mem.load(AT_SWEEP)) % words;
        let lows = high * 64..((high + 1) * 64).min(self.layout.dirty0_words);
        for low in lows {
            self.repair_mark(low);
        }
        if words > 1 {
            self.mem.swap(AT_SWEEP, ((high + 1) % words) as u64);
        }
    }

    /// Sets the level-1 dirty bit of word `low`, if a killed worker left it unset.
    pub(crate) fn repair_mark(&self, low: usize) {
        let at = self.layout.dirty1 + low / 64;
        if self.mem.load(self.layout.dirty0 + low) != 0 && self.mem.load(at) >> (low % 64) & 1 == 0
        {
            self.mem.fetch_or(at, 1 << (low % 64));
            self.note(Stat::Remarked, 1);
        }
    }

    /// Whether the row has changed since it was last drained.
    pub(crate) fn is_dirty(&self, line_index: usize) -> bool {
        self.mem.load(self.layout.dirty0 + line_index / 64) >> (line_index % 64) & 1 == 1
    }

    /// Calls `f` with the recent local counts of each live row that changed since it was last
    /// drained. Returns the number of marks cleared, including those of rows with nothing to
    /// report. After `budget` marks the rest stay set, and the next drain resumes near them. A row
    /// with short buckets may take several calls of `f`, newest epochs first.
    pub fn drain_dirty(
        &self,
        budget: usize,
        now: ClusterTime,
        f: &mut dyn FnMut(DirtyRow),
    ) -> usize {
        let words = self.layout.dirty1_words;
        if words == 0 || budget == 0 {
            return 0;
        }
        self.sweep();
        let start = index(self.mem.load(AT_DRAIN)) % words;
        let mut left = budget;
        // Such a table exceeds the CPU caches.
        if self.layout.pool.line_count() >= LARGE_FROM_ROWS {
            self.prefetch_dirty(start, budget);
        }
        for high in (start..words).chain(0..start) {
            let at = self.layout.dirty1 + high;
            if self.mem.load(at) == 0 {
                continue;
            }
            // SeqCst; pairs with `load_seq` in `mark_dirty`.
            let mut lows = self.mem.swap(at, 0);
            while lows != 0 {
                let low = high * 64 + lows.trailing_zeros() as usize;
                if !self.drain_word(low, &mut left, now, f) {
                    // The budget is spent. Restore the bits that are left, and resume here next
                    // time.
                    self.mem.fetch_or(at, lows);
                    self.mem.swap(AT_DRAIN, high as u64);
                    return budget;
                }
                lows &= lows - 1;
            }
        }
        budget - left
    }

    /// Starts to load the first dirty row of up to `budget` level-0 words. The drain's atomic swaps
    /// would keep those cache misses from overlapping.
    fn prefetch_dirty(&self, start: usize, mut budget: usize) {
        for high in (start..self.layout.dirty1_words).chain(0..start) {
            let mut lows = self.mem.load(self.layout.dirty1 + high);
            while lows != 0 && budget > 0 {
                let low = high * 64 + lows.trailing_zeros() as usize;
                // A word that is 0 by now has 64 trailing zeros, and `% 64` keeps that in range.
                let first = self.mem.load(self.layout.dirty0 + low).trailing_zeros() % 64;
                self.mem
                    .prefetch(self.layout.pool.row(low * 64 + first as usize));
                lows &= lows - 1;
                budget -= 1;
            }
        }
    }

    /// Drains the rows of one level-0 word; false when the budget ended before they did.
    fn drain_word(
        &self,
        low: usize,
        left: &mut usize,
        now: ClusterTime,
        f: &mut dyn FnMut(DirtyRow),
    ) -> bool {
        let at = self.layout.dirty0 + low;
        // A bug that only the model checker injects.
        if self.mem.planted(Fault::DrainClearsAfterRead) {
            let mut rows = self.mem.load(at);
            while rows != 0 {
                self.export(low * 64 + rows.trailing_zeros() as usize, now, f);
                rows &= rows - 1;
                *left = left.saturating_sub(1);
            }
            self.mem.swap(at, 0);
            return true;
        }
        if *left == 0 {
            return false;
        }
        // SeqCst; pairs with `load_seq` in `mark_dirty`.
        let mut rows = self.mem.swap(at, 0);
        while rows != 0 {
            if *left == 0 {
                // Restore the marks of the rows that were not drained.
                self.mem.fetch_or(at, rows);
                return false;
            }
            *left -= 1;
            self.export(low * 64 + rows.trailing_zeros() as usize, now, f);
            rows &= rows - 1;
        }
        true
    }

    /// Calls `f` with the local counts of row `line_index`, if it is live. A row that is reused
    /// meanwhile is read again, or left to its next mark.
    pub(crate) fn export(&self, line_index: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow)) {
        let pool = &self.layout.pool;
        let base = pool.row(line_index);
        // SeqCst: after the swap of the dirty word; pairs with the worker's CAS of the head.
        let mut head = self.mem.load_seq(base + HEAD);
        while NARROW.is_live(head) {
            if let Some(Row { sub, key, spot }) = self.identify(pool, Spot { line_index, head }) {
                let generation = sub.format.generation(head);
                let mut counts = Counts {
                    row: blank(sub.rule, key, line_index, generation),
                    f: &mut *f,
                };
                if let Err(newer) = self.export_counts(sub, spot, now, &mut counts) {
                    head = newer;
                    continue;
                }
                counts.flush();
                return;
            }
            // The key is of another generation: the row was reused while it was read.
            let newer = self.mem.load(base + HEAD);
            if newer == head {
                return;
            }
            head = newer;
        }
    }

    /// Exports a window's head count and the closed buckets within `EXPORT_LOOKBACK_NS` of it, at
    /// least one and at most 8. Older buckets are left out, even if they still count. Returns `Err`
    /// with the newer head if the row moved to another epoch meanwhile; the old head's count must
    /// then be read from the ring.
    pub(crate) fn export_window(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        now: ClusterTime,
        out: &mut Counts<'_>,
    ) -> Result<(), u64> {
        let base = sub.row(spot.line_index);
        let now_epoch = plan.split(now).0;
        let ahead = epoch_ahead(&self.mem, fmt.epoch(spot.head), now_epoch);
        // The head has only the low bits of its epoch, and this restores the full number.
        let epoch = now_epoch.wrapping_add_signed(ahead);
        // With very short buckets, a row can close several between two drains.
        let lookback = EXPORT_LOOKBACK_NS
            .div_ceil(plan.bucket_ns)
            .clamp(1, u64::from(plan.closed) + 1);
        let lookback = i64::try_from(lookback).unwrap_or(i64::MAX);
        let count = u32::try_from(fmt.count(spot.head)).unwrap_or(u32::MAX);
        let mut closed = [(0u64, 0u32); 8];
        let mut n = 0;
        for i in RING..RING + sub.ring {
            let word = self.mem.load(base + sub.offset(i));
            let age = epoch_ahead(&self.mem, epoch, tagged_epoch(word));
            let counts = tagged_is_of(word, fmt.generation(spot.head)) && tagged_count(word) > 0;
            if counts
                && age >= 1
                && age <= lookback
                && let Some(entry) = closed.get_mut(n)
            {
                *entry = (epoch.wrapping_sub(age.unsigned_abs()), tagged_count(word));
                n += 1;
            }
        }
        let head = self.mem.load(base + HEAD);
        if !fmt.same_owner(head, spot.head) || fmt.epoch(head) != fmt.epoch(spot.head) {
            return Err(head);
        }
        if count > 0 {
            out.push(epoch, count);
        }
        closed[..n].sort_unstable_by_key(|&(epoch, _)| std::cmp::Reverse(epoch));
        for &(epoch, count) in &closed[..n] {
            out.push(epoch, count);
        }
        Ok(())
    }
}

/// A `DirtyRow` that has no counts yet.
fn blank(rule: RuleIdx, key: Key, line_index: usize, generation: u64) -> DirtyRow {
    DirtyRow {
        rule,
        key,
        row: u32::try_from(line_index).unwrap_or(u32::MAX),
        generation: u16::try_from(generation).unwrap_or(u16::MAX),
        counts: [(0, 0); 2],
        n: 0,
    }
}

/// Batches counts, two per callback.
pub(crate) struct Counts<'f> {
    row: DirtyRow,
    f: &'f mut dyn FnMut(DirtyRow),
}

impl Counts<'_> {
    pub(crate) fn push(&mut self, epoch: u64, count: u32) {
        self.row.counts[usize::from(self.row.n)] = (epoch, count);
        self.row.n += 1;
        if self.row.n == 2 {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if self.row.n > 0 {
            (self.f)(self.row);
            self.row.n = 0;
            self.row.counts = [(0, 0); 2];
        }
    }
}
