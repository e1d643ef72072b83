//! Looks up a key's row, by the tags of its candidate sets. A tag only suggests a match, since
//! fingerprints collide and a freed row keeps its tag, so the row's key words decide. A lookup
//! writes nothing, except that during a migration a miss copies the key's row.

use crate::Table;
use crate::evict::Claimant;
use crate::layout::{HEAD, KEY_A, KEY_B, Pool, REFS_A_WORD, Sub, TAG_LINE};
use crate::mem::{Mem, Ways};
use crate::types::FailOpen;
use crate::word::{FP_MASK, HeadFormat, Spot, index};
use gabion_rule::{ClusterTime, Key, RuleIdx};

/// A key's candidate sets and its fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lookup {
    /// Its set in the front, and its first and second set. Without a front, the first set stands
    /// for that too.
    candidates: [usize; 3],
    /// The fingerprint in both halves of a word; never 0 in either, so that a tag that was never
    /// set does not match.
    pub(crate) fp_twice: u64,
}

/// A key's hash, from which its sets and its fingerprint are derived. Keys are normally outputs of
/// a keyed hash already; the mixing is for callers, mostly tests, whose keys are not.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mix {
    /// The key after one round of mixing. The high half picks the first set and the front set, and
    /// the low bits are the fingerprint.
    once: u64,
}

impl Mix {
    #[inline(always)]
    pub(crate) fn of(sub: &Sub, key: Key) -> Mix {
        // Includes the rule, so that rules with equal keys use different sets.
        let [a, b] = sub.key_words(0, key);
        Mix {
            once: (a ^ b.rotate_left(24)).wrapping_mul(0x9e37_79b9_7f4a_7c15),
        }
    }

    #[inline(always)]
    pub(crate) fn first(self, sub: &Sub) -> usize {
        sub.set(scale(self.once, sub.front.other_sets))
    }

    /// The key's set in the front. A row of several `lines` spans as many sets, so a rule's sets
    /// are that far apart.
    #[inline(always)]
    pub(crate) fn front(self, sub: &Sub) -> usize {
        sub.front.first_set + index(scale(self.once, sub.front.sets)) * sub.lines
    }

    /// The set that most likely has the key. That is the front, which keys fill first, unless the
    /// table has so many rows that the front holds only a small part of them.
    #[inline(always)]
    pub(crate) fn likeliest(self, sub: &Sub, has_many_rows: bool) -> usize {
        if has_many_rows {
            self.first(sub)
        } else {
            self.front(sub)
        }
    }

    /// A second round of mixing, for the second set.
    #[inline(always)]
    fn twice(self) -> u64 {
        (self.once ^ self.once >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93)
    }

    /// Nearly always [`Mix::second`], and cheaper. For prefetching.
    #[inline(always)]
    pub(crate) fn likely_second(self, sub: &Sub) -> usize {
        sub.set(scale(self.twice(), sub.front.other_sets))
    }

    /// A set other than the first, unless there is only one.
    #[inline(always)]
    pub(crate) fn second(self, sub: &Sub) -> usize {
        let first = scale(self.once, sub.front.other_sets);
        let second = scale(self.twice(), sub.front.other_sets);
        sub.set(if second != first {
            second
        } else if first + 1 < sub.front.other_sets {
            first + 1
        } else {
            0
        })
    }

    /// The fingerprint in both halves of a word, so that one operation compares it with two tags.
    #[inline(always)]
    pub(crate) fn fp_twice(self) -> u64 {
        // Never 0, so that a tag that was never set does not match. A hash that ends in 0xabcdee
        // gives 0x00abcdef_00abcdef.
        let fp = self.once & FP_MASK | 1;
        fp << 32 | fp
    }
}

/// Maps a hash to `0..n` without a division: its high half is read as a fraction of 2^32, so one
/// that starts with 0x4000_0000 gives `n / 4`.
#[inline(always)]
fn scale(hash: u64, n: u64) -> u64 {
    (hash >> 32).wrapping_mul(n) >> 32
}

