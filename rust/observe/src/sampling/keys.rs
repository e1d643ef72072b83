//! Finds the busiest keys of each rule with a space-saving sketch, in shared atomic words.
//!
//! A new key replaces the least used of the 16 keys in its set, and inherits that count as its
//! possible error. So a key with more than a sixteenth of its set's hits stays. Counts halve every
//! minute, at the next sample or reading. A sample that loses a race is dropped.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use gabion_rule::{CounterIdentity, Key, Monotonic};
use gabion_table::{Mem, RawMem};
use gabion_wire::Question;

use super::text::{TEXT_BYTES, Text};
use crate::words::{store_bytes, text_of};

/// Counts are halved this often, in seconds.
pub const HALF_LIFE_S: u64 = 60;
/// The keys that one rule's sketch holds.
pub const KEYS_PER_RULE: usize = 128;
/// The rules that can have a sketch at once.
const KEY_RULES: usize = 512;
const HALF_LIFE_NS: u64 = HALF_LIFE_S * 1_000_000_000;
/// The entries of one set.
const WAYS: usize = 16;
/// After this many idle half-lives, a sketch can go to another rule.
const IDLE_PERIODS: u64 = 10;

// Offsets in the memory, in words. It has the count of dropped samples, the rule that owns each
// sketch, the start of each sketch's current half-life, and then all entries.
const DROPPED: usize = 0;
const OWNERS: usize = 8;
const PERIODS: usize = OWNERS + KEY_RULES;
const ENTRIES: usize = PERIODS + KEY_RULES;

// The words of an entry. The tag is the key's first half, or `WRITING` while a writer replaces the
// key. `KEY_B` is the second half, and the other words hold the fields of `Busy` and `KeyUse`.
const TAG: usize = 0;
const KEY_B: usize = 1;
const GENERATION: usize = 2;
const LIMIT: usize = 3;
const HITS: usize = 4;
const ERROR: usize = 5;
const OVER: usize = 6;
const TEXT: usize = 7;
const ENTRY_WORDS: usize = TEXT + TEXT_BYTES / 8;
const WRITING: u64 = u64::MAX;

/// One sampled use of a key.
#[derive(Clone, Copy, Debug)]
pub struct KeySample<'a> {
    /// Identifies the rule's counters, and so its sketch.
    pub identity: &'a CounterIdentity,
    /// The key.
    pub key: Key,
    /// The rule's reset generation.
    pub generation: u32,
    /// The request's cost.
    pub hits: u64,
    /// The limit that applied.
    pub limit: u32,
    /// Whether the request exceeded it.
    pub over: bool,
    /// How many requests the sample stands for.
    pub weight: u32,
}

/// One key of a sketch.
#[derive(Clone, Debug)]
pub struct KeyUse {
    /// The counter's key.
    pub key: Key,
    /// The descriptor as text, possibly truncated.
    pub text: String,
    /// Recently requested hits, estimated from samples.
    pub hits: u64,
    /// The most of `hits` that may belong to other keys.
    pub hits_error: u64,
    /// Recent requests over the limit, estimated from samples.
    pub over: u64,
    /// The limit that applied to the last sampled request.
    pub limit: u32,
}

/// A key of any sketch.
pub struct Busy {
    /// The short form of its rule's counter identity.
    pub counters: u64,
    /// The rule's reset generation.
    pub generation: u32,
    /// The key and its counts.
    pub used: KeyUse,
}

/// The most used keys of one counter set.
#[derive(Clone, Debug, Default)]
pub struct TopKeys {
    /// Most used first.
    pub keys: Vec<KeyUse>,
    /// How many keys the sketch holds; `keys` lists the busiest of them.
    pub held: usize,
}

/// One sketch for each active rule, up to `KEY_RULES`.
#[derive(Debug)]
pub struct KeySketches(Arc<RawMem>);

/// The number of whole half-lives from `first_ns` to `now`. `first_ns` is stored plus 1, so that
/// 0 can mean a sketch that has had no sample.
fn halvings(first_ns: u64, now: Monotonic) -> u64 {
    first_ns.checked_sub(1).map_or(0, |start| {
        now.nanos_since(Monotonic::from_nanos(start)) / HALF_LIFE_NS
    })
}

fn halved(count: u64, times: u64) -> u64 {
    count >> times.min(63)
}

