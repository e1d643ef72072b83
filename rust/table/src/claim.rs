//! Giving a row to a key.
//!
//! A claim moves a row's head from what was seen to *pending* with the next generation, clears what
//! could be mistaken for the new life's, writes the key and the tag, and then, after a SeqCst
//! fence, looks at both candidate sets again. Two claimers of one key cannot both miss each other:
//! each has published before its fence and looks after it. The lowest slot wins, the others
//! withdraw, and whoever meets a complete pending row of its key finishes it. So a claimer may stop
//! at any step. spec: adm-25

use crate::evict::{Choice, Door};
use crate::layout::{Sub, HEAD, KEY_A, KEY_B, LINE, RING, TAG_LINE};
use crate::limits::{CLAIM_ATTEMPTS_MAX, CLAIM_STALE_NS, STAMP_SHIFT};
use crate::mem::{Fault, Mem};
use crate::probe::Place;
use crate::stats::Stat;
use crate::types::FailOpen;
use crate::word::{
    sign_extend, tagged_is_of, with_tag_half, HeadFormat, Spot, State, TAT_BITS, TAT_MASK,
};
use crate::Table;
use gabion_rule::Key;

/// The fingerprint of a tail line. Those of keys are odd.
const TAIL_FP: u64 = 2;

impl<M: Mem> Table<M> {
    /// A live row for `key`, found or claimed.
    #[cold]
    #[inline(never)]
    pub(crate) fn claim(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        place: &Place,
        key: Key,
        now_ns: u64,
        door: Door,
    ) -> Result<Spot, FailOpen> {
        let door = self.door_of_heir(sub, key, now_ns).unwrap_or(door);
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let choice = match self.find(sub, fmt, place, key) {
                Some(spot) => Choice::Ours(spot),
                None => self.choose(sub, place, key, now_ns, door)?,
            };
            let victim = match choice {
                Choice::Ours(spot) if fmt.is_live(spot.head) => return Ok(spot),
                Choice::Ours(spot) => {
                    if !self.mem.planted(Fault::LostTakeover) {
                        self.settle(sub, fmt, place, key, spot, now_ns);
                    }
                    continue;
                }
                Choice::Again => continue,
                Choice::Row(victim) => victim,
            };
            let Some(spot) = self.seize(sub, victim, now_ns) else {
                continue;
            };
            if self.fill(sub, fmt, place, key, spot, now_ns) {
                self.settle(sub, fmt, place, key, spot, now_ns);
            }
        }
        Err(FailOpen::TableFull)
    }

    /// Writes what the new life starts with, the key last, then the tag. False when the claim was
    /// taken over meanwhile.
    fn fill(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        place: &Place,
        key: Key,
        spot: Spot,
        now_ns: u64,
    ) -> bool {
        let base = sub.row(spot.slot);
        let generation = fmt.generation(spot.head);
        let ancestor = self.ancestor(sub, key);
        self.clear_reference(sub, spot.slot);
        let cleared = (RING..sub.words).all(|i| {
            let inherited = ancestor.as_ref().and_then(|a| a.word(sub, i, generation));
            self.put(base, spot, base + sub.offset(i), |old| match inherited {
                Some(word) => word,
                // Only a word whose short generation has come round again could be taken for ours.
                None if tagged_is_of(old, generation) => 0,
                // A key word left in a tail line could match a later claim of that line.
                None if sub.offset(i) % LINE < HEAD => 0,
                None => old,
            })
        });
        let first = sub.first_word(ancestor.as_ref(), generation, now_ns);
        let born = first.is_none_or(|(at, word)| self.put(base, spot, base + at, |_| word));
        let [a, b] = sub.key_words(generation, key);
        cleared
            && (1..sub.lines).all(|line| self.put_tag(sub, spot, line, TAIL_FP))
            && born
            && self.put(base, spot, base + KEY_A, |_| a)
            && self.put(base, spot, base + KEY_B, |_| b)
            && (self.mem.planted(Fault::TagAfterLive) || self.put_tag(sub, spot, 0, place.fp()))
    }

    fn put_tag(&self, sub: &Sub, spot: Spot, line: usize, fp: u64) -> bool {
        let (set, way) = sub.pool.set_and_way(spot.slot + line);
        let at = sub.pool.tags + set * TAG_LINE + way / 2;
        let generation = sub.format.generation(spot.head);
        self.put(sub.row(spot.slot), spot, at, |old| {
            with_tag_half(old, way, generation, fp)
        })
    }

    /// Changes the word `at` from whatever it is, as long as the row's head is still `spot.head`.
    ///
    /// The head is looked at *between* the load of the word and its CAS: somebody whose claim was
    /// taken over can succeed once at most, and only before the new claimer has written the word.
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

    /// Finishes the complete pending row `spot` of `key`, by its claimer or anybody who meets it:
    /// live, unless the key is elsewhere.
    pub(crate) fn settle(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        place: &Place,
        key: Key,
        spot: Spot,
        now_ns: u64,
    ) {
        if !self.mem.planted(Fault::SkipClaimFence) {
            // SeqCst: pairs with the same fence of every other claimer of this key. Of two, the one
            // whose fence is later sees the key and tag that the other published before its own.
            self.mem.fence();
        }
        let base = sub.row(spot.slot);
        let empty = fmt.emptied(spot.head);
        if !self.mem.planted(Fault::SkipRescan) && !self.wins(sub, fmt, place, key, spot) {
            if self.mem.cas(base + HEAD, spot.head, empty).is_ok() {
                self.note(Stat::Withdrawals, 1);
            }
            return;
        }
        let fresh = fmt.make(fmt.generation(spot.head), State::Live, 0);
        let ancestor = self.ancestor(sub, key);
        let live = sub.first_head(ancestor.as_ref(), fresh, now_ns);
        if self.mem.cas(base + HEAD, spot.head, live).is_ok() {
            if ancestor.is_some() {
                self.mark_dirty(sub, spot.slot);
            }
            self.count_rows(sub, 1);
            self.note(Stat::Claims, 1);
            if self.mem.planted(Fault::TagAfterLive) {
                self.put_tag(sub, Spot { head: live, ..spot }, 0, place.fp());
            }
        }
    }

    /// Looks for rows of the same key: false when one is live, or pending at a lower slot; pending
    /// ones at higher slots are killed.
    fn wins(&self, sub: &Sub, fmt: HeadFormat, place: &Place, key: Key, spot: Spot) -> bool {
        for &set in place.distinct() {
            // After a kill, or when one failed because the rival moved on, the set is read again.
            while let Some(rival) = self.find_in(sub, fmt, set, place.fp_twice, key, spot.slot) {
                if fmt.is_live(rival.head) || rival.slot < spot.slot {
                    return false;
                }
                let empty = fmt.emptied(rival.head);
                let killed = self
                    .mem
                    .cas(sub.row(rival.slot) + HEAD, rival.head, empty)
                    .is_ok();
                if !killed && self.mem.planted(Fault::IgnoreFailedKill) {
                    break;
                }
            }
        }
        true
    }

    /// Whether the claim in this pending head is so old that its owner must have stopped.
    pub(crate) fn is_stale_claim(&self, head: u64, now_ns: u64) -> bool {
        let age = sign_extend(stamp(now_ns).wrapping_sub(head & TAT_MASK), TAT_BITS);
        // A clock that was set back makes it look as if from the future: stale as well.
        age.unsigned_abs() > CLAIM_STALE_NS >> STAMP_SHIFT && !self.mem.planted(Fault::LostTakeover)
    }
}

/// Coarse time in the 46 bits that every head has beside generation and state.
pub(crate) fn stamp(now_ns: u64) -> u64 {
    now_ns >> STAMP_SHIFT & TAT_MASK
}