impl Lookup {
    #[inline(always)]
    pub(crate) fn of(sub: &Sub, key: Key) -> Lookup {
        let mix = Mix::of(sub, key);
        let fp_twice = mix.fp_twice();
        Lookup {
            candidates: [mix.front(sub), mix.first(sub), mix.second(sub)],
            fp_twice,
        }
    }

    #[inline(always)]
    pub(crate) fn fp(self) -> u64 {
        self.fp_twice & FP_MASK
    }

    #[inline(always)]
    pub(crate) fn front(&self) -> usize {
        self.candidates[0]
    }

    /// The first and the second set.
    #[inline(always)]
    pub(crate) fn sets(&self) -> [usize; 2] {
        let [_, sets @ ..] = self.candidates;
        sets
    }

    /// All candidate sets without duplicates, the front first.
    #[inline(always)]
    pub(crate) fn all(&self) -> &[usize] {
        let [front, first, second] = self.candidates;
        &self.candidates[usize::from(front == first)..3 - usize::from(first == second)]
    }

    /// The first and the second set without duplicates.
    #[inline(always)]
    pub(crate) fn distinct(&self) -> &[usize] {
        let [first, second] = self.sets();
        &self.candidates[1..3 - usize::from(first == second)]
    }
}

impl<M: Mem> Table<M> {
    /// The row of `key`: live, or pending with its key words already written.
    #[inline(always)]
    pub(crate) fn find(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        lookup: &Lookup,
        key: Key,
    ) -> Option<Spot> {
        for &set in lookup.all() {
            if let Some(spot) = self.find_in(sub, fmt, set, lookup.fp_twice, key, usize::MAX) {
                return Some(spot);
            }
        }
        None
    }

    /// The row of `key`, copied from the predecessor table if this one has none yet.
    #[inline(always)]
    pub(crate) fn find_or_inherit(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
    ) -> Option<Spot> {
        let found = self.find(sub, fmt, lookup, key);
        match (&found, &self.predecessor) {
            // A copy that finds no space counts as a miss.
            (None, Some(_)) => self.inherit_row(sub, key, now).and_then(Result::ok),
            _ => found,
        }
    }

    /// The live row of `key`, for the driver. If another thread has begun to copy the row from the
    /// predecessor, this completes the copy. The driver would otherwise find no row, and conclude
    /// that the key was evicted.
    #[inline(always)]
    pub(crate) fn find_live(
        &self,
        sub: &Sub,
        lookup: &Lookup,
        key: Key,
        now: ClusterTime,
    ) -> Option<Spot> {
        match self.find(sub, sub.format, lookup, key) {
            Some(spot) if sub.format.is_live(spot.head) => Some(spot),
            _ if self.predecessor.is_none() => None,
            _ => self.inherit_row(sub, key, now)?.ok(),
        }
    }

    /// The live row of a key, copied from the predecessor table if need be.
    pub(crate) fn live(&self, sub: &Sub, key: Key, now: ClusterTime) -> Option<Spot> {
        let found = self.find_or_inherit(sub, sub.format, &Lookup::of(sub, key), key, now);
        found.filter(|spot| sub.format.is_live(spot.head))
    }

    /// The live row of a key, which is claimed if there is none. It claims as for a peer's count:
    /// it may evict a row at once, but not a row of its rule whose key has no quota left.
    pub(crate) fn live_or_claimed(
        &self,
        sub: &Sub,
        key: Key,
        now: ClusterTime,
    ) -> Result<Spot, FailOpen> {
        if let Some(spot) = self.live(sub, key, now) {
            return Ok(spot);
        }
        let lookup = Lookup::of(sub, key);
        self.claim(sub, sub.format, &lookup, key, now, Claimant::Remote)
    }

