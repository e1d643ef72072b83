//! Token buckets that replicate totals per epoch, as release 0.1 does. This applies to buckets that
//! are not replayed, and to *twins*, the hidden copies of replayed buckets that count in this way
//! for members of release 0.1.
//!
//! A bucket's *debt* is the tokens that are spent and not yet refilled, and an *epoch* is a fixed
//! interval of time. Each member sends its total of hits in each epoch, and a *remote total* is the
//! sum over the other members. A *replayed* bucket sends the times of its hits instead (see
//! `bucket`).
//!
//! A row keeps its local count for the last two epochs, one word for each parity. An increase of a
//! remote total is *folded* into the row's debt. Normally the increase is the difference from the
//! epoch's previous total. For the first total of an epoch there are two cases:
//!
//! - A row that predates the epoch is charged the whole total.
//! - A newer row may replace one that was already charged part of the total. It is charged only
//!   what would be left if all the hits had come at the epoch's start: max(0, start + total * T -
//!   now), where one hit refills in T. At 10 hits a second, a total of 8 that arrives 0.5 s into
//!   the epoch is charged as 3 hits.
//!
//! To tell the cases apart, a new row gets a local count of 0 for the epoch in which it was
//! created. An increase that comes by catching up may be old, and is charged as in the second case.
//!
//! A row's *head* word holds the time at which the bucket is full again (TAT), in the *ticks* of
//! its clock. The local counts start at word `RING`. Each is *tagged* with its epoch and with the
//! row's *generation*, which rises when the row is given to another key, so a word of another
//! generation is ignored. A `Spot` is a row with its head as last read.
// defines: adm-15

use crate::Table;
use crate::dirty::Counts;
use crate::layout::{HEAD, RING, Sub};
use crate::mem::Mem;
use crate::remote::Age;
use crate::types::Publish;
use crate::word::{
    HeadFormat, Spot, TAT_MASK, epoch_ahead, tagged, tagged_count, tagged_epoch, tagged_is_of,
    tat_ahead, with_tat,
};
use gabion_admit::GcraPlan;
use gabion_rule::{Key, RuleIdx};

impl<M: Mem> Table<M> {
    /// As [`Table::publish_remote`], for an increase that may be old, because it came by snapshot,
    /// repair or state file. A token bucket is charged only what would be left of hits at the start
    /// of `epoch`. spec: bkt-9
    pub fn publish_undated(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now_ns: u64,
    ) -> Publish {
        self.find_and_raise(rule, key, epoch, total, now_ns, Age::Unknown)
    }

    /// Preserves the evidence that the row predates `epoch`. This epoch's count has overwritten the
    /// word that showed it, so the other word gets a count of 0 for the previous epoch. That word
    /// is left alone if it already has the previous epoch or a later one.
    #[cold]
    pub(crate) fn keep_creation_epoch(&self, sub: &Sub, fmt: HeadFormat, spot: Spot, epoch: u64) {
        let base = sub.row(spot.slot);
        let generation = fmt.generation(spot.head);
        let before = epoch.wrapping_sub(1);
        let at = base + RING + (before & 1) as usize;
        let old = self.mem.load(at);
        let newer = epoch_ahead(&self.mem, tagged_epoch(old), before) >= 0;
        if tagged_is_of(old, generation) && newer {
            return;
        }
        // The head is checked between the load and the CAS, so that a word of the row's next key is
        // never overwritten.
        if fmt.same_owner(self.mem.load(base + HEAD), spot.head) {
            // If the CAS fails, another worker wrote a newer word, which serves as well.
            let _ = self.mem.cas(at, old, tagged(generation, before, 0));
        }
    }

    /// Passes the local counts to `out` for replication, newest first. `now` is the current epoch.
    /// Counts from the previous epoch up to two epochs ahead are passed. A count is ahead if its
    /// worker read a later time than the caller.
    pub(crate) fn export_bucket(&self, sub: &Sub, spot: Spot, now: u64, out: &mut Counts<'_>) {
        let generation = sub.format.generation(spot.head);
        let base = sub.row(spot.slot);
        let mut found = [(0u64, 0u32); 2];
        for (i, entry) in found.iter_mut().enumerate() {
            // SeqCst: after the swap that cleared the row's dirty bit; pairs with the worker's CAS
            // of this word.
            let word = self.mem.load_seq(base + RING + i);
            let ahead = epoch_ahead(&self.mem, tagged_epoch(word), now);
            if tagged_is_of(word, generation) && (-1..=2).contains(&ahead) {
                *entry = (now.wrapping_add_signed(ahead), tagged_count(word));
            }
        }
        found.sort_unstable_by_key(|&(epoch, _)| std::cmp::Reverse(epoch));
        for (epoch, count) in found {
            if count > 0 {
                out.push(epoch, count);
            }
        }
    }

    /// Whether a token bucket's row predates `epoch`, so that none of the epoch's first total has
    /// been charged yet. A local count for an earlier epoch shows that, even if it is 0.
    pub(crate) fn predates(&self, sub: &Sub, generation: u64, base: usize, epoch: u64) -> bool {
        sub.gcra().is_some()
            && (RING..RING + sub.ring).any(|i| {
                let word = self.mem.load(base + i);
                tagged_is_of(word, generation)
                    && epoch_ahead(&self.mem, tagged_epoch(word), epoch) < 0
            })
    }

    /// Charges a token bucket with a remote increase. Only the caller that raised the total does
    /// so; if it is killed in between, the increase is never charged here (fail open). spec: adm-14
    pub(crate) fn fold(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        spot: Spot,
        ticks: u64,
        now_ns: u64,
    ) -> Publish {
        let at = sub.row(spot.slot) + HEAD;
        let now = plan.ticks(now_ns);
        loop {
            let head = self.mem.load(at);
            if !sub.format.same_owner(head, spot.head) {
                return Publish::Absent;
            }
            let debt = plan.debt(tat_ahead(head & TAT_MASK, now));
            let after = plan.fold_ticks(debt, ticks);
            // The increase is 0, or the debt is already at the most that the plan allows.
            if after == debt {
                return Publish::Published;
            }
            let raised = with_tat(head, now.wrapping_add(after));
            if self.mem.cas(at, head, raised).is_ok() {
                return Publish::Published;
            }
        }
    }
}