/// The first word of each of these entries of a sketch.
fn entries(sketch: usize, range: Range<usize>) -> impl Iterator<Item = usize> + Clone {
    range.map(move |entry| ENTRIES + (sketch * KEYS_PER_RULE + entry) * ENTRY_WORDS)
}

impl KeySketches {
    /// The memory needed. Only that of active rules is touched.
    pub const BYTES: usize = 8 * (ENTRIES + KEY_RULES * KEYS_PER_RULE * ENTRY_WORDS);

    /// The memory needed if all samples are of one rule.
    pub(crate) const BYTES_OF_ONE: usize = 8 * (ENTRIES + KEYS_PER_RULE * ENTRY_WORDS);

    /// Sketches in [`KeySketches::BYTES`] of zeroed memory.
    pub fn new(memory: RawMem) -> Self {
        Self(Arc::new(memory))
    }

    /// Another handle to the same sketches.
    pub fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Counts a sample. `text` is called only for a key that is not held yet.
    pub fn record(&self, sample: &KeySample<'_>, now: Monotonic, text: impl FnOnce() -> Text) {
        // A sketch's owner is the id of the rule's counters, and 0 means that it has none.
        let sketch = self.claim_sketch(sample.identity.short().max(1), now);
        let Some(at) = sketch.and_then(|sketch| self.claim_entry(sketch, sample, text)) else {
            self.0.fetch_add(DROPPED, 1);
            return;
        };
        let weight = u64::from(sample.weight);
        // A request of 0 hits also counts as a use of its key.
        let hits = sample.hits.clamp(1, u32::MAX.into());
        self.0.fetch_add(at + HITS, hits * weight);
        self.0.fetch_add(at + OVER, u64::from(sample.over) * weight);
        self.0.swap(at + LIMIT, sample.limit.into());
    }

    /// The sketch of the rule `owner`, after any halvings that are due. A rule without a sketch
    /// takes an unused or an idle one.
    fn claim_sketch(&self, owner: u64, now: Monotonic) -> Option<usize> {
        let mem = &*self.0;
        let owned = self.find_or_claim_unused(owner);
        let is_idle = |sketch: &usize| halvings(mem.load(PERIODS + sketch), now) >= IDLE_PERIODS;
        let sketch = owned.or_else(|| (0..KEY_RULES).find(is_idle))?;
        let last = mem.load(PERIODS + sketch);
        let due = halvings(last, now);
        let next = if last == 0 {
            now.as_nanos() + 1
        } else {
            last + due * HALF_LIFE_NS
        };
        // The current half-life has not ended, so there is nothing to halve.
        if next == last {
            return owned;
        }
        // Of the samples that race, only the one that advances the time halves the counts.
        let has_advanced = mem.cas(PERIODS + sketch, last, next).is_ok();
        // Nothing is due at a sketch's first sample, which only starts the time. A sample that has
        // lost the race for an idle sketch returns `None` here, and is dropped.
        if !has_advanced || due == 0 {
            return owned;
        }
        // A sketch that is taken from an idle rule is cleared.
        let times = if owned.is_some() { due } else { u64::MAX };
        for at in entries(sketch, 0..KEYS_PER_RULE).filter(|at| mem.load(at + HITS) > 0) {
            for word in [HITS, ERROR, OVER] {
                mem.swap(at + word, halved(mem.load(at + word), times));
            }
        }
        mem.swap(OWNERS + sketch, owner);
        Some(sketch)
    }

    /// The first sketch that `owner` has, or that had no owner and now has this one.
    fn find_or_claim_unused(&self, owner: u64) -> Option<usize> {
        for sketch in 0..KEY_RULES {
            let mut found = self.0.load(OWNERS + sketch);
            if found == 0 {
                found = self.0.cas(OWNERS + sketch, 0, owner).err().unwrap_or(owner);
            }
            if found == owner {
                return Some(sketch);
            }
        }
        None
    }

    /// An entry's hits. They count as 0 if they are from another reset generation. Such entries are
    /// thus evicted first.
    fn hits_in(&self, at: usize, generation: u32) -> u64 {
        if self.0.load(at + GENERATION) == u64::from(generation) {
            self.0.load(at + HITS)
        } else {
            0
        }
    }

