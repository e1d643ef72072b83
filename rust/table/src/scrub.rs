//! Scans of the whole table: the periodic scrub, and the rewind after a clock step.
//!
//! Epochs and TATs are compared by serial number arithmetic, so a word that stayed untouched for
//! half a wrap period would look current again. The *scrub* frees expired rows, and clears words
//! that are more than a quarter period (2^20 buckets) old. The caller must visit every row within a
//! quarter period of the shortest bucket, even without gossip. For 1 ms that is 17 minutes.
//!
//! The scrub reads no line that was never used, and only the header of a table without claims, so
//! unused memory does not become resident.
// defines: adm-22

use crate::Table;
use crate::algorithm::Rewound;
use crate::layout::{HEAD, Pool, RING, Sub};
use crate::limits::{CLAIM_ATTEMPTS_MAX, SCRUB_AGE_EPOCHS};
use crate::mem::Mem;
use crate::pool::Row;
use crate::stats::Stat;
use crate::types::DirtyRow;
use crate::word::{NARROW, Spot, State, epoch_ahead, tagged_count, tagged_epoch, tagged_is_of};
use gabion_rule::{ClusterTime, Key, RuleIdx};
use std::ops::Range;

impl<M: Mem> Table<M> {
    /// Visits `rows` lines from `cursor`, which may start anywhere and wraps. Calls `f` with the
    /// local counts of live rows, like [`Table::drain_dirty`], so that the caller can find hits
    /// that it has not replicated yet.
    pub fn scrub(
        &self,
        cursor: &mut u64,
        rows: usize,
        now: ClusterTime,
        f: &mut dyn FnMut(DirtyRow),
    ) {
        let pool = &self.layout.pool;
        let total = pool.line_count();
        if self.is_unused() {
            // Nothing needs to be read, but the cursor advances as if the lines had been visited.
            *cursor = (*cursor % total as u64 + rows.min(total) as u64) % total as u64;
            return;
        }
        let mut position = usize::try_from(*cursor % total as u64).unwrap_or(0);
        let mut left = rows.min(total);
        // The cursor runs set by set, so that one line of tags rules out a whole unused set.
        while left > 0 {
            let set = position / pool.ways;
            let first_way = position % pool.ways;
            let count = left.min(pool.ways - first_way);
            // The dirty bitmap flags changed rows for the driver, in two levels. A worker that is
            // killed can leave only one level set, so repair one word of it per 64 lines.
            if position.next_multiple_of(64) < position + count {
                self.repair_mark(position.div_ceil(64));
            }
            for way in first_way..first_way + count {
                if self.was_used(pool, set, way) {
                    self.scrub_row(pool, pool.line_index(set, way), now, f);
                }
            }
            position = (position + count) % total;
            left -= count;
        }
        *cursor = position as u64;
    }

    /// Whether no row was ever claimed. Reading shared memory makes it resident, so a scan skips
    /// such a table, and in any other the lines without a tag.
    fn is_unused(&self) -> bool {
        self.stat(Stat::Claims) == 0 && self.stat(Stat::Live) == 0
    }

    /// Adjusts the rows in `line_indexes` to a clock that stepped back `by_ns` to `now`. The
    /// driver runs this over the whole table at full speed when cluster time steps back by more
    /// than 50 ms, and meanwhile makes no *checkpoints*, the replicated records of a token bucket's
    /// debt.
    ///
    /// A token bucket, whose debt the driver computes from the times of all members' hits, moves
    /// back with the clock. A window whose head is now in the future is freed, unless it is
    /// `strict`, and so must keep its local count. `f` is called for each of these, so that the
    /// caller replays or rebuilds the key from the replicated counts. The step thus creates no
    /// debt, and later hits count in the same epoch as on other members.
    // defines: pmp-14
    pub fn rewind(
        &self,
        line_indexes: Range<usize>,
        by_ns: u64,
        now: ClusterTime,
        f: &mut dyn FnMut(RuleIdx, Key),
    ) {
        if self.is_unused() {
            return;
        }
        let pool = &self.layout.pool;
        for line_index in line_indexes.start..line_indexes.end.min(pool.line_count()) {
            let (set, way) = pool.set_and_way(line_index);
            if !self.was_used(pool, set, way) {
                continue;
            }
            // Repeats when a worker changes the head before it is freed.
            for _ in 0..CLAIM_ATTEMPTS_MAX {
                let Some(Row { sub, key, spot }) = self.live_row(pool, line_index) else {
                    break;
                };
                match self.rewind_row(sub, spot, by_ns, now) {
                    Rewound::Unaffected => break,
                    Rewound::Contended => {}
                    Rewound::Done => {
                        f(sub.rule, key);
                        break;
                    }
                }
            }
        }
    }

    /// Frees a line's abandoned claim or expired row. A row that is still in use has its old words
    /// cleared, and its counts passed to `f`.
    fn scrub_row(
        &self,
        pool: &Pool,
        line_index: usize,
        now: ClusterTime,
        f: &mut dyn FnMut(DirtyRow),
    ) {
        // Every format has the state in the same bits.
        let fmt = NARROW;
        let at = pool.row(line_index) + HEAD;
        let head = self.mem.load(at);
        let empty = fmt.emptied(head);
        match fmt.state(head) {
            // A tail is a later line of a long row, which is scrubbed from its first line.
            State::Empty | State::Tail => {}
            State::Pending => {
                // A claim that has lasted over 2 s was abandoned by a killed or stopped worker.
                if !self.is_stale_claim(head, now) {
                    return;
                }
                if self.mem.cas(at, head, empty).is_ok() {
                    self.note(Stat::Takeovers, 1);
                }
            }
            State::Live => {
                // This fails if the row has been given to another key since its head was read.
                let Some(Row { sub, spot, .. }) = self.identify(pool, Spot { line_index, head })
                else {
                    return;
                };
                let worth = self.worth(sub, sub.format, spot, now);
                // Free the row once no decision or usage export reads it, and replication no longer
                // needs it.
                if worth.is_spent() && self.can_free(sub, spot, now) {
                    if self.release(sub, spot) {
                        self.note(Stat::Scrubbed, 1);
                    }
                    return;
                }
                // A recent denial protects a row from eviction. Its mark has only three bits of its
                // epoch, so an old mark would look recent again.
                if !self.denied_recently(sub, line_index, now) {
                    self.clear_denial(sub, line_index);
                }
                self.clear_old(sub, spot, now);
                self.export(line_index, now, f);
            }
        }
    }

    /// Clears a live row's old words before their epoch number can wrap.
    fn clear_old(&self, sub: &Sub, spot: Spot, now: ClusterTime) {
        let fmt = sub.format;
        let base = sub.row(spot.line_index);
        let now_epoch = sub.plan.epoch_of(now);
        for i in RING..sub.remote_at + sub.remote {
            let word = self.mem.load(base + sub.offset(i));
            let age = epoch_ahead(&self.mem, now_epoch, tagged_epoch(word)).abs();
            let old = age > SCRUB_AGE_EPOCHS && tagged_count(word) > 0;
            if old && tagged_is_of(word, fmt.generation(spot.head)) {
                // The head is checked between the word's load and its CAS, as in `Table::raise`.
                if !fmt.same_owner(self.mem.load(base + HEAD), spot.head) {
                    return;
                }
                let _ = self.mem.cas(base + sub.offset(i), word, 0);
            }
        }
    }
}
