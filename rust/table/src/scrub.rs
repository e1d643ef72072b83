//! The scrub: a slow scan that frees expired rows and clears old words before their 22-bit epoch
//! wraps. The caller must visit every row within a quarter of the wrap period (2^20 of the shortest
//! buckets), even without gossip. spec: adm-22

use crate::Table;
use crate::algorithm::Rewound;
use crate::layout::{HEAD, Pool, RING, Sub};
use crate::limits::{CLAIM_ATTEMPTS_MAX, SCRUB_AGE_EPOCHS};
use crate::mem::Mem;
use crate::pool::Row;
use crate::stats::Stat;
use crate::types::DirtyRow;
use crate::word::{Spot, State, epoch_ahead, tagged_count, tagged_epoch, tagged_is_of};
use gabion_rule::{Key, RuleIdx};
use std::ops::Range;

impl<M: Mem> Table<M> {
    /// Visits `rows` slots from `cursor`, which may start anywhere and wraps. Calls `f` with the
    /// local counts of live rows, like [`Table::drain_dirty`], so that the pump can find
    /// unannounced hits.
    pub fn scrub(&self, cursor: &mut u64, rows: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) {
        let total = self.layout.slots;
        if self.is_unused() {
            *cursor = (*cursor % total as u64 + rows.min(total) as u64) % total as u64;
            return;
        }
        let mut position = usize::try_from(*cursor % total as u64).unwrap_or(0);
        let mut left = rows.min(total);
        // The cursor runs set by set, so that one line of tags rules out a whole unused set.
        while left > 0 {
            let (pool, offset) = self.layout.locate(position);
            let (set, first_way) = (offset / pool.ways, offset % pool.ways);
            let count = left.min(pool.ways - first_way);
            if position.next_multiple_of(64) < position + count {
                self.repair_mark(position.div_ceil(64));
            }
            for way in first_way..first_way + count {
                if self.was_used(pool, set, way) {
                    self.scrub_row(pool, pool.slot(set, way), now_ns, f);
                }
            }
            position = (position + count) % total;
            left -= count;
        }
        *cursor = position as u64;
    }

    /// Whether no row was ever claimed. Reading shared memory makes it resident, so a scan skips
    /// such a table, and in any other the slots without a tag.
    fn is_unused(&self) -> bool {
        self.stat(Stat::Claims) == 0 && self.stat(Stat::Live) == 0
    }

    /// Adjusts the rows in `slots` to a clock that stepped back `by_ns` to `now_ns`: a replayed
    /// bucket moves back with it, and an unpaced window whose head is now in the future is freed.
    /// Calls `f` for each of these, so that the caller restores it from replicated counts.
    /// spec: pmp-14
    pub fn rewind(
        &self,
        slots: Range<usize>,
        by_ns: u64,
        now_ns: u64,
        f: &mut dyn FnMut(RuleIdx, Key),
    ) {
        if self.is_unused() {
            return;
        }
        for bit in slots.start..slots.end.min(self.layout.slots) {
            let (pool, slot) = self.layout.locate(bit);
            let (set, way) = pool.set_and_way(slot);
            if !self.was_used(pool, set, way) {
                continue;
            }
            // Repeats when a worker changes the head before it is freed.
            for _ in 0..CLAIM_ATTEMPTS_MAX {
                let Some(Row { sub, key, spot }) = self.live_row(pool, slot) else {
                    break;
                };
                match self.rewind_row(sub, spot, by_ns, now_ns) {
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

    /// Sets the level-1 dirty bit of word `low`, if a killed worker left it unset.
    pub(crate) fn repair_mark(&self, low: usize) {
        let at = self.layout.dirty1 + low / 64;
        if self.mem.load(self.layout.dirty0 + low) != 0 && self.mem.load(at) >> (low % 64) & 1 == 0
        {
            self.mem.fetch_or(at, 1 << (low % 64));
            self.note(Stat::Remarked, 1);
        }
    }

    fn scrub_row(&self, pool: &Pool, slot: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) {
        let fmt = self.layout.format_in(pool);
        let at = pool.row(slot) + HEAD;
        let head = self.mem.load(at);
        let empty = fmt.emptied(head);
        match fmt.state(head) {
            State::Empty | State::Tail => {}
            State::Pending => {
                if !self.is_stale_claim(head, now_ns) {
                    return;
                }
                if self.mem.cas(at, head, empty).is_ok() {
                    self.note(Stat::Takeovers, 1);
                }
            }
            State::Live => {
                let Some(Row { sub, spot, .. }) = self.identify(pool, Spot { slot, head }) else {
                    return;
                };
                let worth = self.worth(sub, sub.format, spot, now_ns);
                if worth.is_spent() && self.can_free(sub, spot, now_ns) {
                    if self.release(sub, spot) {
                        self.note(Stat::Scrubbed, 1);
                    }
                    return;
                }
                if !self.denied_recently(sub, slot, now_ns) {
                    self.clear_denial(sub, slot);
                }
                self.clear_old(sub, spot, now_ns);
                self.export(pool, slot, now_ns, f);
            }
        }
    }

    /// Clears a live row's old words before their epoch number can wrap.
    fn clear_old(&self, sub: &Sub, spot: Spot, now_ns: u64) {
        let fmt = sub.format;
        let base = sub.row(spot.slot);
        let now = sub.plan.epoch_of(now_ns);
        for i in RING..sub.remote_at + sub.remote {
            let word = self.mem.load(base + sub.offset(i));
            let age = epoch_ahead(&self.mem, now, tagged_epoch(word)).abs();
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