    /// The first word of the key's entry. A new key evicts the least used key of its set.
    fn claim_entry(
        &self,
        sketch: usize,
        sample: &KeySample<'_>,
        text: impl FnOnce() -> Text,
    ) -> Option<usize> {
        let mem = &*self.0;
        let key = sample.key;
        // One byte of the key chooses the set. For example, 11 gives entry 11 * 16 % 128 = 48.
        let first = usize::from(key.b.to_le_bytes()[0]) * WAYS % KEYS_PER_RULE;
        let set = entries(sketch, first..first + WAYS).map(|at| (at, mem.load(at + TAG)));
        if let Some((at, _)) = set.clone().find(|(_, tag)| *tag == key.a) {
            return Some(at);
        }
        let (inherited, at, tag) = set
            .filter(|(_, tag)| *tag != WRITING)
            .map(|(at, tag)| (self.hits_in(at, sample.generation), at, tag))
            .min_by_key(|(hits, ..)| *hits)?;
        let text = text();
        mem.cas(at + TAG, tag, WRITING).ok()?;
        store_bytes(mem, at + TEXT, TEXT_BYTES / 8, text.as_bytes());
        mem.swap(at + KEY_B, key.b);
        mem.swap(at + GENERATION, sample.generation.into());
        mem.swap(at + HITS, inherited);
        mem.swap(at + ERROR, inherited);
        mem.swap(at + OVER, 0);
        mem.swap(at + TAG, key.a);
        Some(at)
    }

    /// The samples that were dropped.
    pub fn dropped(&self) -> u64 {
        self.0.load(DROPPED)
    }

    /// The number of keys in all sketches.
    pub fn held(&self, now: Monotonic) -> usize {
        let used = (0..KEY_RULES).filter(|sketch| self.0.load(OWNERS + sketch) != 0);
        used.flat_map(|sketch| self.live(sketch, now)).count()
    }

