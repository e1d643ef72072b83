//! The lock-free protocol by which a key claims a row, such that a key never has two live rows:
//!
//! 1. Set the head to *pending* with the next generation, by compare-and-swap (see `seize`). Clear
//!    the words whose shortened generation has wrapped, since they would look current.
//! 2. Write the key words, then the tag, then issue a SeqCst fence.
//! 3. Search all of the key's candidate sets again. Withdraw if the key is live elsewhere, or
//!    pending in a lower line. Cancel its pending rows in higher lines.
//! 4. Set the head to *live*, by compare-and-swap.
//!
//! Two claimers of one key cannot both miss each other, because each publishes before its fence and
//! searches after it.
//!
//! A claimer may die at any step. Once both key words of a pending row have its generation, any
//! worker that claims the same key finishes the row. A pending row whose timestamp is 2 s off may
//! be taken over under a new generation.
// defines: adm-25

use crate::Table;
use crate::evict::{Choice, Claimant};
use crate::layout::{HEAD, KEY_A, KEY_B, LINE, RING, Sub, TAG_LINE};
use crate::limits::{CLAIM_ATTEMPTS_MAX, CLAIM_STALE_NS, STAMP_SHIFT};
use crate::losses::Loss;
use crate::mem::{Fault, Mem};
use crate::probe::Lookup;
use crate::stats::Stat;
use crate::types::FailOpen;
use crate::word::{
    HeadFormat, Spot, State, TAT_BITS, TAT_MASK, sign_extend, tagged_is_of, with_tag_half,
};
use gabion_rule::{ClusterTime, Key};

/// The fingerprint of a tail line, a later line of a long row. It marks the line as used, and
/// matches no lookup, because the fingerprints of keys are odd.
const TAIL_FP: u64 = 2;

impl<M: Mem> Table<M> {
    /// A live row for `key`, found or claimed. `Err` when `who` may take no line, or the attempts
    /// ran out.
    #[inline(never)]
    pub(crate) fn claim(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
        who: Claimant,
    ) -> Result<Spot, FailOpen> {
        let claimed = self.try_claim(sub, fmt, lookup, key, now, who);
        // The hits are admitted uncounted, so no peer will have them either.
        if claimed.is_err() && matches!(who, Claimant::Request { .. }) {
            self.note_loss_now(sub, Loss::Everywhere, now);
        }
        claimed
    }