    /// Starts to load the rows of up to 64 keys, or those that they would claim. Each step is taken
    /// for all keys before the next, so that the cache misses overlap. It does nothing for a table
    /// that fits the CPU's caches.
    pub fn prefetch_rows(&self, rule: RuleIdx, keys: &[Key]) {
        let Some(sub) = self.sub(rule).filter(|sub| sub.large) else {
            return;
        };
        let pool = &sub.pool;
        let mixes = keys.iter().take(64).map(|key| Mix::of(sub, *key));
        let has_many_rows = self.is_beyond_caches(sub);
        for mix in mixes.clone() {
            self.mem
                .prefetch(pool.tags + mix.likeliest(sub, has_many_rows) * TAG_LINE);
        }
        // A bit for each key that is not in its likeliest set.
        let mut missed = 0u64;
        for (at, mix) in mixes.enumerate() {
            match self.first_tagged(sub, mix.likeliest(sub, has_many_rows), mix.fp_twice()) {
                Some(line_index) => self.mem.prefetch(pool.row(line_index)),
                None => {
                    self.mem.prefetch(pool.tags + mix.second(sub) * TAG_LINE);
                    missed |= 1 << at;
                }
            }
        }
        while missed != 0 {
            let mix = Mix::of(sub, keys[missed.trailing_zeros() as usize]);
            missed &= missed - 1;
            let tagged = self.first_tagged(sub, mix.second(sub), mix.fp_twice());
            // The tag of a line that was never used is 0.
            let unused = || self.first_tagged(sub, mix.likeliest(sub, has_many_rows), 0);
            if let Some(line_index) = tagged.or_else(unused) {
                self.mem.prefetch(pool.row(line_index));
                // The word that records the row's last denial.
                self.mem.prefetch(pool.refs + line_index / REFS_A_WORD);
            }
        }
    }

    /// The first line of `set` with this fingerprint. It may be free, or hold another key.
    #[inline(always)]
    pub(crate) fn first_tagged(&self, sub: &Sub, set: usize, fp_twice: u64) -> Option<usize> {
        let line = sub.pool.tags + set * TAG_LINE;
        let way = self.mem.first_tag(line, sub.pool.tag_words, fp_twice)?;
        Some(sub.pool.line_index(set, way))
    }

    /// The ways of `set` with this fingerprint.
    #[inline(always)]
    pub(crate) fn tagged_ways(&self, pool: &Pool, set: usize, fp_twice: u64) -> Ways {
        let line = pool.tags + set * TAG_LINE;
        Ways(self.mem.tag_matches(line, pool.tag_words, fp_twice))
    }

    /// The first row of `key` in one set, other than the line `except`. With `usize::MAX`, no line
    /// is left out.
    #[inline(always)]
    pub(crate) fn find_in(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        set: usize,
        fp_twice: u64,
        key: Key,
        except: usize,
    ) -> Option<Spot> {
        for way in self.tagged_ways(&sub.pool, set, fp_twice) {
            let line_index = sub.pool.line_index(set, way);
            if line_index != except
                && let Some(head) = self.row_of(sub, fmt, line_index, key)
            {
                return Some(Spot { line_index, head });
            }
        }
        None
    }

    /// The head (state word) of row `line_index`, if the row is live or pending for `key`.
    ///
    /// The head is loaded before the key words. Key words with its generation were written by the
    /// claim that began that generation, and no other key is ever written with it. So the head
    /// belongs to `key`, and so does every later head of the same generation. spec: adm-24
    #[inline(always)]
    pub(crate) fn row_of(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        line_index: usize,
        key: Key,
    ) -> Option<u64> {
        const { assert!(KEY_A == 0 && KEY_B == 1 && HEAD == 2) };
        let [a, b, head] = self.mem.load3(sub.row(line_index));
        let [our_a, our_b] = sub.key_words(fmt.generation(head), key);
        let ours = a == our_a && b == our_b && fmt.is_taken(head);
        ours.then_some(head)
    }
}