    /// The entries in use, each with the halvings that are due.
    fn live(&self, sketch: usize, now: Monotonic) -> impl Iterator<Item = (usize, u64)> + '_ {
        let due = halvings(self.0.load(PERIODS + sketch), now);
        let all = entries(sketch, 0..KEYS_PER_RULE).map(move |at| (at, due));
        all.filter(|(at, due)| halved(self.0.load(at + HITS), *due) > 0)
    }

    /// A rule's `count` busiest keys in one reset generation.
    pub fn top(
        &self,
        rule: &CounterIdentity,
        generation: u32,
        count: usize,
        now: Monotonic,
    ) -> TopKeys {
        let owner = rule.short().max(1);
        let sketch = (0..KEY_RULES).find(|sketch| self.0.load(OWNERS + sketch) == owner);
        let live = sketch.iter().flat_map(|sketch| self.live(*sketch, now));
        let mut keys = Vec::<KeyUse>::new();
        for busy in live.filter_map(|(at, due)| self.read(owner, at, due)) {
            // Two writers can insert a key at once. Later samples go to its first entry.
            let is_repeated = keys.iter().any(|held| held.key == busy.used.key);
            if !is_repeated && busy.generation == generation {
                keys.push(busy.used);
            }
        }
        keys.sort_by(|a, b| (b.hits, &a.text).cmp(&(a.hits, &b.text)));
        let held = keys.len();
        keys.truncate(count);
        TopKeys { keys, held }
    }

    /// The keys that a peer's `question` asks for, busiest first, of each rule's latest reset
    /// generation.
    ///
    /// The question names one rule or all, and caps the keys of each rule and their total.
    /// `skipped` has the short identities of the rules to leave out.
    pub fn busiest(
        &self,
        question: &Question,
        skipped: &BTreeSet<u64>,
        now: Monotonic,
    ) -> Vec<Busy> {
        let mut all = Vec::new();
        for sketch in 0..KEY_RULES {
            let owner = self.0.load(OWNERS + sketch);
            let is_asked = question.counters.is_none_or(|counters| counters == owner);
            if owner == 0 || !is_asked || skipped.contains(&owner) {
                continue;
            }
            let mut entries = Vec::from_iter(self.live(sketch, now).map(|(at, due)| {
                let hits = halved(self.0.load(at + HITS), due);
                (Reverse((self.0.load(at + GENERATION), hits)), at, due)
            }));
            // The latest generation sorts first, and within it the busiest key.
            entries.sort_unstable();
            let latest = entries
                .first()
                .map(|(Reverse((generation, _)), ..)| *generation);
            for (Reverse((generation, hits)), at, due) in
                entries.into_iter().take(question.per_rule.into())
            {
                if Some(generation) == latest {
                    all.push((Reverse(hits), owner, at, due));
                }
            }
        }
        all.sort_unstable();
        let mut seen = BTreeSet::new();
        let mut busiest = Vec::new();
        for (_, owner, at, due) in all {
            if busiest.len() == usize::from(question.most) {
                break;
            }
            let Some(busy) = self.read(owner, at, due) else {
                continue;
            };
            // Two writers can insert a key at once, so it can have two entries.
            if seen.insert((busy.counters, busy.used.key)) {
                busiest.push(busy);
            }
        }
        busiest
    }

    /// The key in the entry that starts at the word `at`, after `halvings`. `None` if the entry is
    /// being written, or has changed its key during the read.
    fn read(&self, counters: u64, at: usize, halvings: u64) -> Option<Busy> {
        let words: [u64; ENTRY_WORDS] = std::array::from_fn(|word| self.0.load(at + word));
        if words[TAG] == WRITING || words[TAG] != self.0.load(at + TAG) {
            return None;
        }
        let used = KeyUse {
            key: Key::new(words[TAG], words[KEY_B]),
            text: text_of(words[TEXT..].iter().copied()),
            hits: halved(words[HITS], halvings),
            hits_error: halved(words[ERROR], halvings),
            over: halved(words[OVER], halvings),
            limit: u32::try_from(words[LIMIT]).unwrap_or(u32::MAX),
        };
        Some(Busy {
            counters,
            generation: words[GENERATION].try_into().ok()?,
            used,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_NS: u64 = 60_000_000_000;

    fn minutes(count: u64) -> Monotonic {
        Monotonic::from_nanos(count * MINUTE_NS)
    }

    fn sketches() -> KeySketches {
        KeySketches::new(RawMem::private(KeySketches::BYTES).unwrap())
    }

    fn rule(n: u64) -> CounterIdentity {
        CounterIdentity((u128::from(n) << 64 | u128::from(n)).to_le_bytes())
    }

    fn record(keys: &KeySketches, of: u64, n: u64, hits: u64, minute: u64) {
        let sample = KeySample {
            identity: &rule(of),
            key: Key::new(n, n),
            generation: 0,
            hits,
            limit: 9,
            over: n == 1,
            weight: 1,
        };
        let text = || Text::from(&format!("k={n}")).unwrap();
        keys.record(&sample, minutes(minute + 1) - 1, text);
    }

    #[test]
    fn heavy_keys_are_found_among_many() {
        let keys = sketches();
        for n in 0..30_000 {
            record(&keys, 1, 1_000 + n, 1, 0);
            record(&keys, 1, 1 + n % 3, 2, 0);
        }
        let top = keys.top(&rule(1), 0, 3, minutes(0));
        assert_eq!(top.held, KEYS_PER_RULE);
        let found = Vec::from_iter(top.keys.iter().map(|key| (&*key.text, key.hits, key.over)));
        assert_eq!(
            found,
            [
                ("k=1", 20_000, 10_000),
                ("k=2", 20_000, 0),
                ("k=3", 20_000, 0)
            ]
        );
    }

    #[test]
    fn a_rule_beyond_the_limit_waits_for_an_idle_sketch() {
        let keys = sketches();
        (1..=522).for_each(|of| record(&keys, of, 5, 1 << 20, 0));
        assert_eq!((keys.held(minutes(0)), keys.dropped()), (KEY_RULES, 10));
        record(&keys, 522, 6, 1, IDLE_PERIODS);
        let top = keys.top(&rule(522), 0, 9, minutes(IDLE_PERIODS));
        assert_eq!((top.held, &*top.keys[0].text), (1, "k=6"));
    }

    #[test]
    fn counts_decay_and_end_with_their_generation() {
        let keys = sketches();
        record(&keys, 1, 1, 80, 0);
        assert_eq!(keys.top(&rule(1), 0, 1, minutes(1)).keys[0].hits, 80);
        record(&keys, 1, 1, 2, 1);
        assert_eq!(keys.top(&rule(1), 0, 1, minutes(3)).keys[0].hits, 21);
        assert_eq!(keys.top(&rule(1), 1, 1, minutes(3)).held, 0);
        assert_eq!(keys.held(minutes(70)), 0);
    }
}