    #[inline(always)]
    fn try_claim(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
        who: Claimant,
    ) -> Result<Spot, FailOpen> {
        // A key that had no quota left in the previous table may evict at once, so that a reload
        // does not unblock it.
        let who = self.inherited_claimant(sub, key, now).unwrap_or(who);
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let choice = match self.find(sub, fmt, lookup, key) {
                Some(spot) => Choice::Ours(spot),
                None => self.choose(sub, lookup, key, now, who)?,
            };
            let victim = match choice {
                Choice::Ours(spot) if fmt.is_live(spot.head) => return Ok(spot),
                Choice::Ours(spot) => {
                    // Another worker has written this key's row but not made it live, and may be
                    // dead.
                    if !self.mem.planted(Fault::LostTakeover) {
                        self.settle(sub, fmt, lookup, key, spot, now);
                    }
                    continue;
                }
                // Another worker changed the row that was to be evicted.
                Choice::Again => continue,
                Choice::Row(victim) => victim,
            };
            let Some(spot) = self.seize(sub, victim, now) else {
                continue;
            };
            // If this row does not go live here, the next round finds whichever row has won.
            if self.fill(sub, fmt, lookup, key, spot, now)
                && let Some(live) = self.settle(sub, fmt, lookup, key, spot, now)
            {
                return Ok(live);
            }
        }
        Err(FailOpen::TableFull)
    }

    /// Initialises a pending row: its counts, then the key, then the tag. False when the claim was
    /// taken over meanwhile.
    fn fill(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        lookup: &Lookup,
        key: Key,
        spot: Spot,
        now: ClusterTime,
    ) -> bool {
        let base = sub.row(spot.line_index);
        let generation = fmt.generation(spot.head);
        let ancestor = self.ancestor(sub, key);
        // The mark of a recent denial protects a row from eviction, and belongs to the line's last
        // key.
        self.clear_denial(sub, spot.line_index);
        let mut cleared = true;
        for i in RING..sub.words {
            let inherited = ancestor.as_ref().and_then(|a| a.word(sub, i, generation));
            cleared = self.put(base, spot, base + sub.offset(i), |old| match inherited {
                Some(word) => word,
                // A count word has only the low bits of its generation, and reads as empty in any
                // other. It needs clearing only if those bits have wrapped round to this
                // generation.
                None if tagged_is_of(old, generation) => 0,
                // A key word left in a tail line could match a later claim of that line.
                None if sub.offset(i) % LINE < HEAD => 0,
                None => old,
            });
            if !cleared {
                break;
            }
        }
        // Some algorithms need one more word. Like every `put`, this writes nothing if the claim
        // was lost.
        let initialised = match sub.first_word(ancestor.as_ref(), generation, now) {
            Some((at, word)) => self.put(base, spot, base + at, |_| word),
            None => true,
        };
        if !cleared {
            return false;
        }
        for line in 1..sub.lines {
            if !self.put_tag(sub, spot, line, TAIL_FP) {
                return false;
            }
        }
        if !initialised {
            return false;
        }
        let [a, b] = sub.key_words(generation, key);
        if !self.put(base, spot, base + KEY_A, |_| a) {
            return false;
        }
        if !self.put(base, spot, base + KEY_B, |_| b) {
            return false;
        }
        if self.mem.planted(Fault::TagAfterLive) {
            return true;
        }
        self.put_tag(sub, spot, 0, lookup.fp())
    }

    /// Writes the fingerprint `fp` as the tag of one line of a pending row. A word holds two tags.
    fn put_tag(&self, sub: &Sub, spot: Spot, line: usize, fp: u64) -> bool {
        let (set, way) = sub.pool.set_and_way(spot.line_index + line);
        let at = sub.pool.tags + set * TAG_LINE + way / 2;
        let generation = sub.format.generation(spot.head);
        self.put(sub.row(spot.line_index), spot, at, |old| {
            with_tag_half(old, way, generation, fp)
        })
    }

    /// Updates the word `at`, as long as the row's head is still `spot.head`.
    ///
    /// The head is checked *between* the load of the word and its CAS. A worker whose claim was
    /// taken over can thus succeed at most once, and only before the new claimer has written the
    /// word.
    #[inline(always)]
    fn put(&self, base: usize, spot: Spot, at: usize, new: impl Fn(u64) -> u64) -> bool {
        loop {
            let old = self.mem.load(at);
            if self.mem.load(base + HEAD) != spot.head {
                return false;
            }
            let wanted = new(old);
            if old == wanted || self.mem.cas(at, old, wanted).is_ok() {
                return true;
            }
        }
    }

    /// Finishes the complete pending row `spot`: makes it live, or withdraws it if another row has
    /// the key. Any worker may call this. Returns the row if this call has made it live.
    pub(crate) fn settle(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        lookup: &Lookup,
        key: Key,
        spot: Spot,
        now: ClusterTime,
    ) -> Option<Spot> {
        if !self.mem.planted(Fault::SkipClaimFence) {
            // SeqCst: pairs with the same fence of every other claimer of this key. Of two, the one
            // whose fence is later sees the key and tag that the other published before its own.
            self.mem.fence();
        }
        let base = sub.row(spot.line_index);
        let empty = fmt.emptied(spot.head);
        if !self.mem.planted(Fault::SkipRescan) && !self.wins(sub, fmt, lookup, key, spot) {
            if self.mem.cas(base + HEAD, spot.head, empty).is_ok() {
                self.note(Stat::Withdrawals, 1);
            }
            return None;
        }
        let fresh = fmt.make(fmt.generation(spot.head), State::Live, 0);
        let ancestor = self.ancestor(sub, key);
        let live = sub.first_head(ancestor.as_ref(), fresh, now);
        self.mem.cas(base + HEAD, spot.head, live).ok()?;
        // The driver may not have sent the counts that came from the previous table, so the row is
        // marked for replication.
        if ancestor.is_some() {
            self.mark_dirty(spot.line_index);
        }
        self.count_rows(sub, 1);
        self.note(Stat::Claims, 1);
        let live = Spot { head: live, ..spot };
        if self.mem.planted(Fault::TagAfterLive) {
            self.put_tag(sub, live, 0, lookup.fp());
        }
        Some(live)
    }

    /// Searches for other rows of the same key. False when one is live, or pending in a lower line.
    /// Pending rows in higher lines are cancelled.
    fn wins(&self, sub: &Sub, fmt: HeadFormat, lookup: &Lookup, key: Key, spot: Spot) -> bool {
        for &set in lookup.all() {
            // The set is searched again after each cancellation, whether or not it succeeded.
            while let Some(rival) =
                self.find_in(sub, fmt, set, lookup.fp_twice, key, spot.line_index)
            {
                if fmt.is_live(rival.head) || rival.line_index < spot.line_index {
                    return false;
                }
                let empty = fmt.emptied(rival.head);
                let killed = self
                    .mem
                    .cas(sub.row(rival.line_index) + HEAD, rival.head, empty)
                    .is_ok();
                if !killed && self.mem.planted(Fault::IgnoreFailedKill) {
                    break;
                }
            }
        }
        true
    }

    /// Whether the claim in this pending head is old enough to count as abandoned.
    pub(crate) fn is_stale_claim(&self, head: u64, now: ClusterTime) -> bool {
        // A pending head has its timestamp in the 46 bits that a token bucket uses for its time
        // (TAT).
        let age = sign_extend(stamp(now).wrapping_sub(head & TAT_MASK), TAT_BITS);
        // A claim from the future, after a backward clock step, is abandoned too.
        age.unsigned_abs() > CLAIM_STALE_NS >> STAMP_SHIFT && !self.mem.planted(Fault::LostTakeover)
    }
}

/// A coarse timestamp that fits the 46 payload bits of any head.
pub(crate) fn stamp(now: ClusterTime) -> u64 {
    now.as_nanos() >> STAMP_SHIFT & TAT_MASK
}
